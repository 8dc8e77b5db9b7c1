//! Names of backup objects. The names carry enough metadata to plan a restore without downloading any object.
//!
//! ```text
//! CLUSTER_ID/log/LAST-FIRST-REVISION-MS-RANDOM        log entries FIRST to LAST
//!            base/INDEX-REVISION-MS-RANDOM-PART[-end]  a snapshot, in parts
//!            proof/MS-INDEX                            marker for a successful test restore
//!            notes/KIND-...                            see `Note`
//! .mokv-init-RANDOM/, .mokv-backup-RANDOM/             markers that identify the location, see `marker.rs`
//! .mokv-closed-FOLDER/SUCCESSOR                        marker for a folder that a rollback has replaced, see `closed.rs`
//! ```
//!
//! The first number is zero-padded to 20 digits, so that names sort by log index or time. `MS` is a Unix time in
//! milliseconds.

use std::fmt;

/// Name of a backup object that holds a range of log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogName {
    /// Index of the last entry in the object.
    pub last: u64,
    /// Index of the first entry in the object.
    pub first: u64,
    /// Store revision after the last entry, or 0 if unknown.
    pub revision: u64,
    /// The leader's timestamp for the last write in this object, in Unix milliseconds.
    pub time_ms: u64,
    /// Random suffix that keeps the name unique if two leaders upload the same entries.
    pub random: u32,
}

/// Name of a snapshot in the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// Index of the last log entry included in the snapshot.
    pub index: u64,
    /// Store revision of the snapshot.
    pub revision: u64,
    /// Unix time in milliseconds at which the snapshot was taken. All writes in the snapshot are older.
    pub time_ms: u64,
    /// Random suffix that keeps the name unique.
    pub random: u32,
}

/// Name of a backup object that holds one part of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartName {
    /// The snapshot that this part belongs to.
    pub base: BaseName,
    /// Position of the part within the snapshot, starting at 0.
    pub number: u32,
    /// Whether this is the final part. A snapshot without a final part is incomplete.
    pub is_last: bool,
}

/// Name of the marker object that records a successful test restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProofName {
    /// Unix time of the test restore, in milliseconds.
    pub time_ms: u64,
    /// Index of the last log entry that was restored.
    pub index: u64,
}

/// A marker object that records a fact about a backup in its name. All markers except `Purges` are empty objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Note {
    /// A heartbeat: at `time_ms`, the cluster was running and its backup was up to date.
    Alive {
        /// Unix time of the note, in milliseconds.
        time_ms: u64,
        /// Index of the last log entry in the backup.
        index: u64,
        /// Log index of the newest snapshot. A new leader compares it with the snapshots in the backup, to notice if
        /// that snapshot has gone missing.
        base: u64,
    },
    /// The cluster descends from another cluster, through one or more restores.
    Origin {
        /// Unix time in milliseconds at which this cluster began its own backup.
        time_ms: u64,
        /// ID of the other cluster.
        ancestor: String,
    },
    /// Marks the start of an epoch, which is a run of log entries from one leader. It is uploaded before those entries.
    /// A leader compares the epochs in the backup with its own, to detect whether the two logs have diverged.
    Epoch {
        /// Index of the epoch's first entry.
        index: u64,
        /// The revision before that entry.
        after_revision: u64,
        /// Fingerprint of the epoch.
        id: u64,
    },
    /// The cluster moved its backup to this folder after its disks were rolled back.
    Fork {
        /// The last revision that both folders share.
        revision: u64,
        /// Name of the other folder.
        parent: String,
    },
    /// The object contains the list of purged keys as of this log index.
    Purges(u64),
    /// The list of purged keys may be incomplete up to this Unix time in milliseconds. Only stored backups have this
    /// marker, because a cluster records the time in its replicated state.
    UnknownPurges(u64),
    /// A log object cannot be read.
    DamagedLog(LogName),
    /// A part of a snapshot cannot be read.
    DamagedPart(PartName),
}

impl Note {
    /// Parses the name of a note. Returns `None` if the name is malformed.
    pub fn parse(name: &str) -> Option<Self> {
        let (kind, rest) = name.split_once('-')?;
        let (first, rest) = rest.split_once('-')?;
        match (kind, first) {
            ("alive", _) => {
                let (index, base) = rest.split_once('-').unwrap_or((rest, "0"));
                numbers([first, index, base]).map(|[time_ms, index, base]| Self::Alive { time_ms, index, base })
            }
            ("origin", _) if is_cluster_id(rest) => {
                Some(Self::Origin { time_ms: first.parse().ok()?, ancestor: rest.to_owned() })
            }
            ("epoch", _) => {
                let (revision, id) = rest.split_once('-')?;
                numbers([first, revision, id]).map(|[index, after_revision, id]| Self::Epoch {
                    index,
                    after_revision,
                    id,
                })
            }
            ("fork", _) if is_cluster_id(rest) => {
                Some(Self::Fork { revision: first.parse().ok()?, parent: rest.to_owned() })
            }
            ("purges", "until") => rest.parse().ok().map(Self::Purges),
            ("unknown", "purges") => rest.parse().ok().map(Self::UnknownPurges),
            ("damaged", _) => Self::of_damaged(&format!("{first}/{rest}")),
            _ => None,
        }
    }

    /// Returns the `Note` that marks the object at `path` as damaged. `path` is relative to the cluster's backup
    /// folder.
    pub fn of_damaged(path: &str) -> Option<Self> {
        match path.split_once('/')? {
            ("log", name) => LogName::parse(name).map(Self::DamagedLog),
            ("base", name) => PartName::parse(name).map(Self::DamagedPart),
            _ => None,
        }
    }

    /// If this note is about a damaged object, returns the index of the last log entry in that object.
    pub fn damaged_index(&self) -> Option<u64> {
        match self {
            Self::DamagedLog(log) => Some(log.last),
            Self::DamagedPart(part) => Some(part.base.index),
            _ => None,
        }
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Alive { time_ms, index, base } => write!(f, "alive-{time_ms}-{index}-{base}"),
            Self::Origin { time_ms, ancestor } => write!(f, "origin-{time_ms}-{ancestor}"),
            Self::Epoch { index, after_revision, id } => write!(f, "epoch-{index}-{after_revision}-{id}"),
            Self::Fork { revision, parent } => write!(f, "fork-{revision}-{parent}"),
            Self::Purges(index) => write!(f, "purges-until-{index}"),
            Self::UnknownPurges(until_ms) => write!(f, "unknown-purges-{until_ms}"),
            Self::DamagedLog(log) => write!(f, "damaged-log-{log}"),
            Self::DamagedPart(part) => write!(f, "damaged-base-{part}"),
        }
    }
}

/// Returns whether `name` has the form of a cluster ID.
pub(crate) fn is_cluster_id(name: &str) -> bool {
    name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn log_path(folder: &str, name: &LogName) -> String {
    format!("{folder}log/{name}")
}

pub(crate) fn part_path(folder: &str, name: &PartName) -> String {
    format!("{folder}base/{name}")
}

pub(crate) fn proof_path(folder: &str, name: &ProofName) -> String {
    format!("{folder}proof/{name}")
}

pub(crate) fn note_path(folder: &str, note: &Note) -> String {
    format!("{folder}notes/{note}")
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { last, first, revision, time_ms, random } = self;
        write!(f, "{last:020}-{first}-{revision}-{time_ms}-{random:08x}")
    }
}

impl fmt::Display for BaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, revision, time_ms, random } = self;
        write!(f, "{index:020}-{revision}-{time_ms}-{random:08x}")
    }
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:05}{}", self.base, self.number, if self.is_last { "-end" } else { "" })
    }
}

impl fmt::Display for ProofName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{}", self.time_ms, self.index)
    }
}

impl LogName {
    /// Parses the name of a log object. Returns `None` if the name is malformed.
    pub fn parse(name: &str) -> Option<Self> {
        let parts: Vec<&str> = name.split('-').collect();
        let [last, first, revision, time_ms, random] = parts[..] else { return None };
        let random = u32::from_str_radix(random, 16).ok()?;
        let [last, first, revision, time_ms] = numbers([last, first, revision, time_ms])?;
        let found = Self { last, first, revision, time_ms, random };
        (found.to_string() == name && first <= last).then_some(found)
    }
}

impl PartName {
    /// Parses the name of a snapshot part. Returns `None` if the name is malformed.
    pub fn parse(name: &str) -> Option<Self> {
        let (rest, is_last) = name.strip_suffix("-end").map_or((name, false), |rest| (rest, true));
        let parts: Vec<&str> = rest.split('-').collect();
        let [index, revision, time_ms, random, number] = parts[..] else { return None };
        let random = u32::from_str_radix(random, 16).ok()?;
        let number = number.parse().ok()?;
        let [index, revision, time_ms] = numbers([index, revision, time_ms])?;
        let found = Self { base: BaseName { index, revision, time_ms, random }, number, is_last };
        (found.to_string() == name).then_some(found)
    }
}

impl ProofName {
    /// Parses the name of a test restore marker. Returns `None` if the name is malformed.
    pub fn parse(name: &str) -> Option<Self> {
        let (time_ms, index) = name.split_once('-')?;
        let [time_ms, index] = numbers([time_ms, index])?;
        let found = Self { time_ms, index };
        (found.to_string() == name).then_some(found)
    }
}

fn numbers<const N: usize>(texts: [&str; N]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for (number, text) in numbers.iter_mut().zip(texts) {
        *number = text.parse().ok()?;
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_names_round_trip() {
        let log = LogName { last: 12, first: 7, revision: 9, time_ms: 1_800_000_000_000, random: 0xab };
        assert_eq!(log.to_string(), "00000000000000000012-7-9-1800000000000-000000ab");
        assert_eq!(LogName::parse(&log.to_string()), Some(log));
        let base = BaseName { index: 7, revision: 4, time_ms: 5, random: 1 };
        for is_last in [false, true] {
            let part = PartName { base, number: 3, is_last };
            assert_eq!(PartName::parse(&part.to_string()), Some(part));
            assert_eq!(LogName::parse(&part.to_string()), None);
        }
        let proof = ProofName { time_ms: 5, index: 12 };
        assert_eq!(ProofName::parse(&proof.to_string()), Some(proof));
        let part = PartName { base, number: 0, is_last: true };
        let origin = Note::Origin { time_ms: 5, ancestor: "a".repeat(32) };
        for note in
            [Note::Alive { time_ms: 5, index: 7, base: 3 }, origin, Note::DamagedLog(log), Note::DamagedPart(part)]
        {
            assert_eq!(Note::parse(&format!("{note}.tmp")), None);
            assert_eq!(Note::parse(&note.to_string()), Some(note));
        }
        for strange in ["", "x", "1-2", "00000000000000000012-7-9-1800000000000-000000ab.tmp", "12-7-9-1-000000ab"] {
            assert_eq!(
                (LogName::parse(strange), PartName::parse(strange), ProofName::parse(strange)),
                (None, None, None)
            );
        }
    }
}
