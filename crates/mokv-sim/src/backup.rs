//! A hostile target for the continuous backup. Objects vanish, are cut or corrupted. The target is emptied, full,
//! read-only, hung or unmounted. The key changes, and each start of a node may set its wall clock wrong.
//!
//! The rules:
//!
//! - A revision that the backup calls safe after a completed check restores exactly, unless it was damaged since. Only
//!   a test restore counts as a check for corruption.
//! - A restore of the latest state, which is what `restore-from` serves, has every stored entry or fails.
//! - After the faults stop, the backup becomes healthy and restores with the keys that the nodes have.
//! - Soon after a new key is added, a backup without faults restores with that key alone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::inspect::{BackupHealth, GetBackupResponse};
use mokv_server::backup::load::{Restored, load};
use mokv_server::backup::names::LogName;
use mokv_server::backup::place::{Place, PlaceOptions};
use mokv_server::backup::{Backup, BackupError, BackupOptions, Moment, find_cluster};
use mokv_server::environment::disk::sim::SimDisk;
use mokv_server::environment::disk::{Disk, write_atomically};
use mokv_server::environment::runtime::{DiskTasks, Tasks};
use mokv_server::node::Node;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::disk::{Behaviour, Control, Refusal};
use crate::net::harness;
use crate::seed;
use crate::share::{MOUNT_POINT, Share};
use crate::trace::Trace;

/// Identifies the backup disk in the trace. Chosen to be higher than any node's disk number.
const DISK_NUMBER: usize = 99;

const INTERVAL: Duration = Duration::from_millis(300);

/// Backup retention period. It is longer than any run, so no backup expires.
const KEEP: Duration = Duration::from_secs(30 * 86_400);

/// Time within which the backup must be whole again once faults have stopped. It allows for the leader's check every
/// minute and its backoff after failures.
const HEALTHY_WITHIN: Duration = Duration::from_secs(120);

/// Timeout for a call to the leader, which may be paused or cut off.
const CALL_MAX: Duration = Duration::from_secs(3);

/// The nodes' secrets directory, and a second directory that also keeps all earlier encryption keys.
const SECRETS: &str = "/secrets";
const ALL_SECRETS: &str = "/all-secrets";

/// The simulated disk on which all nodes store their backup. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BackupDisk {
    disk: SimDisk,
    control: Control,
    trace: Trace,
    is_away: Arc<AtomicBool>,
    /// The backup task of each host's latest node.
    backups: Arc<Mutex<BTreeMap<usize, (Tasks, Backup)>>>,
    /// Locked while faults are being injected.
    harm: Arc<tokio::sync::Mutex<Harm>>,
}

/// What has been done to the backup.
#[derive(Default)]
struct Harm {
    /// Whether a restore may need a corrupted object that the last successful test restore did not read.
    is_corrupt: bool,
    /// All encryption keys used so far, newest first.
    keys: Vec<String>,
}

/// Returns the target that the nodes use on `disk`.
pub(crate) fn target(tasks: &Tasks, disk: Arc<dyn Disk>) -> Place {
    place(tasks, disk, SECRETS)
}

fn place(tasks: &Tasks, disk: Arc<dyn Disk>, secrets: &str) -> Place {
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

    fn backups(&self) -> MutexGuard<'_, BTreeMap<usize, (Tasks, Backup)>> {
        self.backups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the paths of the finished objects in the folder `kind`, oldest first.
    fn objects(&self, kind: &str) -> Vec<PathBuf> {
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

    /// Runs `call` on the current leader. Returns `None` if there is none or it does not answer in time.
    async fn on_leader<T, F>(&self, cluster: &Cluster, call: impl FnOnce(Backup) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (tasks, backup) = self.backups().get(&cluster.leader()?)?.clone();
        timeout(CALL_MAX, tasks.spawn(call(backup))).await.ok()?.ok()
    }

    /// Injects faults for the duration `span`, and checks the rules after each one.
    pub(crate) fn disturb(&self, cluster: &Cluster, span: Duration) {
        let (backup, cluster) = (self.clone(), cluster.clone());
        let mut rng = seed::generator(cluster.plan().seed, "backup trouble");
        harness(async move {
            let (mut harm, began) = (backup.harm.lock().await, Instant::now());
            while began.elapsed() < span {
                sleep(Duration::from_millis(rng.random_range(50..1500))).await;
                backup.hurt(&cluster, &mut rng, &mut harm).await;
                backup.check_latest(&cluster).await;
                if rng.random_bool(0.5) {
                    backup.check_test_restore(&cluster, &mut harm).await;
                }
                backup.check_status(&cluster, &harm).await;
            }
        });
    }

    /// Injects one fault. A temporary fault, such as a full disk, ends before this function returns.
    async fn hurt(&self, cluster: &Cluster, rng: &mut SmallRng, harm: &mut Harm) {
        let objects = self.objects(if rng.random_bool(0.7) { "log" } else { "base" });
        // Prefer the newest objects, because only they are part of the current chain.
        let object = objects.iter().nth_back(rng.random_range(0..4_usize).min(objects.len().saturating_sub(1)));
        let pause = sleep(Duration::from_millis(rng.random_range(50..1500)));
        let fault = match (rng.random_range(0..11), object) {
            (0 | 1, Some(object)) => {
                drop(self.disk.remove(object).await);
                "an object vanishes"
            }
            (kind @ (2 | 3), Some(object)) => {
                self.disk.edit(object, |bytes| match (kind, bytes.len() / 2) {
                    (2, middle) if !bytes.is_empty() => bytes[middle] = bytes[middle].wrapping_add(1),
                    (_, middle) => bytes.truncate(middle),
                });
                harm.is_corrupt = true;
                "an object is corrupted or cut"
            }
            (4, _) => {
                for object in ["log", "base", "proof", "notes"].iter().flat_map(|kind| self.objects(kind)) {
                    drop(self.disk.remove(&object).await);
                }
                "emptied"
            }
            (5, _) => {
                self.change_key(rng.random_bool(0.5), harm).await;
                "the key changes"
            }
            (6, _) => {
                self.unmount(cluster, None).await;
                "unmounted"
            }
            (7, _) => {
                self.disk.set_capacity(Some(self.disk.used()));
                pause.await;
                self.disk.set_capacity(None);
                "full"
            }
            (kind, _) => {
                self.control.set(|behaviour| match kind {
                    8 => behaviour.refusal = Some(Refusal::ReadOnly),
                    9 => behaviour.is_hung = true,
                    _ => behaviour.fail_sync = true,
                });
                pause.await;
                self.control.restore();
                "read-only, hung or failing"
            }
        };
        self.trace.note(format_args!("backup target: {fault}"));
        self.trace.count("fault.backup target");
    }

    /// Adds an encryption key and gives the leader time to upload a new snapshot. Then checks that the backup can be
    /// restored with only the new key.
    pub(crate) async fn rotate_key(&self) {
        let mut harm = self.harm.lock().await;
        self.change_key(true, &mut harm).await;
        sleep(HEALTHY_WITHIN).await;
        self.write_keys(SECRETS, &harm.keys[..1]).await;
        if let Err(error) = self.restore(SECRETS, Moment::Newest).await {
            self.trace.violate(format_args!("the backup still needs the old key: {error}"));
        }
    }

    async fn change_key(&self, keeps_old: bool, harm: &mut Harm) {
        // The last of these 43 base64 digits must end in two zero bits.
        harm.keys.insert(0, format!("{:042}A=", harm.keys.len()));
        let kept = if keeps_old { harm.keys.len() } else { 1 };
        self.write_keys(ALL_SECRETS, &harm.keys).await;
        self.write_keys(SECRETS, &harm.keys[..kept]).await;
    }

    async fn write_keys(&self, dir: &str, keys: &[String]) {
        let path = Path::new(dir).join("backup.key");
        write_atomically(&self.disk, &path, keys.join("\n").as_bytes()).await.expect("the disk has no faults now");
    }

    /// Unmounts the share, waits for `span`, and verifies that the leader's next check does not find the backup healthy.
    pub(crate) async fn unmount(&self, cluster: &Cluster, span: Option<Duration>) {
        let leader = cluster.leader().and_then(|host| cluster.running(host));
        if leader.is_none_or(|leader| leader.node.store().access().rules().backup().is_none()) {
            return;
        }
        self.is_away.store(true, Ordering::Relaxed);
        if let Some(span) = span {
            sleep(span).await;
        }
        if self.checked_state(cluster).await.is_some() {
            self.trace.violate(format_args!("the backup is healthy on the local disk below the mount point"));
        }
        self.is_away.store(false, Ordering::Relaxed);
    }

    /// Returns the leader's verdict if it is healthy and rests on a check that began after this call.
    async fn checked_state(&self, cluster: &Cluster) -> Option<GetBackupResponse> {
        let check = async |backup: Backup| {
            let mut state = GetBackupResponse::default();
            // The first check may have begun earlier.
            for _ in 0..2 {
                sleep(INTERVAL).await;
                let began = Instant::now();
                state = backup.state().await;
                state.checked_ago_ms.filter(|ago_ms| u128::from(*ago_ms) <= began.elapsed().as_millis())?;
            }
            Some(state)
        };
        self.on_leader(cluster, check).await?.filter(|state| state.health() == BackupHealth::Healthy)
    }

    /// Restores `moment` from a copy of the share, with the keys in the directory `secrets`.
    async fn restore(&self, secrets: &str, moment: Moment) -> Result<Restored, BackupError> {
        let target = place(&Tasks::new(0, DiskTasks::Inline), Arc::new(self.copy()), secrets);
        let target = target.allow_unencrypted(secrets == ALL_SECRETS);
        load(&target, &find_cluster(&target, None).await?, moment).await
    }

    async fn check_latest(&self, cluster: &Cluster) {
        let newest = self.objects("log").last().and_then(|path| LogName::parse(path.file_name()?.to_str()?));
        let Ok(Restored { store, .. }) = self.restore(ALL_SECRETS, Moment::Newest).await else { return };
        cluster.observer().compare_store("the backup", &store);
        let index = store.stats().applied.map_or(0, |applied| applied.index);
        if let Some(newest) = newest.filter(|newest| newest.last > index) {
            self.trace.violate(format_args!("a restore ended at entry {index} without an error, but {newest} exists"));
        }
    }

    async fn check_test_restore(&self, cluster: &Cluster, harm: &mut Harm) {
        let Some(Ok((_, revision))) = self.on_leader(cluster, async |backup| backup.drill().await).await else {
            return;
        };
        harm.is_corrupt = false;
        self.check_safe(cluster, revision).await;
    }

    async fn check_status(&self, cluster: &Cluster, harm: &Harm) {
        let Some(state) = self.checked_state(cluster).await else { return };
        let safe = state.spans.last().map_or(0, |span| span.revision);
        if state.lag_ms.is_none() && safe < state.revision {
            self.trace
                .violate(format_args!("the backup claims to have revision {}, but ends at {safe}", state.revision));
        }
        if !harm.is_corrupt {
            self.check_safe(cluster, safe).await;
        }
    }

    async fn check_safe(&self, cluster: &Cluster, revision: u64) {
        match self.restore(ALL_SECRETS, Moment::Revision(revision)).await {
            Ok(restored) if cluster.observer().had_content(revision, &restored.store) != Some(false) => {
                self.trace.count("check.safe moment restored");
            }
            Ok(restored) => self.trace.violate(format_args!(
                "restoring revision {revision} from the backup produced the wrong state: {:?}",
                restored.store.stats()
            )),
            Err(error) => self.trace.violate(format_args!("revision {revision} was called safe, but: {error}")),
        }
    }

    /// Checks that the backup is healthy and has every write within [`HEALTHY_WITHIN`].
    pub(crate) async fn check(&self, cluster: &Cluster) {
        let (mut harm, revision, began) = (self.harm.lock().await, cluster.observer().revision(), Instant::now());
        let mut problem = String::new();
        while began.elapsed() < HEALTHY_WITHIN {
            // Run the daily test restore now, because only it detects corruption. The leader must repair all other
            // faults by itself.
            if harm.is_corrupt {
                self.check_test_restore(cluster, &mut harm).await;
            }
            let state = self.on_leader(cluster, async |backup| backup.known_state()).await.unwrap_or_default();
            problem = match self.restore(SECRETS, Moment::Newest).await {
                _ if state.health() != BackupHealth::Healthy => state.problem,
                Ok(restored) if restored.store.revision() >= revision => {
                    cluster.observer().compare_store("the backup", &restored.store);
                    return self.trace.count("check.backup restored");
                }
                Ok(_) => format!("it lacks revision {revision}"),
                Err(error) => error.to_string(),
            };
            sleep(Duration::from_secs(2)).await;
        }
        self.trace.violate(format_args!("the backup is not whole after {HEALTHY_WITHIN:?}: {problem}"));
    }
}
