//! Groups keys into folders, for listings and for usage reports.

use bytes::Bytes;
use memchr::memmem;
use tonic::Status;

use super::status;

/// Maximum number of entries in a request's `other_delimiters`.
const OTHER_DELIMITERS_MAX: usize = 8;

/// The separators, such as `/`, that end a folder name within a key.
#[derive(Debug)]
pub(crate) struct Delimiters(Vec<String>);

impl Delimiters {
    /// Combines a request's `delimiter` and `other_delimiters`. Ignores empty delimiters.
    pub(crate) fn new(first: &str, others: &[String]) -> Result<Self, Status> {
        if others.len() > OTHER_DELIMITERS_MAX {
            return Err(status::invalid("other_delimiters", format!("at most {OTHER_DELIMITERS_MAX} are allowed")));
        }
        let all = others.iter().map(String::as_str).chain([first]);
        Ok(Self(all.filter(|delimiter| !delimiter.is_empty()).map(String::from).collect()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `key` up to and including the first delimiter after the prefix, or `None` if there is no such delimiter.
    pub(crate) fn folder_of(&self, key: &Bytes, prefix_bytes: usize) -> Option<Bytes> {
        let name = key.get(prefix_bytes..)?;
        let end_of = |delimiter: &String| Some(memmem::find(name, delimiter.as_bytes())? + delimiter.len());
        Some(key.slice(..prefix_bytes + self.0.iter().filter_map(end_of).min()?))
    }
}
