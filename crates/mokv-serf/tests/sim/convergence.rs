//! Tests that joins, updates, crashes and leaves reach every node despite packet loss.

use std::time::Duration;

use super::network::Quality;
use super::pool::{Pool, What};
use super::seeds;

const SECOND: Duration = Duration::from_secs(1);

/// Test cases as (cluster size, packet loss rate, number of seeds).
const POOLS: [(usize, f64, u64); 8] =
    [(2, 0.0, 5), (3, 0.0, 10), (3, 0.3, 20), (5, 0.1, 20), (10, 0.3, 10), (30, 0.1, 3), (100, 0.0, 1), (100, 0.3, 1)];

fn each_pool(run: impl Fn(Pool, usize, f64)) {
    for (count, loss, runs) in POOLS {
        seeds::each(runs, |seed| run(Pool::of(count, seed, Quality::lossy(loss)), count, loss));
    }
}

#[test]
fn same_seed_produces_same_run() {
    let run = |seed| {
        let mut pool = Pool::of(5, seed, Quality::lossy(0.1));
        pool.kill(2);
        pool.run_for(30 * SECOND);
        pool.digest()
    };
    seeds::each(3, |seed| {
        assert_eq!(run(seed), run(seed));
        assert_ne!(run(seed), run(seed + 1));
    });
}

#[test]
fn update_reaches_every_node() {
    each_pool(|mut pool, count, _| {
        let begin = pool.now;
        pool.set_meta(count - 1, "news");
        // Allow enough time for a full state sync to reach any node that gossip missed.
        pool.expect(120 * SECOND, "all nodes see the update", |pool| {
            pool.learned_by_all(What::Updated, count - 1, begin).is_some()
        });
    });
}

#[test]
fn live_nodes_are_not_declared_dead() {
    each_pool(|mut pool, _, loss| {
        let begin = pool.now;
        pool.run_for(120 * SECOND);
        // Packet loss causes suspicions, but nodes normally refute them in time. Tolerate false failures above 20%
        // loss, where a small cluster can lose every copy of a refutation.
        assert!(pool.deaths(begin) == 0 || loss > 0.2, "{} deaths", pool.deaths(begin));
        pool.expect(60 * SECOND, "the cluster converges", Pool::converged);
        if loss == 0.0 {
            let suspicions = pool.running().map(|host| pool.gossip(host).counters().suspicions);
            assert_eq!(suspicions.sum::<u64>(), 0);
            assert!(pool.running().all(|host| pool.gossip(host).health_score() == 0));
        }
    });
}

#[test]
fn every_node_detects_crash() {
    each_pool(|mut pool, count, _| {
        let begin = pool.now;
        pool.kill(0);
        let limit = 120 * SECOND;
        pool.expect(limit, "all nodes detect the crash", |pool| pool.learned_by_all(What::Died, 0, begin).is_some());
        assert!(
            pool.seen.iter().all(|seen| seen.at < begin || seen.about == 0),
            "only the crashed node should change state"
        );
        pool.expect(limit, "the remaining nodes converge", Pool::converged);

        // Restart the crashed node with empty state.
        let begin = pool.now;
        pool.start(0);
        pool.expect(limit, "the node rejoins", |pool| pool.learned_by_all(What::Joined, 0, begin).is_some());
        pool.expect(limit, "the cluster converges", Pool::converged);
        assert_eq!(pool.running().count(), count);
    });
}

#[test]
fn leaving_node_is_not_declared_dead() {
    each_pool(|mut pool, _, loss| {
        // Skip high loss rates, because the leave message is only sent a few times and every copy could be lost.
        if loss > 0.2 {
            return;
        }
        let begin = pool.now;
        pool.leave(1);
        pool.expect(10 * SECOND, "the leave completes", |pool| pool.has_left(1));
        pool.kill(1);
        pool.expect(120 * SECOND, "all nodes see the leave", |pool| {
            pool.learned_by_all(What::Left, 1, begin).is_some()
        });
        // Peers eventually remove the node that left, at the end of a probe round.
        pool.expect(240 * SECOND, "the member is removed", |pool| {
            pool.running().all(|host| pool.view(host, 1).is_none())
        });
        assert_eq!(pool.deaths(begin), 0);
    });
}
