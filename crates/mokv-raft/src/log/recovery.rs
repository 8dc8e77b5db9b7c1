//! Log recovery: validates the files on disk and rebuilds the in-memory state.
//!
//! # Torn writes and corruption
//!
//! Records are appended in groups. A group is written only after the previous group is synced, and a segment is synced
//! before the next one is used. A crash can therefore only damage the *last* group, which was never acknowledged. Any
//! subset of that group's sectors may survive.
//!
//! The log ends at the first missing or invalid record, *unless* there is proof that this record was once durable:
//!
//! - The mark file contains this record's number or a higher one.
//! - A later record has a valid header whose `synced` field covers this record. Records in the same group never cover
//!   each other.
//!
//! In either case acknowledged data was lost, and recovery fails. Without such proof, recovery zeroes the rest of the
//! torn group so that it cannot be mistaken for newer records later.
//!
//! # Truncated entries
//!
//! A truncation is itself a record, written after the entries it removes and before their replacements. Replay removes
//! the same entries again, so they cannot reappear. The replacements are only recovered if the truncation is too.
//!
//! # Crashes during recovery
//!
//! Recovery changes nothing until all checks pass, and zeroing a torn group is safe to interrupt. Recently written
//! records are rewritten before syncing, because a failed sync can leave pages marked clean that never reached the
//! disk. The first empty segment is kept as the spare, and any others are deleted.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::mutants::mutant;
use rand::Rng;
use rand::rngs::SmallRng;

use super::LogOptions;
use super::error::{LogError, is_full};
use super::mark::{Mark, MarkFile};
use super::record::{self, Content, Damage, RECORDS_AT, State};
use super::segment::{RecordLocation, Segment};
use super::tail::Tail;

/// A segment that is in use by the log.
pub(super) struct Written {
    pub(super) segment: Arc<Segment>,
    /// Highest entry index written to this segment.
    pub(super) index_max: Option<u64>,
}

/// The state of the log after recovery.
pub(super) struct Recovered {
    pub(super) tail: Tail,
    /// Live segments, oldest first. Never empty. New records are appended to the last segment.
    pub(super) segments: VecDeque<Written>,
    /// Write offset for the next record in the last segment.
    pub(super) offset: u64,
    /// Sequence number of the last record.
    pub(super) last_record: u64,
    /// The most recently persisted vote and commit position.
    pub(super) state: State,
    /// The preallocated next segment, or `None` if the disk is full.
    pub(super) spare: Option<Segment>,
    pub(super) mark: MarkFile,
}

/// Recovers the log in `dir`, or creates an empty log if none exists.
pub(super) async fn recover(
    disk: &dyn Disk,
    dir: &Path,
    options: &LogOptions,
    rng: &mut SmallRng,
) -> Result<Recovered, LogError> {
    disk.create_dir(dir).await.map_err(LogError::io("create", dir))?;
    let (mark_file, mark) = match MarkFile::open(disk, dir).await? {
        Some(found) => found,
        None => create(disk, dir, options, rng).await?,
    };
    let listed = Listed::read(disk, dir, mark.first_segment).await?;
    let mut replay = Replay::new(mark, options.cache_bytes_max);
    for sequence in &listed.sequences {
        let (segment, bytes) = open(disk, dir, *sequence).await?;
        replay.segment(segment, bytes);
    }
    replay.check(mark)?;
    replay.settle(disk, dir, mark_file, listed, options, rng).await
}

/// Creates an empty log. Reuses an empty first segment left by an interrupted earlier attempt.
async fn create(
    disk: &dyn Disk,
    dir: &Path,
    options: &LogOptions,
    rng: &mut SmallRng,
) -> Result<(MarkFile, Mark), LogError> {
    const FIRST: u64 = 1;
    let listed = Listed::read_any(disk, dir).await?;
    match listed.sequences.as_slice() {
        [] => drop(create_segment(disk, dir, FIRST, options, rng).await?),
        [FIRST] if !has_records(&open(disk, dir, FIRST).await?.1) => {
            // The previous process may have been killed after creating this segment but before syncing the directory.
            // Sync it now, so that the log's metadata never points to a file that a crash could lose.
            disk.sync_dir(dir).await.map_err(LogError::io("sync", dir))?;
        }
        _ => return Err(LogError::Missing { path: MarkFile::path_in(dir) }),
    }
    let mark = Mark { first_segment: FIRST, last_record: 0, purged: None };
    Ok((MarkFile::create(disk, dir, mark).await?, mark))
}

async fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    sequence: u64,
    options: &LogOptions,
    rng: &mut SmallRng,
) -> Result<Segment, LogError> {
    let created = Segment::create(disk, dir, sequence, options.segment_bytes, rng.next_u64()).await;
    created.map_err(LogError::io("create", &Segment::path_in(dir, sequence)))
}

async fn open(disk: &dyn Disk, dir: &Path, sequence: u64) -> Result<(Segment, Vec<u8>), LogError> {
    let path = Segment::path_in(dir, sequence);
    let opened = Segment::open(disk, dir, sequence).await.map_err(LogError::io("read", &path))?;
    opened.map_err(|damage| LogError::damaged(&path, 0, &damage))
}

/// Returns `true` if the segment has any non-zero bytes after its header.
fn has_records(segment: &[u8]) -> bool {
    last_nonzero(&segment[RECORDS_AT as usize..]).is_some()
}

/// Returns the index of the last non-zero byte.
fn last_nonzero(bytes: &[u8]) -> Option<usize> {
    /// Chunk size for the scan. The input is mostly zeros, and comparing whole chunks is faster than checking each
    /// byte.
    const PIECE: usize = 4096;
    let pieces = bytes.chunks(PIECE).enumerate().rev();
    let mut dirty = pieces.filter(|(_, piece)| *piece != &[0; PIECE][..piece.len()]);
    let (number, piece) = dirty.next()?;
    Some(number * PIECE + piece.iter().rposition(|byte| *byte != 0)?)
}

/// The files found in the log directory.
struct Listed {
    /// Sequence numbers of the segments, in ascending order.
    sequences: Vec<u64>,
    /// Temporary files and purged segments that can be deleted.
    leftovers: Vec<PathBuf>,
}

impl Listed {
    async fn read_any(disk: &dyn Disk, dir: &Path) -> Result<Self, LogError> {
        let names = disk.list(dir).await.map_err(LogError::io("list", dir))?;
        let unfinished = names.iter().filter(|name| name.ends_with(".tmp"));
        Ok(Self {
            sequences: names.iter().filter_map(|name| Segment::sequence_of(name)).collect(),
            leftovers: unfinished.map(|name| dir.join(name)).collect(),
        })
    }

    /// Lists the log's files and checks that the segments are consecutive, starting at `first`.
    async fn read(disk: &dyn Disk, dir: &Path, first: u64) -> Result<Self, LogError> {
        let mut listed = Self::read_any(disk, dir).await?;
        let purged = listed.sequences.iter().filter(|sequence| **sequence < first);
        listed.leftovers.extend(purged.map(|sequence| Segment::path_in(dir, *sequence)));
        listed.sequences.retain(|sequence| *sequence >= first);
        let found = listed.sequences.iter().copied().chain([0]);
        match (first..).zip(found).find(|(expected, found)| expected != found) {
            Some((expected, found)) if found != 0 || expected == first => {
                Err(LogError::Missing { path: Segment::path_in(dir, expected) })
            }
            _ => Ok(listed),
        }
    }
}

/// A segment loaded into memory for replay.
struct Loaded {
    segment: Arc<Segment>,
    bytes: Vec<u8>,
    index_max: Option<u64>,
    /// Offset just past the last valid record.
    stop: usize,
    /// The corruption that stopped replay of this segment, if any.
    damage: Option<Damage>,
}

/// Rebuilds the in-memory log by replaying all records in order.
struct Replay {
    tail: Tail,
    state: State,
    last_record: u64,
    /// Sequence number of the last record known to have been synced, as saved in the log's metadata file (`mark`).
    marked: u64,
    /// Segments replayed so far. A segment's buffer is freed once replay finds records in a later segment.
    segments: Vec<Loaded>,
    /// Position where possibly unsynced records begin, as `(segment index, byte offset)`. The segment is always the
    /// last one that contains records.
    end: (usize, usize),
}

impl Replay {
    fn new(mark: Mark, cache_bytes_max: u64) -> Self {
        let mut tail = Tail::new(cache_bytes_max);
        if let Some(purged) = mark.purged {
            tail.purge(purged);
        }
        let end = (0, RECORDS_AT as usize);
        Self { tail, state: State::default(), last_record: 0, marked: mark.last_record, segments: Vec::new(), end }
    }

    fn segment(&mut self, segment: Segment, bytes: Vec<u8>) {
        let (stop, damage) = (RECORDS_AT as usize, None);
        let mut loaded = Loaded { segment: Arc::new(segment), bytes, index_max: None, stop, damage };
        while let Some(bytes) = self.record(&mut loaded) {
            if self.end.0 != self.segments.len() {
                self.end = (self.segments.len(), RECORDS_AT as usize);
                self.segments.iter_mut().for_each(|earlier| earlier.bytes = Vec::new());
            }
            loaded.stop += bytes;
            if self.last_record <= self.marked {
                self.end.1 = loaded.stop;
            }
        }
        self.segments.push(loaded);
    }

    /// Replays the next record and returns its size. Returns `None` at the end of the segment or on corruption.
    fn record(&mut self, loaded: &mut Loaded) -> Option<usize> {
        let decoded = match record::decode(&loaded.bytes[loaded.stop..], &loaded.segment.salt) {
            Ok(decoded) => decoded?,
            Err(damage) => {
                loaded.damage = Some(damage);
                return None;
            }
        };
        // If earlier segments were purged, the first remaining record may have any sequence number.
        let begins = self.last_record == 0 && self.segments.is_empty() && loaded.segment.sequence > 1;
        let expected = if begins { decoded.header.number } else { self.last_record + 1 };
        let place =
            RecordLocation { segment: loaded.segment.clone(), offset: loaded.stop as u32, bytes: decoded.bytes as u32 };
        let replayed = match decoded.header.number {
            found if found != expected => Err(Damage::Number { found, expected }),
            _ => self.content(decoded.content, place, &mut loaded.index_max),
        };
        match replayed {
            Ok(()) => {
                self.last_record = decoded.header.number;
                Some(decoded.bytes)
            }
            Err(damage) => {
                loaded.damage = Some(damage);
                None
            }
        }
    }

    fn content(&mut self, content: Content, place: RecordLocation, index_max: &mut Option<u64>) -> Result<(), Damage> {
        match content {
            Content::Entry(entry) => {
                let index = entry.log_id.index;
                *index_max = (*index_max).max(Some(index));
                if self.tail.purged().is_some_and(|purged| index <= purged.index) {
                    return Ok(());
                }
                let appended = self.tail.append(entry);
                appended.map_err(|error| Damage::Index { found: error.found, expected: error.expected })?;
                self.tail.durable(index, [place]);
            }
            Content::Truncation(from) if from > self.tail.end() => {
                return Err(Damage::Truncation { found: from, expected: self.tail.end() });
            }
            Content::Truncation(from) => self.tail.truncate(from),
            Content::State(state) => self.state = state,
        }
        Ok(())
    }

    /// Returns an error if the log has lost records that were once durable. The module docs describe the rules.
    fn check(&self, mark: Mark) -> Result<(), LogError> {
        let last = self.last_record;
        let beyond = self.segments[self.end.0..].iter();
        let later = beyond.flat_map(|loaded| record::headers(&loaded.bytes[loaded.stop..], &loaded.segment.salt));
        let known = later.map(|header| header.synced).chain([mark.last_record]).max().unwrap_or_default();
        if known > last && !mutant!(DamageTakenForTornTail) {
            let mut beyond = self.segments[self.end.0..].iter();
            return Err(match beyond.find_map(|loaded| Some((loaded, loaded.damage.as_ref()?))) {
                Some((loaded, damage)) => LogError::damaged(&loaded.segment.path, loaded.stop as u64, damage),
                None => {
                    let ends = &self.segments[self.end.0];
                    LogError::WentBack { path: ends.segment.path.clone(), offset: ends.stop as u64, last, known }
                }
            });
        }
        // Report data loss if the saved commit position points past the end of the log. A crash cannot cause this,
        // because an entry is synced before it is recorded as committed, and is never truncated afterwards.
        match self.state.committed {
            Some(committed) if committed.index >= self.tail.end() && !mutant!(DamageTakenForTornTail) => {
                let ends = &self.segments[self.end.0];
                let damage = Damage::Committed { committed: committed.index, end: self.tail.end() };
                Err(LogError::damaged(&ends.segment.path, ends.stop as u64, &damage))
            }
            _ => Ok(()),
        }
    }

    /// Prepares the recovered log for writing. Clears any torn write, syncs the data, deletes unused files and
    /// allocates a spare segment.
    async fn settle(
        mut self,
        disk: &dyn Disk,
        dir: &Path,
        mut mark: MarkFile,
        listed: Listed,
        options: &LogOptions,
        rng: &mut SmallRng,
    ) -> Result<Recovered, LogError> {
        let (active, unmarked) = self.end;
        self.write_back(active, unmarked).await?;
        // Sync the directory, because a killed process may have created or renamed files without syncing it.
        disk.sync_dir(dir).await.map_err(LogError::io("sync", dir))?;
        let mut spares = self.segments.split_off(active + 1).into_iter().map(|loaded| loaded.segment);
        let spare = spares.next().map(|spare| Arc::into_inner(spare).expect("nothing refers to an empty segment"));
        self.tail.vote = self.state.vote;
        self.tail.committed = self.state.committed;

        let ends = &self.segments[active];
        let (path, offset, next) = (ends.segment.path.clone(), ends.stop as u64, ends.segment.sequence + 1);
        let first_segment = self.segments[0].segment.sequence;
        let now = Mark { first_segment, last_record: self.last_record, purged: self.tail.purged() };
        mark.write(now).await.map_err(LogError::io("write", mark.path()))?;
        mark.sync().await.map_err(LogError::io("sync", mark.path()))?;

        let surplus = spares.map(|segment| segment.path.clone()).chain(listed.leftovers);
        let surplus: Vec<PathBuf> = surplus.collect();
        for path in &surplus {
            disk.remove(path).await.map_err(LogError::io("remove", path))?;
        }
        if !surplus.is_empty() {
            disk.sync_dir(dir).await.map_err(LogError::io("sync", dir))?;
        }
        let spare = match spare {
            Some(spare) => Some(spare),
            None => match create_segment(disk, dir, next, options, rng).await {
                Err(LogError::Io { source, .. }) if is_full(&source) => None,
                created => Some(created?),
            },
        };
        tracing::info!(
            log = %path.display(),
            offset,
            last_record = self.last_record,
            entries = self.tail.end() - self.tail.first(),
            "opened the log"
        );
        let segments = self.segments.into_iter();
        Ok(Recovered {
            segments: segments.map(|Loaded { segment, index_max, .. }| Written { segment, index_max }).collect(),
            tail: self.tail,
            offset,
            last_record: self.last_record,
            state: self.state,
            spare,
            mark,
        })
    }

    /// Rewrites and syncs the end of the log, which may not have reached the disk before the restart. Starts at byte
    /// offset `unmarked` in segment `active`. Any data after the last valid record is overwritten with zeros.
    async fn write_back(&mut self, active: usize, unmarked: usize) -> Result<(), LogError> {
        for (number, loaded) in self.segments.iter_mut().enumerate().skip(active) {
            let Segment { path, file, .. } = &*loaded.segment;
            let from = if number == active { unmarked } else { loaded.stop };
            let Some(to) = last_nonzero(&loaded.bytes[from..]).map(|last| from + last + 1) else { continue };
            if loaded.stop < to {
                tracing::warn!(
                    path = %path.display(),
                    from = loaded.stop,
                    to,
                    "dropping an incomplete write at the end of the log; it was never acknowledged"
                );
                loaded.bytes[loaded.stop..to].fill(0);
            }
            let written: io::Result<()> = async {
                file.write_at(from as u64, &loaded.bytes[from..to]).await?;
                file.sync().await
            }
            .await;
            written.map_err(LogError::io("write", path))?;
        }
        Ok(())
    }
}
