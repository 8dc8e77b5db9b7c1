//! Tests the continuous backup: restoring a cluster that lost all of its disks, and filling a gap.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::disk::{self, Disk};
use mokv_proto::cluster::SetPrefixRequest;
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use mokv_store::{ChunkLimit, KeyRange};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::scenario::{
    PATIENCE, all_ready, client_at, each_seed, ensure, from_nothing, generator, get, planted, set, three,
};

const KEYS: usize = 60;

/// Time to wait for the last write to reach the backup.
const STORED_WITHIN: Duration = Duration::from_secs(5);

/// Returns the value and the kept versions of each `kept-` key in the store on `host`.
fn kept(world: &World, host: usize) -> Vec<String> {
    let Some(running) = world.cluster.running(host) else { return Vec::new() };
    let limit = ChunkLimit { entries_max: usize::MAX, bytes_max: usize::MAX };
    let view = running.node.store().view(0).expect("the present");
    let pairs = view.scan(&KeyRange::prefix("kept-"), limit).pairs;
    let versions = |key| running.node.store().versions(key).versions;
    pairs.iter().map(|pair| format!("{:?} {:?}", pair.record.value, versions(&pair.key))).collect()
}

/// Runs a cluster that writes [`KEYS`] keys and is then `idle` for a while. Returns its backup and the values.
fn lost_cluster(seed: u64, idle: Duration) -> (SimDisk, Vec<String>) {
    let backup = Arc::new(Mutex::new(None));
    let lost = |seed| Plan { backup: true, ..Plan::quiet(seed, 1) };
    each_seed(seed..seed + 1, lost, |world| {
        let backup = backup.clone();
        async move {
            let mut client = client_at(&world, 0, 900);
            set(&mut client, "kept-00").await?;
            let rule = SetPrefixRequest { prefix: "kept-0".into(), keep_versions: Some(3), ..Default::default() };
            world.cluster.set_prefix(&rule).await.map_err(|status| status.to_string())?;
            for number in 0..KEYS {
                set(&mut client, &format!("kept-{number:02}")).await?;
                // Spread the keys over several log objects.
                sleep(Duration::from_millis(20)).await;
            }
            sleep(idle).await;
            *backup.lock().expect("alive") = Some((world.cluster.backup_disk().expect("a backup"), kept(&world, 0)));
            Ok(())
        }
    });
    let (disk, values) = backup.lock().expect("alive").take().expect("the first cluster has ended");
    assert_eq!((values.len(), values[0].matches("Version").count()), (KEYS, 2));
    (disk, values)
}

#[test]
fn a_restore_on_every_member_forms_one_cluster_despite_power_failures() {
    let (disk, values) = &lost_cluster(0, STORED_WITHIN);
    let plan = |seed| Plan { discovery: Discovery::Kubeadm, sync_max: Duration::from_millis(20), ..three(1000 + seed) };
    from_nothing(0..40, plan, |world| async move {
        let (cluster, mut rng) = (&world.cluster, generator(&world));
        world.recorder.keep_nothing();
        cluster.restore_everywhere(disk).await.map_err(|error| error.to_string())?;
        for _ in 0..8 {
            (0..3).for_each(|host| cluster.start(host));
            sleep(Duration::from_millis(rng.random_range(0..400))).await;
            cluster.cut_power(rng.random_range(0..3));
        }
        all_ready(&world).await?;
        // A later member gets the restored snapshot, whose membership has no nodes yet.
        ensure(cluster.join(cluster.add_host(), Instant::now() + PATIENCE).await, "a fourth member joins")?;
        all_ready(&world).await?;
        ensure((0..4).all(|host| kept(&world, host) == *values), "every member has the restored keys")
    });
}

/// The first leader adds the age, because each member restores at another moment.
#[test]
fn a_second_restore_on_every_member_continues_above_the_first() {
    let (disk, _) = &lost_cluster(0, STORED_WITHIN);
    let revisions = &Mutex::new(Vec::new());
    let plan = |seed| Plan { discovery: Discovery::Kubeadm, ..three(1000 + seed) };
    from_nothing(0..3, plan, |world| async move {
        world.recorder.keep_nothing();
        let now = Duration::from_secs(1_800_000_000 + 3600 * revisions.lock().expect("alive").len() as u64);
        (0..3).for_each(|host| world.cluster.set_wall_clock(host, now));
        world.cluster.restore_everywhere(disk).await.map_err(|error| error.to_string())?;
        all_ready(&world).await?;
        let mut client = client_at(&world, 0, 1);
        set(&mut client, "token").await?;
        let token = get(&mut client, "token").await?.ok_or("the token is gone")?;
        revisions.lock().expect("alive").push(token.mod_revision);
        Ok(())
    });
    let revisions = revisions.lock().expect("alive");
    assert!(revisions.windows(2).all(|pair| pair[1] > pair[0] + 3_000_000_000), "{revisions:?}");
}

#[test]
fn s70_restore_from_backup_survives_leader_crashes() {
    for seed in 0..20 {
        let (disk, values) = lost_cluster(seed, STORED_WITHIN);
        // Use a different seed, so that the new cluster gets a different cluster ID.
        from_nothing(
            seed..seed + 1,
            |seed| three(1000 + seed),
            |world| {
                let (disk, values) = (disk.clone(), values.clone());
                async move {
                    world.cluster.begin_with(disk);
                    // Disable the history checks, which assume that the cluster starts empty. All other invariants are
                    // still checked.
                    world.recorder.keep_nothing();
                    let mut rng = generator(&world);
                    let killing = async {
                        for _ in 0..4 {
                            for _ in 0..rng.random_range(20..900) {
                                sleep(Duration::from_millis(1)).await;
                                let is_half_open = |host| {
                                    world.cluster.running(host).is_some_and(|running| {
                                        !running.node.awaits_restore()
                                            && running.node.store().stats().keys < KEYS as u64
                                    })
                                };
                                ensure(
                                    !(0..world.cluster.len()).any(is_half_open),
                                    "a node serves half of the backup",
                                )?;
                            }
                            let host = world.cluster.leader().unwrap_or(0);
                            world.cluster.kill(host);
                            world.cluster.start(host);
                        }
                        Ok::<(), String>(())
                    };
                    tokio::join!(world.cluster.form(), killing).1?;
                    all_ready(&world).await?;
                    for host in 0..world.cluster.len() {
                        let found = kept(&world, host);
                        ensure(
                            found == values,
                            format_args!("node {host} serves with {} of {KEYS} keys", found.len()),
                        )?;
                    }
                    set(&mut client_at(&world, 1, 901), "new").await.map(drop)
                }
            },
        );
    }
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "serves half of the backup")]
fn planted_half_restore_served() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::HalfRestoreServed));
    s70_restore_from_backup_survives_leader_crashes();
}

#[test]
fn s71_the_leader_fills_a_gap_in_the_backup() {
    lose_a_log_object(1);
}

/// No later upload reveals this loss, because the cluster is idle.
#[test]
fn s72_the_leader_notices_that_the_newest_object_has_vanished() {
    lose_a_log_object(0);
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "the backup is not whole")]
fn planted_backup_trusts_memory() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::BackupTrustsMemory));
    s72_the_leader_notices_that_the_newest_object_has_vanished();
}

fn lose_a_log_object(newer: usize) {
    let with_backup = |seed| Plan { backup: true, ..three(seed) };
    each_seed(0..3, with_backup, |world| async move {
        let mut client = client_at(&world, 0, 900);
        for number in 0..3 {
            set(&mut client, &format!("kept-{number}")).await?;
            sleep(STORED_WITHIN).await;
        }
        world.cluster.lose_backup_object(newer).await.ok_or_else(|| "the backup has no log".into())
    });
}

/// Loses, cuts or corrupts each object in turn. The new cluster must wait until the object is back.
#[test]
fn s73_restore_from_a_damaged_backup_serves_the_right_state_or_none() {
    // After this long, the leader has noted where its log ends. Only that reveals the loss of the newest object.
    let (whole, values) = lost_cluster(0, Duration::from_secs(70));
    let is_data = |path: &PathBuf| path.parent().is_some_and(|dir| dir.ends_with("log") || dir.ends_with("base"));
    let objects: Vec<PathBuf> = whole.paths().into_iter().filter(is_data).collect();
    assert!(objects.len() > 3, "{objects:?}");
    for seed in 0..3 * objects.len() {
        let restoring = |world: World| {
            let (disk, values, path) = (whole.copy(), values.clone(), objects[seed / 3].clone());
            async move {
                let intact = disk::read(&disk, &path).await.map_err(|error| error.to_string())?;
                match seed % 3 {
                    0 => disk.remove(&path).await.map_err(|error| error.to_string())?,
                    1 => disk.edit(&path, |bytes| bytes.truncate(intact.len() / 2)),
                    _ => disk.edit(&path, |bytes| bytes[intact.len() / 2] ^= 0x55),
                }
                world.cluster.begin_with(disk.clone());
                world.recorder.keep_nothing();
                let is_right = |host| {
                    world.cluster.running(host).is_none_or(|running| running.node.awaits_restore())
                        || kept(&world, host) == values
                };
                let repairing = async {
                    sleep(STORED_WITHIN).await;
                    ensure((0..3).all(is_right), format_args!("a node serves another state without {path:?}"))?;
                    disk::write_atomically(&disk, &path, &intact).await.map_err(|error| error.to_string())
                };
                tokio::join!(world.cluster.form(), repairing).1?;
                all_ready(&world).await?;
                ensure((0..3).all(is_right), "a node serves another state after the repair")
            }
        };
        from_nothing(0..1, |_| three(1000 + seed as u64), restoring);
    }
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "serves another state")]
fn planted_restore_stops_silently() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::RestoreStopsSilently));
    s73_restore_from_a_damaged_backup_serves_the_right_state_or_none();
}

/// The share stays away for long enough that a leader could upload a whole new backup to the local disk.
#[test]
fn s74_the_backup_never_becomes_healthy_below_the_mount_point() {
    let with_backup = |seed| Plan { backup: true, ..three(seed) };
    each_seed(0..2, with_backup, |world| async move {
        set(&mut client_at(&world, 0, 900), "kept").await?;
        sleep(STORED_WITHIN).await;
        world.cluster.unmount_backup(Duration::from_secs(90)).await;
        Ok(())
    });
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "below the mount point")]
fn planted_backup_on_local_disk() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::BackupOnLocalDisk));
    s74_the_backup_never_becomes_healthy_below_the_mount_point();
}

/// Objects under the old key stay readable, so nothing but the change itself calls for a new snapshot.
#[test]
fn the_backup_soon_needs_only_its_newest_key() {
    let with_backup = |seed| Plan { backup: true, ..three(seed) };
    each_seed(0..2, with_backup, |world| async move {
        let mut client = client_at(&world, 0, 900);
        for key in ["unencrypted", "encrypted"] {
            set(&mut client, key).await?;
            sleep(STORED_WITHIN).await;
            world.cluster.rotate_backup_key().await;
        }
        Ok(())
    });
}

planted! {
    planted_backup_key_unchecked: BackupKeyUnchecked by the_backup_soon_needs_only_its_newest_key, "needs the old key";
}
