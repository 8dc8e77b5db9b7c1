//! [`KeyRange`] selects the keys that a request applies to.

use mokv_proto::api::{CountRequest, DeleteRangeRequest, ListRequest};

/// A range of keys, defined by an optional prefix, inclusive start and exclusive end. Keys are ordered bytewise.
///
/// ```
/// use mokv_client::KeyRange;
///
/// let users = KeyRange::prefix("users/");
/// let second_page = KeyRange::prefix("users/").after("users/m");
/// let half = KeyRange::all().from("a").before("n");
/// # drop((users, second_page, half));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyRange {
    pub(crate) prefix: String,
    pub(crate) start: String,
    pub(crate) end: String,
}

impl KeyRange {
    /// Returns a range that contains all keys.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the range of keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Returns the range that contains only `key`.
    pub fn key(key: &str) -> Self {
        Self::all().from(key).before(format!("{key}\0"))
    }

    /// Restricts the range to keys greater than or equal to `start`.
    #[must_use]
    pub fn from(self, start: impl Into<String>) -> Self {
        Self { start: start.into(), ..self }
    }

    /// Restricts the range to keys greater than `key`. This is useful for pagination.
    #[must_use]
    pub fn after(self, key: impl Into<String>) -> Self {
        // Appending a NUL byte gives the smallest possible key that is greater than `key`.
        let mut start = key.into();
        start.push('\0');
        Self { start, ..self }
    }

    /// Restricts the range to keys less than `end`. An empty `end` means no upper bound.
    #[must_use]
    pub fn before(self, end: impl Into<String>) -> Self {
        Self { end: end.into(), ..self }
    }

    pub(crate) fn to_list(&self) -> ListRequest {
        let Self { prefix, start, end } = self.clone();
        ListRequest { prefix, start, end, ..ListRequest::default() }
    }

    pub(crate) fn into_count(self) -> CountRequest {
        CountRequest { prefix: self.prefix, start: self.start, end: self.end, ..CountRequest::default() }
    }

    pub(crate) fn into_delete(self) -> DeleteRangeRequest {
        let all = self == Self::all();
        DeleteRangeRequest { prefix: self.prefix, start: self.start, end: self.end, all, request_id: None }
    }
}
