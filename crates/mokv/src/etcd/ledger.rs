//! Records which keys a copy has written. Comparing revisions with this record shows which cluster has changed a key.
//!
//! An import also appends the record to a file, so that a later run does not undo what clients have changed meanwhile.
//! Each line is `KEY SOURCE_REVISION TARGET_REVISION LEASE;` with the key in base64, or `KEY;` to forget the key.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::ops::Bound;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;

use crate::atomic_file::write_failure;
use crate::exit::Failure;

/// The state of a key when it was last copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Copied {
    /// The key's `mod_revision` at the source.
    pub(super) source_revision: i64,
    /// The key's `mod_revision` at the target.
    pub(super) target_revision: i64,
    /// The key's lease, or 0.
    pub(super) lease: i64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    keys: BTreeMap<Box<[u8]>, Copied>,
    file: Option<(PathBuf, File)>,
    /// Lines that are not in the file yet.
    unsaved: String,
    /// Time since an earlier run last wrote to the file.
    pub(super) age: Duration,
}

impl Ledger {
    /// Opens or creates the file at `path`. With `starts_over`, discards what earlier runs have recorded.
    pub(super) fn open(path: &Path, starts_over: bool) -> Result<Self, Failure> {
        let open = || -> io::Result<Self> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
            if starts_over {
                file.set_len(0)?;
            }
            let mut text = Vec::new();
            file.read_to_end(&mut text)?;
            let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
            let mut ledger = Self { age, ..Self::default() };
            // Skip a line that a crash has cut off. The key then counts as changed at the target, and is kept.
            for (key, copied) in String::from_utf8_lossy(&text).lines().filter_map(parse) {
                ledger.set(&key, copied);
            }
            // Start on a new line, in case the last line was cut off.
            Ok(Self { file: Some((path.to_owned(), file)), unsaved: "\n".into(), ..ledger })
        };
        open().map_err(|error| write_failure(path, &error).and("set XDG_STATE_HOME to a writable directory"))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Copied> {
        self.keys.get(key).copied()
    }

    /// Records the state of a key, or forgets the key if `copied` is `None`.
    pub(super) fn set(&mut self, key: &[u8], copied: Option<Copied>) {
        let before = match copied {
            Some(copied) => self.keys.insert(key.into(), copied),
            None => self.keys.remove(key),
        };
        if self.file.is_some() && before != copied {
            let numbers = copied.map(|at| format!(" {} {} {}", at.source_revision, at.target_revision, at.lease));
            self.unsaved += &format!("{}{};\n", BASE64_STANDARD.encode(key), numbers.unwrap_or_default());
        }
    }

    /// Returns the recorded keys from `start` to `end`. An `end` of `\0` means no upper bound.
    pub(super) fn keys_in(&self, start: &[u8], end: &[u8]) -> Vec<Bytes> {
        let end = if end == [0] { Bound::Unbounded } else { Bound::Excluded(end) };
        self.keys.range::<[u8], _>((Bound::Included(start), end)).map(|(key, _)| Bytes::copy_from_slice(key)).collect()
    }

    /// Returns the recorded keys that have a lease, with that lease.
    pub(super) fn leased(&self) -> impl Iterator<Item = (&[u8], i64)> {
        self.keys.iter().filter(|(_, copied)| copied.lease != 0).map(|(key, copied)| (&**key, copied.lease))
    }

    /// Writes the latest changes to the file, and syncs it.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        let Some((path, file)) = self.file.as_mut().filter(|_| !self.unsaved.is_empty()) else { return Ok(()) };
        let saved = file.write_all(std::mem::take(&mut self.unsaved).as_bytes()).and_then(|()| file.sync_data());
        saved.map_err(|error| write_failure(path, &error))
    }
}

fn parse(line: &str) -> Option<(Vec<u8>, Option<Copied>)> {
    let mut words = line.strip_suffix(';')?.split(' ');
    let key = BASE64_STANDARD.decode(words.next()?).ok()?;
    match words.map(|word| word.parse().ok()).collect::<Option<Vec<i64>>>()?[..] {
        [] => Some((key, None)),
        [source_revision, target_revision, lease] => {
            Some((key, Some(Copied { source_revision, target_revision, lease })))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_run_reads_all_complete_lines() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("imports/1-2");
        let copied = Some(Copied { source_revision: 1, target_revision: 2, lease: -345 });
        let record = |changes: &[(&[u8], Option<Copied>)]| {
            let mut ledger = Ledger::open(&path, false).expect("opened");
            changes.iter().for_each(|(key, copied)| ledger.set(key, *copied));
            ledger.save().expect("saved");
        };
        record(&[(b"\xff;\n", copied), (b"gone", copied), (b"gone", None), (b"cut", copied)]);
        let text = fs::read(&path).expect("read");
        fs::write(&path, &text[..text.len() - 3]).expect("written");
        record(&[(b"later", copied)]);

        let ledger = Ledger::open(&path, false).expect("opened");
        assert_eq!(ledger.keys_in(b"\0", b"\0"), [&b"later"[..], b"\xff;\n"]);
        assert_eq!((ledger.get(b"later"), ledger.keys_in(b"a", b"later").len()), (copied, 0));
        assert_eq!(Ledger::open(&path, true).expect("opened").get(b"later"), None);
    }
}
