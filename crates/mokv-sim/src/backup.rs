//! Tests the continuous backup of a simulated cluster. All nodes share a slow backup disk that sometimes fails or
//! hangs. At the end of a run, revisions that the backup reported as restorable are restored and verified.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mokv_server::backup::load::load;
use mokv_server::backup::target::{Folder, Target};
use mokv_server::backup::{Backup, BackupOptions, End, Moment, find_cluster, read_catalog};
use mokv_server::environment::disk::Disk;
use mokv_server::environment::disk::sim::SimDisk;
use mokv_server::environment::runtime::{DiskTasks, Tasks};
use mokv_server::node::Node;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep, timeout};

use crate::disk::{Behaviour, Control, Refusal};
use crate::net::harness;
use crate::observer::Observer;
use crate::seed;
use crate::trace::Trace;

/// Identifies the backup disk in the trace. Chosen to be higher than any node's disk number.
const DISK_NUMBER: usize = 99;

const INTERVAL: Duration = Duration::from_millis(300);

/// Backup retention period. It is longer than any run, so no backup expires.
const KEEP: Duration = Duration::from_secs(86_400);

/// Timeout for the backup to catch up once faults have stopped. It allows for the one-minute backoff after repeated
/// failures.
const COMPLETE_MAX: Duration = Duration::from_secs(180);

/// Maximum number of earlier revisions to restore at the end of a run. Kept low because each restore loads a full
/// store.
const RESTORED_MAX: usize = 3;

/// The simulated disk on which all nodes store their backup. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BackupDisk {
    disk: SimDisk,
    control: Control,
    trace: Trace,
    /// Restore points that the backup's catalog listed during the run.
    safe: Arc<Mutex<Vec<End>>>,
}

/// Returns a backup target that stores its files under `/backup` on `disk`.
pub(crate) fn target(tasks: &Tasks, disk: Arc<dyn Disk>) -> Folder {
    Folder::new(tasks.clone(), disk, "/backup".into())
}

impl BackupDisk {
    pub(crate) fn new(seed: u64, trace: Trace) -> Self {
        let rng = seed::generator(seed, "backup disk");
        let usual = Behaviour { sync_max: Duration::from_millis(20), ..Behaviour::default() };
        let control = Control::new(DISK_NUMBER, trace.clone(), rng, usual);
        Self { disk: SimDisk::default(), control, trace, safe: Arc::default() }
    }

    fn target(&self, tasks: &Tasks) -> Folder {
        target(tasks, self.control.attach(self.disk.clone()))
    }

    pub(crate) fn copy(&self) -> SimDisk {
        self.disk.copy()
    }

    /// Deletes the log object before the newest one, as a lifecycle rule or a slip of the hand might. Returns `None` if
    /// there is no such object.
    pub(crate) async fn lose_log_object(&self) -> Option<()> {
        let target = self.target(&Tasks::new(0, DiskTasks::Inline));
        let log = format!("{}log", find_cluster(&target, None).await.ok()?);
        let names = target.list(&log, "").await.ok()?;
        target.delete(&format!("{log}/{}", names.iter().nth_back(1)?)).await.ok()
    }

    /// Starts the continuous backup on `node`, using this disk as the target.
    pub(crate) fn start(&self, node: &Node) {
        let options = BackupOptions { interval: INTERVAL, keep: KEEP };
        Backup::start(node.clone(), Arc::new(self.target(node.tasks())), options);
    }

    /// Injects faults into the backup disk for the duration `span`. Between faults, records the latest restore point
    /// for later verification.
    pub(crate) fn disturb(&self, seed: u64, span: Duration) {
        let (backup, rng) = (self.clone(), seed::generator(seed, "backup trouble"));
        harness(async move { backup.trouble(rng, span).await });
    }

    async fn trouble(self, mut rng: SmallRng, span: Duration) {
        let (tasks, began) = (Tasks::new(0, DiskTasks::Inline), Instant::now());
        while began.elapsed() < span {
            match rng.random_range(0..4) {
                0 => self.control.set(|behaviour| behaviour.refusal = Some(Refusal::ReadOnly)),
                1 => self.control.set(|behaviour| behaviour.is_hung = true),
                2 => self.control.set(|behaviour| behaviour.fail_sync = true),
                _ => {}
            }
            sleep(Duration::from_millis(rng.random_range(50..1500))).await;
            self.control.restore();
            let target = self.target(&tasks);
            if let Ok(folder) = find_cluster(&target, None).await
                && let Ok(catalog) = read_catalog(&target, &folder).await
                && let Some(span) = catalog.spans().last()
            {
                self.safe.lock().unwrap_or_else(PoisonError::into_inner).push(span.until);
            }
            sleep(Duration::from_millis(rng.random_range(50..1500))).await;
        }
    }

    /// Checks that all writes reach the backup within [`COMPLETE_MAX`], and that a sample of the recorded restore
    /// points can be restored.
    pub(crate) async fn check(&self, observer: &Observer) {
        let tasks = Tasks::new(0, DiskTasks::Inline);
        let target = self.target(&tasks);
        let revision = observer.revision();
        let complete = async {
            loop {
                if let Ok(folder) = find_cluster(&target, None).await
                    && let Ok(catalog) = read_catalog(&target, &folder).await
                    && catalog.spans().last().is_some_and(|span| span.until.revision >= revision)
                {
                    return folder;
                }
                sleep(INTERVAL).await;
            }
        };
        let Ok(folder) = timeout(COMPLETE_MAX, complete).await else {
            return self.trace.violate(format_args!("the backup lacks revision {revision} after {COMPLETE_MAX:?}"));
        };
        match load(&target, &folder, Moment::Newest).await {
            Ok(restored) => observer.compare_store("the backup", &restored.store),
            Err(error) => return self.trace.violate(format_args!("the backup can't be restored: {error}")),
        }
        self.trace.count("check.backup restored");
        let safe = std::mem::take(&mut *self.safe.lock().unwrap_or_else(PoisonError::into_inner));
        for end in safe.iter().rev().step_by(safe.len() / RESTORED_MAX + 1) {
            self.check_safe(observer, &target, &folder, end).await;
        }
    }

    async fn check_safe(&self, observer: &Observer, target: &dyn Target, folder: &str, end: &End) {
        match load(target, folder, Moment::Revision(end.revision)).await {
            Ok(restored) if observer.had_content(end.revision, &restored.store) != Some(false) => {
                self.trace.count("check.safe moment restored");
            }
            Ok(restored) => self.trace.violate(format_args!(
                "restoring revision {} from the backup produced the wrong state: {:?}",
                end.revision,
                restored.store.stats()
            )),
            Err(error) => {
                self.trace.violate(format_args!(
                    "the backup listed revision {}, but restoring it failed: {error}",
                    end.revision
                ));
            }
        }
    }
}
