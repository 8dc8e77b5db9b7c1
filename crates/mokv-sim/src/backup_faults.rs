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

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mokv_backup::load::{Restored, load};
use mokv_backup::names::LogName;
use mokv_backup::{Backup, BackupError, Moment, find_cluster};
use mokv_base::environment::disk::{Disk, write_atomically};
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_proto::inspect::{BackupHealth, GetBackupResponse};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep, timeout};

use crate::backup::{ALL_SECRETS, BackupDisk, Harm, INTERVAL, SECRETS, place};
use crate::cluster::Cluster;
use crate::disk::Refusal;
use crate::seed;
use crate::task::harness;

/// Time within which the backup must be whole again once faults have stopped. It allows for the leader's check every
/// minute and its backoff after failures.
const HEALTHY_WITHIN: Duration = Duration::from_secs(120);

/// Timeout for a call to the leader, which may be paused or cut off.
const CALL_MAX: Duration = Duration::from_secs(3);

impl Cluster {
    /// Deletes the log object that has `newer` objects after it, and checks that the backup mends. Returns `None` if there
    /// is no such object.
    pub async fn lose_backup_object(&self, newer: usize) -> Option<()> {
        let backup = self.backup()?;
        backup.lose_log_object(newer).await?;
        backup.check(self).await;
        Some(())
    }

    /// Rotates the backup's encryption key, and checks that a restore soon works without the old keys.
    pub async fn rotate_backup_key(&self) {
        if let Some(backup) = self.backup() {
            backup.rotate_key().await;
        }
    }

    /// Unmounts the backup's share for `span`, and checks that the backup does not count as healthy by then.
    pub async fn unmount_backup(&self, span: Duration) {
        if let Some(backup) = self.backup() {
            backup.unmount(self, Some(span)).await;
        }
    }
}

impl BackupDisk {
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
    async fn rotate_key(&self) {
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
    async fn unmount(&self, cluster: &Cluster, span: Option<Duration>) {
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
