//! A seeded random workload of log operations, with a model of the states that are valid after a crash.

use std::sync::Mutex;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The history of a workload. Events are timestamped with the number of disk operations performed so far.
pub(super) struct History {
    /// Expected log contents after each step. Each appended entry counts as a separate step.
    pub(super) states: Vec<Contents>,
    /// When each state was requested, as `(disk operation count, state index)` pairs.
    requested: Vec<(usize, usize)>,
    /// When each state was acknowledged, as `(disk operation count, state index)` pairs.
    acknowledged: Arc<Mutex<Vec<(usize, usize)>>>,
    committed: Vec<Option<LogId>>,
    /// When each commit position became durable, as `(disk operation count, position)` pairs.
    committed_durable: Vec<(usize, Option<LogId>)>,
}

impl History {
    fn new() -> Self {
        Self {
            states: vec![Contents::default()],
            requested: vec![(0, 0)],
            acknowledged: Arc::default(),
            committed: vec![None],
            committed_durable: vec![(0, None)],
        }
    }

    fn now(&self) -> &Contents {
        self.states.last().expect("at least the first")
    }

    fn committed(&self) -> Option<LogId> {
        self.committed.last().copied().flatten()
    }

    fn step(&mut self, calls: usize, change: impl FnOnce(&mut Contents)) {
        let mut state = self.now().clone();
        change(&mut state);
        self.states.push(state);
        self.requested.push((calls, self.states.len() - 1));
    }

    /// Returns the indexes of the oldest and newest valid states for a crash after `calls` disk operations.
    fn bounds(&self, calls: usize) -> (usize, usize) {
        let highest = |events: &[(usize, usize)]| {
            events.iter().filter(|(at, _)| *at <= calls).map(|(_, state)| *state).max().unwrap_or(0)
        };
        (highest(&self.acknowledged.lock().expect("lock")), highest(&self.requested))
    }

    /// Asserts that `found` contains every acknowledged write and only writes that were requested.
    pub(super) fn check(&self, calls: usize, found: &Contents, committed: Option<LogId>) {
        let (first, last) = self.bounds(calls);
        let is_possible = self.states[first..=last].contains(found);
        assert!(is_possible, "after {calls} calls: none of states {first}..={last}, but {found:#?}");
        assert!(self.committed.contains(&committed), "{committed:?} was never committed");
        let durable = self.committed_durable.iter().filter(|(at, _)| *at <= calls).map(|(_, position)| *position);
        assert!(durable.max().flatten() <= committed, "{committed:?} was left behind");
        let end = found.entries.last().map(|entry| entry.log_id).max(found.purged);
        assert!(committed.map(|id| id.index) <= end.map(|id| id.index));
    }
}

/// Counts of each kind of operation performed by a workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Steps {
    pub(super) appends: usize,
    pub(super) votes: usize,
    pub(super) commits: usize,
    /// Number of truncations that removed at least one entry.
    pub(super) truncations: usize,
    pub(super) purges: usize,
    /// Number of times the log was cleanly closed and reopened.
    pub(super) reopenings: usize,
    /// Number of times the log was reopened after a simulated process kill.
    pub(super) kills: usize,
    /// Number of times the log switched to a new segment.
    pub(super) rotations: usize,
}

/// Drives a log with random operations that mimic openraft.
pub(super) struct Workload {
    tasks: Tasks,
    log: Log,
    disk: SimDisk,
    rng: SmallRng,
    pub(super) history: History,
    pub(super) steps: Steps,
    term: u64,
}

impl Workload {
    /// Opens the log on `disk` and creates a workload from `seed`.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened.
    pub(super) async fn open(disk: &SimDisk, seed: u64) -> Result<Self, LogError> {
        let tasks = Tasks::new(seed, DiskTasks::Inline);
        let log = Log::open(&tasks, Arc::new(disk.clone()), DIR.into(), options()).await?;
        let rng = SmallRng::seed_from_u64(seed);
        let (disk, steps) = (disk.clone(), Steps::default());
        Ok(Self { tasks, log, disk, rng, history: History::new(), steps, term: 1 })
    }

    fn next_index(&self) -> u64 {
        let now = self.history.now();
        now.entries.last().map(|entry| entry.log_id).max(now.purged).map_or(0, |last| last.index + 1)
    }

    /// Spawns a task that records `state` as acknowledged once `durable` succeeds.
    fn watch(&self, state: usize, durable: Durable) {
        let (disk, acknowledged) = (self.disk.clone(), self.history.acknowledged.clone());
        tokio::spawn(async move {
            // If the process is killed first, the channel closes and the write stays unacknowledged.
            if let Ok(Ok(())) = durable.await {
                acknowledged.lock().expect("lock").push((disk.calls(), state));
            }
        });
    }

    fn acknowledge(&self) {
        let now = (self.disk.calls(), self.history.states.len() - 1);
        self.history.acknowledged.lock().expect("lock").push(now);
    }

    async fn append(&mut self) {
        let first = self.next_index();
        let count = self.rng.random_range(1..4);
        let entries: Vec<Entry> = (first..first + count)
            .map(|index| entry(self.term, index, [20, 200, 700, 2500][self.rng.random_range(0..4)]))
            .collect();
        let calls = self.disk.calls();
        for entry in &entries {
            self.history.step(calls, |state| state.entries.push(entry.clone()));
        }
        let durable = submit(&self.log, entries).await;
        self.watch(self.history.states.len() - 1, durable);
        self.steps.appends += 1;
    }

    async fn vote(&mut self) -> io::Result<()> {
        self.term += 1;
        let vote = Vote::new(self.term, self.rng.random_range(1..4));
        self.history.step(self.disk.calls(), |state| state.vote = Some(vote));
        self.log.save_vote(&vote).await?;
        self.acknowledge();
        self.steps.votes += 1;
        Ok(())
    }

    async fn truncate(&mut self) -> io::Result<()> {
        let kept = self.history.committed().max(self.history.now().purged).map_or(0, |kept| kept.index + 1);
        let from = self.rng.random_range(kept.max(self.next_index().saturating_sub(4))..=self.next_index());
        let calls = self.disk.calls();
        let before = self.history.now().entries.len();
        self.history.step(calls, |state| state.entries.retain(|entry| entry.log_id.index < from));
        self.steps.truncations += usize::from(self.history.now().entries.len() < before);
        let after = from.checked_sub(1).map(|last| types::log_id(1, last));
        self.log.truncate_after(after).await?;
        self.acknowledge();
        Ok(())
    }

    async fn commit(&mut self) -> io::Result<()> {
        let last = self.history.now().entries.last().map(|entry| entry.log_id);
        if last > self.history.committed() {
            self.history.committed.push(last);
            self.log.save_committed(last).await?;
            self.steps.commits += 1;
        }
        Ok(())
    }

    /// Purges the committed entries. Occasionally purges past the end of the log, as happens after installing a
    /// snapshot.
    async fn purge(&mut self) -> io::Result<()> {
        let upto = match self.history.committed() {
            _ if self.rng.random_bool(0.1) => Some(types::log_id(self.term, self.next_index() + 3)),
            Some(committed) => Some(types::log_id(committed.leader_id.term, committed.index)),
            None => None,
        };
        let Some(upto) = upto.filter(|upto| Some(upto.index) > self.history.now().purged.map(|id| id.index)) else {
            return Ok(());
        };
        self.history.step(self.disk.calls(), |state| {
            state.purged = Some(upto);
            state.entries.retain(|entry| entry.log_id.index > upto.index);
        });
        self.log.purge(upto).await?;
        self.steps.purges += 1;
        Ok(())
    }

    async fn reopen(&mut self) -> io::Result<()> {
        self.close().await?;
        self.log = self.open_again().await?;
        let found = contents(&self.log).await;
        assert_eq!(found, *self.history.now(), "a cleanly closed log should contain every write");
        assert_eq!(self.log.read_committed().await?, self.history.committed());
        self.steps.reopenings += 1;
        Ok(())
    }

    /// Simulates killing the process, then reopens the log. Unsynced writes survive in the page cache.
    async fn kill(&mut self) -> io::Result<()> {
        self.tasks.abort();
        // Yield so that the runtime can drop the aborted tasks.
        tokio::task::yield_now().await;
        let calls = self.disk.calls();
        self.log = self.open_again().await?;
        let (found, committed) = (contents(&self.log).await, self.log.read_committed().await?);
        self.history.check(calls, &found, committed);
        self.history.step(calls, |state| *state = found);
        self.history.committed.push(committed);
        self.acknowledge();
        self.steps.kills += 1;
        Ok(())
    }

    async fn open_again(&mut self) -> io::Result<Log> {
        self.tasks = Tasks::new(self.rng.random(), DiskTasks::Inline);
        let opened = Log::open(&self.tasks, Arc::new(self.disk.clone()), DIR.into(), options()).await;
        opened.map_err(io::Error::other)
    }

    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.log.close().await?;
        self.acknowledge();
        self.history.committed_durable.push((self.disk.calls(), self.history.committed()));
        Ok(())
    }

    /// Performs one random log operation.
    ///
    /// # Errors
    ///
    /// Returns any error reported by the log.
    pub(super) async fn step(&mut self) -> io::Result<()> {
        match self.rng.random_range(0..44) {
            0..=18 => self.append().await,
            19..=26 => self.commit().await?,
            27..=30 => self.vote().await?,
            31..=34 => self.truncate().await?,
            35..=38 => self.purge().await?,
            39..=41 => self.reopen().await?,
            _ => self.kill().await?,
        }
        for _ in 0..[0, 0, 0, 1, 3, 8][self.rng.random_range(0..6)] {
            tokio::task::yield_now().await;
        }
        let last = self
            .disk
            .paths()
            .iter()
            .filter_map(|path| segment::Segment::sequence_of(path.file_name()?.to_str()?))
            .max();
        // Subtract 2, because neither the first segment nor the preallocated spare counts as a rotation.
        self.steps.rotations = last.map_or(0, |last| last as usize - 2);
        Ok(())
    }

    /// Returns the fatal error that stopped the log, if any.
    pub(super) fn failure(&self) -> Option<LogFailure> {
        self.log.status().borrow().failure.clone()
    }

    /// Aborts all tasks to simulate a crash.
    pub(super) async fn stop(&self) {
        self.tasks.abort();
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
    }
}
