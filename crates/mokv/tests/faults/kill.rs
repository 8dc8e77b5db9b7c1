//! Repeatedly kills nodes with SIGKILL under write load and restarts them on the same data directories.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::faults::cluster::{Cluster, LEASES, SMALL_AND_QUICK};
use crate::faults::load::{Load, Reach};
use crate::faults::tools::{number, say};

/// Number of acknowledged writes to wait for before each kill, so that the kill happens under load.
const WRITES: u64 = 200;

/// Kills all nodes at once, so that the cluster has to recover entirely from disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kill_9_of_all_nodes() {
    const ROUNDS: usize = 6;
    let mut cluster = Cluster::start(&SMALL_AND_QUICK).await;
    let load = Load::start(&cluster, Reach::All);
    for _ in 0..ROUNDS {
        load.progress(WRITES).await;
        cluster.kill_all();
        cluster.start_all();
        cluster.serving().await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("all nodes killed {ROUNDS} times: {counts:?}"));
}

/// A killed leader may lose unsynced entries that it has already replicated. If it resumed its old term after
/// restarting, it could write different entries with the same term and index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_does_not_resume_old_term() {
    const ROUNDS: usize = 6;
    // Use the default election timeout, so that the leader can restart before an election begins.
    let mut cluster = Cluster::start(&[]).await;
    let load = Load::start(&cluster, Reach::All);
    for _ in 0..ROUNDS {
        load.progress(WRITES).await;
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start(false);
        cluster.serving().await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("leader killed and back at once {ROUNDS} times: {counts:?}"));
}

/// Randomly kills the leader, a follower or all nodes. A killed node restarts either immediately or after it has fallen
/// behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_neither_lose_nor_duplicate_writes() {
    kill_at_random(&SMALL_AND_QUICK, number("MOKV_FAULTS_KILLS", 50), Reach::All).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_kills_cause_no_stale_lease_reads() {
    kill_at_random(&[&SMALL_AND_QUICK[..], &LEASES].concat(), number("MOKV_FAULTS_KILLS", 10), Reach::One).await;
}

async fn kill_at_random(settings: &[(&str, &str)], kills: usize, reach: Reach) {
    let seed = number("MOKV_FAULTS_SEED", 1);
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(settings).await;
    let load = Load::start(&cluster, reach);
    let mut killed = 0;
    while killed < kills {
        load.progress(random.random_range(1..WRITES)).await;
        if random.random_ratio(1, 6) {
            cluster.kill_all();
            killed += cluster.nodes.len();
            cluster.start_all();
        } else {
            let leader = cluster.leader().await;
            let victim = if random.random_bool(0.5) { leader } else { random.random_range(0..3) };
            cluster.nodes[victim].kill();
            killed += 1;
            if random.random_bool(0.5) {
                load.progress(WRITES).await;
            }
            cluster.nodes[victim].start(victim == 0);
        }
        cluster.serving().await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("{killed} kills with seed {seed}: {counts:?}"));
}
