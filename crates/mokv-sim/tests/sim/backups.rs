//! Tests the continuous backup: restoring a cluster that lost all of its disks, and filling a gap.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_server::store::{ChunkLimit, KeyRange};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::sleep;

use crate::scenario::{all_ready, client_at, each_seed, ensure, from_nothing, generator, set, three};

const KEYS: usize = 60;

/// Time to wait for the last write to reach the backup.
const STORED_WITHIN: Duration = Duration::from_secs(5);

/// Returns the values of all `kept-` keys in the store on `host`.
fn kept(world: &World, host: usize) -> Vec<String> {
    let Some(running) = world.cluster.running(host) else { return Vec::new() };
    let limit = ChunkLimit { entries_max: usize::MAX, bytes_max: usize::MAX };
    let view = running.node.store().view(0).expect("the present");
    let pairs = view.scan(&KeyRange::prefix("kept-"), limit).pairs;
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.record.value).into_owned()).collect()
}

#[test]
fn s70_restore_from_backup_survives_leader_crashes() {
    for seed in 0..20 {
        let backup = Arc::new(Mutex::new(None));
        let lost = |seed| Plan { backup: true, ..Plan::quiet(seed, 1) };
        each_seed(seed..seed + 1, lost, |world| {
            let backup = backup.clone();
            async move {
                let mut client = client_at(&world, 0, 900);
                for number in 0..KEYS {
                    set(&mut client, &format!("kept-{number:02}")).await?;
                }
                sleep(STORED_WITHIN).await;
                *backup.lock().expect("alive") =
                    Some((world.cluster.backup_disk().expect("a backup"), kept(&world, 0)));
                Ok(())
            }
        });
        let (disk, values) = backup.lock().expect("alive").take().expect("the first cluster has ended");
        assert_eq!(values.len(), KEYS);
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
    use mokv_server::environment::mutants::{Mutant, activate};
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
    use mokv_server::environment::mutants::{Mutant, activate};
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
