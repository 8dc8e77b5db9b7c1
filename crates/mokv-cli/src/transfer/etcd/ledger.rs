//! Records which keys a copy has written. Comparing revisions with this record shows which cluster has changed a key.
//!
//! An import also appends the record to a file, so that a later run does not undo what clients have changed meanwhile.
//! Keys are in base64. Each line ends with `;`, so that a line that a crash has cut off is recognized.
//!
//! | line | meaning |
//! |---|---|
//! | `writing KEY SOURCE_REVISION FINGERPRINT` | a write is about to be sent |
//! | `copied KEY SOURCE_REVISION TARGET_REVISION LEASE` | the target has the source's state |
//! | `forgotten KEY` | the key no longer counts as copied |
//! | `renewed - UNIX_SECONDS` | every recorded lease was renewed at the target at this time or later |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::ops::Bound;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use mokv_proto::etcd::mvccpb::KeyValue;
use xxhash_rust::xxh3::xxh3_64_with_seed;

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
    /// The source revision and fingerprint of each write whose outcome is unknown.
    writing: BTreeMap<Box<[u8]>, (i64, i64)>,
    /// Unix time in seconds of the oldest renewal among the recorded leases.
    renewed: u64,
    file: Option<(PathBuf, File)>,
    /// Lines that are not in the file yet.
    unsaved: String,
}

impl Ledger {
    /// Opens or creates the file at `path`.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let open = || -> io::Result<Self> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
            let mut ledger = Self::default();
            for line in BufReader::new(&file).split(b'\n') {
                // Ignore a line that was cut off. This is safe, because a write is sent only after its line is synced.
                ledger.replay(&String::from_utf8_lossy(&line?));
            }
            // Start on a new line, in case the last line was cut off.
            Ok(Self { file: Some((path.to_owned(), file)), unsaved: "\n".into(), ..ledger })
        };
        open().map_err(|error| write_failure(path, &error).and("set XDG_STATE_HOME to a writable directory"))
    }

    fn replay(&mut self, line: &str) -> Option<()> {
        let mut words = line.strip_suffix(';')?.split(' ');
        let (kind, key) = (words.next()?, BASE64_STANDARD.decode(words.next()?).unwrap_or_default());
        match (kind, &words.map(|word| word.parse().ok()).collect::<Option<Vec<i64>>>()?[..]) {
            ("writing", &[revision, fingerprint]) => drop(self.writing.insert(key.into(), (revision, fingerprint))),
            ("copied", &[source_revision, target_revision, lease]) => {
                self.set(&key, Some(Copied { source_revision, target_revision, lease }));
            }
            ("forgotten", []) => self.set(&key, None),
            ("renewed", &[seconds]) => self.renewed = seconds.cast_unsigned(),
            _ => {}
        }
        Some(())
    }

    fn append(&mut self, kind: &str, key: &str, numbers: &[i64]) {
        if self.file.is_some() {
            let numbers: String = numbers.iter().map(|number| format!(" {number}")).collect();
            self.unsaved += &format!("{kind} {key}{numbers};\n");
        }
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
        if self.writing.remove(key).is_some() || before != copied {
            let key = BASE64_STANDARD.encode(key);
            match copied {
                Some(at) => self.append("copied", &key, &[at.source_revision, at.target_revision, at.lease]),
                None => self.append("forgotten", &key, &[]),
            }
        }
    }

    /// Records that `key` is about to get the state `pair`, or to be deleted.
    pub(super) fn begin_write(&mut self, key: &[u8], pair: Option<&KeyValue>) {
        let (revision, fingerprint) = (pair.map_or(0, |pair| pair.mod_revision), fingerprint(pair));
        self.writing.insert(key.into(), (revision, fingerprint));
        self.append("writing", &BASE64_STANDARD.encode(key), &[revision, fingerprint]);
    }

    /// Settles an interrupted write of `key`. The write has taken effect if `found`, the key's state at the target, is
    /// what was written.
    pub(super) fn settle(&mut self, key: &[u8], found: Option<&KeyValue>) {
        let Some((source_revision, written)) = self.writing.get(key).copied() else { return };
        let copied = match written == fingerprint(found) {
            true => {
                found.map(|found| Copied { source_revision, target_revision: found.mod_revision, lease: found.lease })
            }
            false => self.get(key),
        };
        self.set(key, copied);
    }

    /// Returns the recorded keys from `start` to `end`. An `end` of `\0` means no upper bound.
    pub(super) fn keys_in(&self, start: &[u8], end: &[u8]) -> BTreeSet<Bytes> {
        let range = (Bound::Included(start), if end == [0] { Bound::Unbounded } else { Bound::Excluded(end) });
        let copied = self.keys.range::<[u8], _>(range).map(|(key, _)| key);
        let writing = self.writing.range::<[u8], _>(range).map(|(key, _)| key);
        copied.chain(writing).map(|key| Bytes::copy_from_slice(key)).collect()
    }

    /// Returns the recorded keys that have a lease.
    pub(super) fn leased(&self) -> impl Iterator<Item = (&[u8], Copied)> {
        self.keys.iter().filter(|(_, copied)| copied.lease != 0).map(|(key, copied)| (&**key, *copied))
    }

    /// Returns the time of the oldest renewal among the recorded leases.
    pub(super) fn renewed(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.renewed)
    }

    pub(super) fn set_renewed(&mut self, time: SystemTime) {
        let seconds = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        if std::mem::replace(&mut self.renewed, seconds) != seconds {
            self.append("renewed", "-", &[seconds.cast_signed()]);
        }
    }

    /// Writes the latest changes to the file, and syncs it.
    pub(super) fn save(&mut self) -> Result<(), Failure> {
        let Some((path, file)) = self.file.as_mut().filter(|_| !self.unsaved.is_empty()) else { return Ok(()) };
        let saved = file.write_all(std::mem::take(&mut self.unsaved).as_bytes()).and_then(|()| file.sync_data());
        saved.map_err(|error| write_failure(path, &error))
    }
}

/// Returns a hash of a key's value and lease, or 0 for an absent key.
fn fingerprint(pair: Option<&KeyValue>) -> i64 {
    pair.map_or(0, |pair| xxh3_64_with_seed(&pair.value, pair.lease.cast_unsigned()).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIED: Option<Copied> = Some(Copied { source_revision: 1, target_revision: 2, lease: -345 });

    #[test]
    fn a_later_run_reads_all_complete_lines() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("imports/1-2");
        let renewed = UNIX_EPOCH + Duration::from_secs(77);
        let record = |changes: &[(&[u8], Option<Copied>)]| {
            let mut ledger = Ledger::open(&path).expect("opened");
            ledger.set_renewed(renewed);
            changes.iter().for_each(|(key, copied)| ledger.set(key, *copied));
            ledger.save().expect("saved");
        };
        record(&[(b"\xff;\n", COPIED), (b"gone", COPIED), (b"gone", None), (b"cut", COPIED)]);
        let text = fs::read(&path).expect("read");
        fs::write(&path, &text[..text.len() - 3]).expect("written");
        record(&[(b"later", COPIED)]);

        let ledger = Ledger::open(&path).expect("opened");
        assert_eq!(Vec::from_iter(ledger.keys_in(b"\0", b"\0")), [&b"later"[..], b"\xff;\n"]);
        assert_eq!(
            (ledger.get(b"later"), ledger.keys_in(b"a", b"later").len(), ledger.renewed()),
            (COPIED, 0, renewed)
        );
    }

    #[test]
    fn an_interrupted_write_counts_only_if_the_target_has_it() {
        let dir = tempfile::tempdir().expect("directory");
        let pair =
            |value: &'static str, mod_revision| KeyValue { value: value.into(), mod_revision, ..KeyValue::default() };
        let landed = Some(Copied { source_revision: 5, target_revision: 50, lease: 0 });
        let cases = [
            (Some(pair("new", 5)), Some(pair("new", 50)), landed),
            (Some(pair("new", 5)), Some(pair("of a client", 50)), COPIED),
            (None, None, None),
            (None, Some(pair("old", 2)), COPIED),
        ];
        for (number, (written, found, expected)) in cases.into_iter().enumerate() {
            let path = dir.path().join(number.to_string());
            let mut killed = Ledger::open(&path).expect("opened");
            killed.set(b"k", COPIED);
            killed.begin_write(b"k", written.as_ref());
            killed.save().expect("saved");
            let mut ledger = Ledger::open(&path).expect("opened");
            ledger.settle(b"k", found.as_ref());
            assert_eq!(ledger.get(b"k"), expected, "{written:?} {found:?}");
        }
    }
}
