//! The simulated share on which the nodes store their continuous backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_backup::place::{Place, PlaceOptions};
use mokv_backup::{Backup, BackupOptions};
use mokv_base::environment::disk::Disk;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::Tasks;
use mokv_node::Node;

use crate::disk::{Behaviour, Control};
use crate::seed;
use crate::share::{MOUNT_POINT, Share};
use crate::task::harness;
use crate::trace::Trace;

/// Identifies the backup disk in the trace. Chosen to be higher than any node's disk number.
const DISK_NUMBER: usize = 99;

pub(crate) const INTERVAL: Duration = Duration::from_millis(300);

/// Backup retention period. It is longer than any run, so no backup expires.
const KEEP: Duration = Duration::from_secs(30 * 86_400);

/// The nodes' secrets directory, and a second directory that also keeps all earlier encryption keys.
pub(crate) const SECRETS: &str = "/secrets";
pub(crate) const ALL_SECRETS: &str = "/all-secrets";

/// The simulated disk on which all nodes store their backup. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BackupDisk {
    pub(crate) disk: SimDisk,
    pub(crate) control: Control,
    pub(crate) trace: Trace,
    pub(crate) is_away: Arc<AtomicBool>,
    /// The backup task of each host's latest node.
    backups: Arc<Mutex<BTreeMap<usize, (Tasks, Backup)>>>,
    /// Locked while faults are being injected.
    pub(crate) harm: Arc<tokio::sync::Mutex<Harm>>,
}

/// What has been done to the backup.
#[derive(Default)]
pub(crate) struct Harm {
    /// Whether a restore may need a corrupted object that the last successful test restore did not read.
    pub(crate) is_corrupt: bool,
    /// All encryption keys used so far, newest first.
    pub(crate) keys: Vec<String>,
}

/// Returns the target that the nodes use on `disk`.
pub(crate) fn target(tasks: &Tasks, disk: Arc<dyn Disk>) -> Place {
    place(tasks, disk, SECRETS)
}

pub(crate) fn place(tasks: &Tasks, disk: Arc<dyn Disk>, secrets: &str) -> Place {
    let options = PlaceOptions { to: MOUNT_POINT.into(), secrets: Some(secrets.into()), ..PlaceOptions::default() };
    Place::new(tasks.clone(), disk, options)
}

/// Returns how far the wall clock of one start of a node is ahead of the simulation's.
pub(crate) fn clock_offset(seed: u64, host: usize, start: u64) -> Duration {
    const RIGHT_HOURS: u64 = 1000;
    let choice = seed::derived(seed, &format!("clock of node {host} start {start}")) % 10;
    let hours = [RIGHT_HOURS + 2, RIGHT_HOURS - 2, RIGHT_HOURS + 40].get(choice as usize).copied();
    Duration::from_secs(3600 * hours.unwrap_or(RIGHT_HOURS))
}

impl BackupDisk {
    pub(crate) fn new(seed: u64, trace: Trace) -> Self {
        let rng = seed::generator(seed, "backup disk");
        let usual = Behaviour { sync_max: Duration::from_millis(20), ..Behaviour::default() };
        let control = Control::new(DISK_NUMBER, trace.clone(), rng, usual);
        let disk = SimDisk::default();
        let secrets = disk.clone();
        harness(async move {
            for dir in [SECRETS, ALL_SECRETS] {
                secrets.create_dir(Path::new(dir)).await.expect("the disk has no faults yet");
            }
        });
        Self { disk, control, trace, is_away: Arc::default(), backups: Arc::default(), harm: Arc::default() }
    }

    pub(crate) fn copy(&self) -> SimDisk {
        self.disk.copy()
    }

    pub(crate) fn backups(&self) -> MutexGuard<'_, BTreeMap<usize, (Tasks, Backup)>> {
        self.backups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the paths of the finished objects in the folder `kind`, oldest first.
    pub(crate) fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let is_meant =
            |path: &PathBuf| path.parent().is_some_and(|dir| dir.ends_with(kind)) && path.extension().is_none();
        let mut paths: Vec<PathBuf> =
            self.disk.paths().into_iter().filter(|path| path.starts_with(MOUNT_POINT) && is_meant(path)).collect();
        paths.sort();
        paths
    }

    /// Deletes one log object, chosen by the number of `newer` objects. Returns `None` if there is no such object.
    pub(crate) async fn lose_log_object(&self, newer: usize) -> Option<()> {
        self.disk.remove(self.objects("log").iter().nth_back(newer)?).await.ok()
    }

    /// Starts the continuous backup on `node`, using this disk as the target.
    pub(crate) fn start(&self, host: usize, node: &Node) {
        let share = Share { disk: self.control.attach(self.disk.clone()), is_away: self.is_away.clone() };
        let options = BackupOptions { interval: INTERVAL, keep: KEEP };
        let backup = Backup::start(node.clone(), Arc::new(target(node.tasks(), Arc::new(share))), options);
        self.backups().insert(host, (node.tasks().clone(), backup));
    }
}
