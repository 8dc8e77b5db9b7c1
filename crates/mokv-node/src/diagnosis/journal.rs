//! A node's journal of diagnostic events, kept in memory and saved to a file.
//!
//! The file is not synced, so a machine crash may lose the latest events. This is acceptable because they are only
//! informational.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use mokv_base::environment::disk::{self, Disk, OpenMode};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem, Tracker};
use mokv_base::types::units::millis;
use mokv_proto::inspect::Event;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::exits;

/// Maximum number of events kept in the journal.
const EVENTS_MAX: usize = 1000;

/// Name of the journal file in the data directory. The file has one JSON object per line.
const FILE: &str = "journal.jsonl";

/// A bounded log of a node's diagnostic events. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Journal(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    events: Mutex<VecDeque<Event>>,
    /// Number of events recorded so far. The file writer task watches this channel and exits when the sender is
    /// dropped.
    noted: watch::Sender<u64>,
    /// Number of events that the file writer task has handled, whether or not its write succeeded. Unset until
    /// [`Journal::keep_in`] starts that task.
    saved: OnceLock<watch::Receiver<u64>>,
    /// Whether the latest write has failed.
    has_failed: AtomicBool,
}

impl Journal {
    /// Appends an event, evicting the oldest one if the journal is full.
    pub fn note(&self, event: Event) {
        let mut events = self.lock();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
        self.0.noted.send_modify(|noted| *noted += 1);
    }

    /// Writes the file again if the last attempt has failed.
    pub(super) fn retry(&self) {
        self.0.noted.send_if_modified(|_| self.0.has_failed.load(Relaxed));
    }

    /// Returns all events, oldest first.
    pub fn events(&self) -> Vec<Event> {
        self.lock().iter().cloned().collect()
    }

    /// Waits until the file writer task has tried to save all events that have been recorded so far.
    pub async fn saved(&self) {
        let noted = *self.0.noted.borrow();
        if let Some(mut saved) = self.0.saved.get().cloned() {
            // An error means that the task has ended, so there is nothing to wait for.
            drop(saved.wait_for(|saved| *saved >= noted).await);
        }
    }

    fn add_earlier(&self, earlier: Vec<Event>) {
        let mut events = self.lock();
        earlier.into_iter().rev().for_each(|event| events.push_front(event));
        let excess = events.len().saturating_sub(EVENTS_MAX);
        events.drain(..excess);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.0.events.locked()
    }

    /// Spawns a task that loads earlier events from the journal file, then rewrites the file after every change.
    /// Reports the earlier exits that are a problem at the Unix time `now`.
    pub fn keep_in(&self, tasks: &Tasks, disk: Arc<dyn Disk>, data_dir: PathBuf, now: Duration) {
        let (journal, path) = (Arc::downgrade(&self.0), data_dir.join(FILE));
        let mut noted = self.0.noted.subscribe();
        noted.mark_changed();
        let saved = watch::Sender::new(0);
        self.0.saved.get_or_init(|| saved.subscribe());
        let keeping = async move {
            let earlier = disk::read(&*disk, &path).await.map(|text| decode(&text)).unwrap_or_default();
            exits::describe(&earlier, millis(now)).inspect(|(kind, text)| problems::report(*kind, text));
            if let Some(journal) = journal.upgrade().map(Self) {
                journal.add_earlier(earlier);
            }
            let mut problem = Tracker::new(Problem::Disk);
            while noted.changed().await.is_ok() {
                let count = *noted.borrow();
                let Some(text) = journal.upgrade().map(|journal| encode(&Self(journal).events())) else { return };
                problem.check("cannot write the journal", write(&*disk, &path, &text).await);
                journal.upgrade().inspect(|journal| journal.has_failed.store(problem.has_problem(), Relaxed));
                saved.send_replace(count);
            }
        };
        if let Err(error) = tasks.spawn_disk("journal", Box::pin(keeping)) {
            problems::report(Problem::Disk, format_args!("cannot start the thread that writes the journal: {error}"));
        }
    }
}

async fn write(disk: &dyn Disk, path: &Path, text: &[u8]) -> io::Result<()> {
    let unfinished = disk::unfinished(path);
    disk::remove_if_present(disk, &unfinished).await?;
    disk.open(&unfinished, OpenMode::CreateNew).await?.write_at(0, text).await?;
    disk.rename(&unfinished, path).await
}

fn encode(events: &[Event]) -> Vec<u8> {
    let lines = events.iter().map(|Event { time_ms, node, kind, text, term, duration_ms }| {
        let line = json!({
            "time_ms": time_ms, "node": node, "kind": kind, "text": text, "term": term, "duration_ms": duration_ms
        });
        format!("{line}\n")
    });
    lines.collect::<String>().into_bytes()
}

/// Parses the journal file, skipping invalid lines.
fn decode(text: &[u8]) -> Vec<Event> {
    let event = |line: &[u8]| {
        let line: Value = serde_json::from_slice(line).ok()?;
        let text = |name: &str| line[name].as_str().map(str::to_owned);
        Some(Event {
            time_ms: line["time_ms"].as_u64()?,
            node: text("node")?,
            kind: text("kind")?,
            text: text("text")?,
            term: line["term"].as_u64().unwrap_or_default(),
            duration_ms: line["duration_ms"].as_u64().unwrap_or_default(),
        })
    };
    text.split(|byte| *byte == b'\n').filter_map(event).collect()
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_base::environment::runtime::DiskTasks;

    use super::*;

    fn event(number: u64) -> Event {
        let kind = "leader".to_owned();
        Event { time_ms: number, node: "a".into(), kind, text: "b \"leads\"\n".into(), term: 3, duration_ms: 250 }
    }

    #[tokio::test]
    async fn the_file_has_all_events_once_they_are_saved() {
        let (journal, disk, dir) = (Journal::default(), SimDisk::default(), Path::new("/data"));
        disk.create_dir(dir).await.expect("a directory");
        journal.keep_in(&Tasks::new(1, DiskTasks::Inline), Arc::new(disk.clone()), dir.into(), Duration::ZERO);
        journal.note(event(1));
        journal.saved().await;
        assert_eq!(decode(&disk.content(&dir.join(FILE))), [event(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_write_is_a_problem_until_it_is_repeated() {
        let (journal, disk, dir) = (Journal::default(), SimDisk::default(), Path::new("/data"));
        let tasks = Tasks::new(1, DiskTasks::Inline);
        disk.create_dir(dir).await.expect("a directory");
        disk.set_capacity(Some(0));
        journal.note(event(1));
        journal.keep_in(&tasks, Arc::new(disk.clone()), dir.into(), Duration::ZERO);
        journal.saved().await;
        let has_problem = || tasks.problems().list().iter().any(|problem| problem.text.contains("the journal"));
        assert!(has_problem());
        disk.set_capacity(None);
        journal.retry();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!has_problem() && decode(&disk.content(&dir.join(FILE))) == [event(1)]);
    }

    #[test]
    fn events_survive_a_restart_and_a_torn_line() {
        let events = [event(1), event(2)];
        let mut text = encode(&events);
        assert_eq!(decode(&text), events);
        text.truncate(text.len() - 5);
        assert_eq!(decode(&text), events[..1]);
    }

    #[test]
    fn oldest_events_are_evicted() {
        let journal = Journal::default();
        (0..EVENTS_MAX as u64 + 2).for_each(|number| journal.note(event(number)));
        let events = journal.events();
        assert_eq!((events.len(), events[0].time_ms), (EVENTS_MAX, 2));
    }
}
