//! Reads the objects of one cluster's backup, and turns a time into a position in its log.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::try_join_all;
use openraft::EntryPayload;

use crate::BackupError;
use crate::format::clock::{self, Reading, Stamp};
use crate::format::names::{BaseName, LogName, log_path};
use crate::format::object::decode_log;
use crate::target::listing::{LogPages, Outline};
use crate::target::{Object, Target, TargetError};

/// Maximum number of unreadable log objects to skip while searching for a point in time.
const UNREADABLE_MAX: usize = 16;

/// The decrypted contents of an object.
pub(crate) struct Fetched {
    pub(crate) bytes: Bytes,
    /// Whether the contents can be trusted. False if an encryption key is configured but the object was not encrypted.
    pub(crate) is_authentic: bool,
}

/// Downloads an object. The inner error says why this object is unusable. The outer error means that the backup storage
/// failed.
pub(crate) async fn fetch(target: &dyn Target, path: &str) -> Result<Result<Fetched, String>, TargetError> {
    Ok(match target.read(path).await {
        Ok(Object::Current(bytes) | Object::UnderOlderKey(bytes)) => Ok(Fetched { bytes, is_authentic: true }),
        Ok(Object::Unencrypted(bytes)) => Ok(Fetched { bytes, is_authentic: false }),
        Ok(Object::Undecryptable(problem)) => Err(problem.to_owned()),
        Err(error) if error.is_missing => Err("the object has vanished".to_owned()),
        Err(error) => return Err(error),
    })
}

/// One cluster's backup.
pub(crate) struct ClusterBackup<'a> {
    pub(crate) target: &'a dyn Target,
    pub(crate) folder: &'a str,
    pub(crate) outline: Outline,
}

/// The position in the log at which to end a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndPosition {
    /// After the entry with this index.
    After(u64),
    /// The requested time may fall into a gap in the log, so the restore fails. Holds the last index before the gap.
    BeforeGap(u64),
    /// At the end of the backup.
    End,
    /// The requested time occurs twice, because the leader's clock was set back. Holds the earlier and the later index.
    Either(u64, u64),
}

/// The entry timestamps of each log object that was downloaded while searching for a point in time.
type Opened = BTreeMap<LogName, Vec<Stamp>>;

/// Returns the log objects in `path` that must still be downloaded to locate `time_ms`.
fn needed(path: &[LogName], opened: &Opened, time_ms: u64) -> Vec<LogName> {
    // Ignore log objects whose entries have no timestamps, such as the first entries after a restart. Such an object is
    // named after its upload time. That time can be later than the writes in the next object, and would mislead the
    // search.
    let is_dated = |log: &LogName| opened.get(log).is_none_or(|stamps| !stamps.is_empty());
    let dated: Vec<LogName> = path.iter().copied().filter(is_dated).collect();
    clock::worth_opening(&dated, time_ms).into_iter().filter(|log| !opened.contains_key(log)).collect()
}

impl<'a> ClusterBackup<'a> {
    pub(crate) async fn open(target: &'a dyn Target, folder: &'a str) -> Result<Self, BackupError> {
        let outline = Outline::read(target, folder, 0).await?;
        match outline.catalog.newest_base() {
            Some(_) => Ok(Self { target, folder, outline }),
            None => Err(BackupError::Empty(target.name())),
        }
    }

    /// Finds the last entry that was written at or before `time_ms`.
    pub(crate) async fn locate(&self, time_ms: u64) -> Result<EndPosition, BackupError> {
        let bases = self.outline.catalog.bases();
        let Some(last) = bases.iter().rposition(|base| base.time_ms <= time_ms) else {
            return Err(BackupError::TooEarly(bases.iter().map(|base| base.time_ms).min().unwrap_or(0)));
        };
        // Snapshot timestamps can be wrong, so search a wider range of the log. Start one snapshot earlier than needed.
        // End at the first snapshot after `time_ms` whose timestamp is plausible. A timestamp is implausible if a newer
        // snapshot has an earlier one.
        let first = bases[..last].iter().rposition(|base| base.time_ms <= time_ms).unwrap_or(last);
        let is_plausible = |at: &usize| bases[*at..].iter().all(|later| later.time_ms >= bases[*at].time_ms);
        let until = (last + 1..bases.len()).find(is_plausible).unwrap_or(bases.len() - 1);
        let pages = (first..=until).map(|at| {
            let end = bases.get(at + 1).map_or(u64::MAX, |next| next.index);
            LogPages::after(self.target, self.folder, bases[at].index).until(end)
        });
        let listed = try_join_all(pages).await?.into_iter().flatten();
        let mut logs: Vec<LogName> = listed.map(|(log, _)| log).collect();
        let start = bases[first];
        let mut opened = Opened::default();
        for _ in 0..UNREADABLE_MAX {
            let path = self.outline.catalog.clone().with_logs(logs.iter().copied()).across_gaps(start.index);
            match self.open_near(&path, time_ms, &mut opened).await? {
                Some(unreadable) => logs.retain(|log| *log != unreadable),
                None => return Ok(position(start, &bases[..=last], &path, &opened, time_ms)),
            }
        }
        // Too many log objects are unreadable, so treat them as a gap. The replay then fails and reports the gap.
        Ok(EndPosition::BeforeGap(bases[last].index))
    }

    /// Downloads the log objects in `path` that are needed to locate `time_ms`. If an object is unreadable, stops and
    /// returns its name.
    async fn open_near(
        &self,
        path: &[LogName],
        time_ms: u64,
        opened: &mut Opened,
    ) -> Result<Option<LogName>, TargetError> {
        let mut pending = needed(path, opened, time_ms);
        while let Some(log) = pending.pop() {
            let fetched = fetch(self.target, &log_path(self.folder, &log)).await?;
            let Ok(object) = fetched.and_then(|fetched| decode_log(&fetched.bytes)) else { return Ok(Some(log)) };
            let stamps = object.entries.iter().filter_map(|entry| match &entry.payload {
                EntryPayload::Normal(batch) if batch.wall_time_ms() > 0 => Some(Stamp {
                    index: entry.log_id.index,
                    wall_ms: batch.wall_time_ms(),
                    cluster_ms: batch.cluster_time().as_millis(),
                }),
                _ => None,
            });
            opened.insert(log, stamps.collect());
            if pending.is_empty() {
                pending = needed(path, opened, time_ms);
            }
        }
        Ok(None)
    }
}

/// Returns the log position for `time_ms`. `path` lists the log objects after the snapshot `start`.
fn position(start: BaseName, bases: &[BaseName], path: &[LogName], opened: &Opened, time_ms: u64) -> EndPosition {
    let of_base = |base: &BaseName| Stamp { index: base.index, wall_ms: base.time_ms, cluster_ms: 0 };
    // Entries in a gap of the log have no timestamps to search. Use the timestamps of the snapshots that were taken
    // inside the gap instead.
    let in_gap = |end: u64, next: u64| {
        bases.iter().filter(move |base| base.index > end && base.index < next && base.time_ms <= time_ms).map(of_base)
    };
    let (mut stamps, mut end) = (Vec::new(), start.index);
    for log in path {
        stamps.extend(in_gap(end, log.first));
        match opened.get(log) {
            Some(entries) => stamps.extend(entries.iter().filter(|stamp| stamp.index > end)),
            None => stamps.push(Stamp { index: log.first.max(end + 1), wall_ms: log.time_ms, cluster_ms: 0 }),
        }
        end = log.last;
    }
    stamps.extend(in_gap(end, u64::MAX));
    let Reading { next, rival } = clock::read(of_base(&start), stamps.iter().copied(), time_ms);
    let last_before =
        |next: u64| stamps.iter().rfind(|stamp| stamp.index < next).map_or(start.index, |stamp| stamp.index);
    let before = last_before(next.unwrap_or(u64::MAX));
    // Check that the log has no gap between `before` and `next`. The requested time could be inside such a gap.
    let mut reached = before;
    for log in path {
        if log.first <= reached + 1 {
            reached = reached.max(log.last);
        }
    }
    match (next, rival) {
        (next, Some(rival)) => {
            EndPosition::Either(last_before(rival), next.map_or(reached, |next| reached.min(next - 1)))
        }
        (Some(next), None) if reached >= next => EndPosition::After(next - 1),
        (None, None) if reached >= end => EndPosition::End,
        (_, None) => EndPosition::BeforeGap(reached),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Locates `time_ms` in `objects`, which follow a snapshot at index 1. Opens only the objects that are needed.
    fn search(objects: &Opened, time_ms: u64) -> EndPosition {
        let (path, mut opened) = (Vec::from_iter(objects.keys().copied()), Opened::new());
        while let Some(log) = needed(&path, &opened, time_ms).pop() {
            opened.insert(log, objects[&log].clone());
        }
        let base = BaseName { index: 1, revision: 0, time_ms: 5, random: 0 };
        position(base, &[base], &path, &opened, time_ms)
    }

    fn log(first: u64, last: u64, time_ms: u64) -> LogName {
        LogName { first, last, time_ms, revision: 0, random: 0 }
    }

    fn stamp(index: u64, wall_ms: u64) -> Stamp {
        Stamp { index, wall_ms, cluster_ms: 0 }
    }

    #[test]
    fn a_late_upload_of_a_blank_entry_hides_no_write() {
        // Entry 3 is blank. Its object was uploaded at 35, after entry 4 was written at 20.
        let objects = Opened::from([
            (log(2, 2, 10), vec![stamp(2, 10)]),
            (log(3, 3, 35), vec![]),
            (log(4, 5, 40), vec![stamp(4, 20), stamp(5, 40)]),
            (log(6, 6, 50), vec![stamp(6, 50)]),
        ]);
        let found = search(&objects, 30);
        assert!(matches!(found, EndPosition::After(4)), "{found:?}");
    }

    proptest! {
        /// Entry N is written at second N, with or without a timestamp. Each object is uploaded after a random delay.
        #[test]
        fn the_search_stops_just_before_the_first_later_write(
            uploads in vec((vec(any::<bool>(), 1..4), 0..6000_u64), 0..10),
            time_ms in 5..20_000_u64,
        ) {
            let (mut objects, mut last, mut uploaded_ms) = (Opened::new(), 1, 0);
            for (has_stamps, delay_ms) in uploads {
                let first = last + 1;
                last += has_stamps.len() as u64;
                uploaded_ms = uploaded_ms.max(1000 * last + delay_ms);
                let stamped = (first..).zip(has_stamps).filter(|(_, has_stamp)| *has_stamp);
                let stamps = Vec::from_iter(stamped.map(|(index, _)| stamp(index, 1000 * index)));
                objects.insert(log(first, last, stamps.last().map_or(uploaded_ms, |stamp| stamp.wall_ms)), stamps);
            }
            let next = objects.values().flatten().find(|stamp| stamp.wall_ms > time_ms);
            let expected = next.map_or(EndPosition::End, |next| EndPosition::After(next.index - 1));
            prop_assert_eq!(search(&objects, time_ms), expected);
        }
    }
}
