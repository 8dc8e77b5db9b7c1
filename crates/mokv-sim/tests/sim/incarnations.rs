//! Tests that the cluster rejects stale or cloned data directories.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use mokv_backup::offline::Survivor;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_node::peer_service::PeerService;
use mokv_proto::internal::snapshot_chunk::Part;
use mokv_proto::internal::{AppendRequest, Epoch, LogId, SnapshotChunk, SnapshotHeader, Vote};
use mokv_raft::peer::Peer;
use mokv_sim::cluster::Excuse;
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::scenario::{
    Expected, PATIENCE, SEEDS, all_ready, each_seed, ensure, generator, leader, node_id, planted, progress, refused,
    replace, serves, term_of, three, until,
};

/// Number of times that a stale copy is started in isolation, so that its incarnation number overtakes the original's.
const LONELY_STARTS: usize = 3;

/// The ways in which the test takes and restores a copy of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backup {
    /// The copy is taken while the node is stopped.
    OfStopped,
    /// The copy is taken while the node is stopped, then started several times in isolation before it reconnects.
    StartedAlone,
    /// The copy is taken while the node is running, so its incarnation number still looks current when it is restored.
    OfRunning,
}

#[test]
fn s22_peers_reject_a_stale_data_directory() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        progress(&world, 20).await?;
        let host = generator(&world).random_range(0..3);
        let kind = [Backup::OfStopped, Backup::StartedAlone, Backup::OfRunning][(cluster.plan().seed % 3) as usize];
        let backup = match kind {
            Backup::OfRunning => cluster.disk(host).crash(|_| true),
            Backup::OfStopped | Backup::StartedAlone => {
                cluster.stop(host).await;
                cluster.disk(host).copy()
            }
        };
        // Run two more elections, so that the node has terms and votes that the backup lacks.
        all_ready(&world).await?;
        for _ in 0..2 {
            change_leader(&world).await?;
            progress(&world, 10).await?;
        }
        cluster.stop(host).await;
        if kind == Backup::StartedAlone {
            cluster.isolate(host);
        }
        let id = node_id(&world, host)?;
        start_old(&world, host, backup).await?;
        if kind == Backup::StartedAlone {
            for _ in 1..LONELY_STARTS {
                cluster.kill(host);
                cluster.start(host);
                until(&world, "the backup runs", || cluster.running(host).is_some()).await?;
            }
            cluster.net().heal();
        }
        until(&world, format_args!("a backup ({kind:?}) is refused"), || cluster.ended(host).is_some()).await?;
        let why = cluster.ended(host).ok_or("the node should have exited")?;
        // A copy of a running node can be rejected with either error, depending on whether the node was restarted after
        // the copy was taken.
        let is_expected = why.contains("old copy") || kind == Backup::OfRunning && why.contains("went back in time");
        ensure(
            is_expected && why.contains("move the data directory away"),
            format_args!("unexpected error message: {why}"),
        )?;
        ensure(node_id(&world, host)? == id, "the restored node should keep its ID")?;

        // The rejection is persisted, so the node must refuse to start again without contacting its peers.
        let why = refused(&world, host, cluster.disk(host)).await?;
        ensure(why.contains("was marked unusable"), format_args!("unexpected error message: {why}"))?;
        serves(&world, (host + 1) % 3).await?;
        replace(&world, host).await?;
        load.stop().await;
        Ok(())
    });
}

/// A node restored from a backup has lost its latest vote. It must not form a quorum with the old leader after it has
/// helped elect a new one.
#[test]
fn s22_an_old_backup_joins_no_second_majority() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        progress(&world, 20).await?;
        let old = leader(&world).await?;
        let others = [(old + 1) % 3, (old + 2) % 3];
        let backups = others.map(|host| cluster.disk(host).crash(|_| true));
        // Isolate the leader, so that the two followers elect a new one.
        cluster.isolate(old);
        until(&world, "a new leader", || cluster.leader().is_some_and(|leader| leader != old)).await?;
        progress(&world, 10).await?;
        let elected = leader(&world).await?;
        let voter = usize::from(others[0] == elected);
        let (victim, backup) = (others[voter], backups[voter].clone());
        cluster.kill(victim);
        cluster.net().heal();
        cluster.net().cut(old, elected);
        cluster.net().cut(elected, old);
        start_old(&world, victim, backup).await?;
        // The restored node may either be rejected or follow the new leader. The observer reports any safety violation.
        cluster.wait(Instant::now() + PATIENCE / 10, || cluster.ended(victim).is_some()).await;
        cluster.net().heal();
        cluster.kill(victim);
        replace(&world, victim).await?;
        load.stop().await;
        Ok(())
    });
}

/// Checks that a targeted scenario detects the `FirstVoteUnasked` mutant, which random seeds rarely trigger.
#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "again: MOKV_SIM_SEED")]
fn planted_first_vote_unasked() {
    use mokv_base::environment::mutants::{Mutant, activate};
    activate(Some(Mutant::FirstVoteUnasked));
    s22_an_old_backup_joins_no_second_majority();
}

/// A node whose disk went back in time may have voted in the next term already.
#[test]
fn a_restarted_leader_starts_no_election_during_its_startup_check() {
    each_seed(SEEDS, three, |world| async move {
        let (cluster, host) = (&world.cluster, leader(&world).await?);
        let term = || term_of(&world, host);
        let before = term();
        cluster.kill(host);
        cluster.isolate(host);
        cluster.start(host);
        until(&world, "the node runs", || term().is_some()).await?;
        sleep(cluster.plan().heartbeat).await;
        let after = term();
        cluster.net().heal();
        ensure(after == before, format_args!("the node raised its term from {before:?} to {after:?}"))
    });
}

planted! {
    planted_leader_restored: LeaderRestored by a_restarted_leader_starts_no_election_during_its_startup_check, "raised its term";
}

/// Checks that a follower exits and keeps its data if a leader's log has the entry `other` in place of an applied one.
///
/// Only an undetected rollback elects such a leader, and the observer would report that. `send` therefore sends the
/// leader's request itself, and fails if the follower accepts it.
async fn exits_after(world: &World, send: impl AsyncFnOnce(PeerService, Vote, LogId) -> Expected) -> Expected {
    let (cluster, leading) = (&world.cluster, leader(world).await?);
    let follower = (leading + 1) % 3;
    all_ready(world).await?;
    let node = cluster.running(follower).ok_or("the follower is down")?.node.clone();
    until(world, "the follower records epochs", || node.store().has_base_level()).await?;
    serves(world, follower).await?;
    let applied = node.store().stats().applied.ok_or("the follower has applied nothing")?;
    let (term, dir) = (node.raft().term() + 1, node.data_dir().path().to_owned());
    let vote = Vote { term, node_id: node_id(world, leading)?, committed: true };
    cluster.excuse(follower, Excuse::Damage);
    send(PeerService::new(node), vote, LogId { term, index: applied.index }).await?;
    until(world, "the follower exits", || cluster.ended(follower).is_some()).await?;
    let why = cluster.ended(follower).unwrap_or_default();
    ensure(why.contains("has lost committed writes"), format_args!("unexpected error message: {why}"))?;
    // The directory may hold the only copy of those writes. A restart would let the leader overwrite them.
    let why = refused(world, follower, cluster.disk(follower)).await?;
    ensure(why.contains("was marked unusable"), format_args!("unexpected error message: {why}"))?;
    let disk = Arc::new(cluster.disk(follower).copy());
    let survivor = Survivor::open(&Tasks::new(1, DiskTasks::Inline), disk, dir).await;
    let last = survivor.map_err(|error| error.to_string())?.survey().last;
    ensure(last.index >= applied.index, format_args!("a recovery would end at entry {last}"))?;
    replace(world, follower).await
}

#[test]
fn a_node_exits_if_the_leader_lacks_an_entry_that_it_has_applied() {
    each_seed(SEEDS, three, |world| async move {
        exits_after(&world, async |follower, vote, other| {
            let request = AppendRequest { vote: Some(vote), prev_log_id: Some(other), ..AppendRequest::default() };
            gives_no_answer(follower, request).await
        })
        .await
    });
}

/// The first election after a rollback usually reuses a term. The two entries then differ only in their epochs.
#[test]
fn a_node_exits_if_the_leader_has_another_entry_of_the_same_term() {
    each_seed(SEEDS, three, |world| async move {
        exits_after(&world, async |follower, vote, other| {
            let request = AppendRequest {
                vote: Some(vote),
                prev_log_id: Some(LogId { term: follower.node().raft().term(), ..other }),
                epochs: vec![Epoch { index: other.index, id: 1, ..Epoch::default() }],
                epochs_until: other.index,
                ..AppendRequest::default()
            };
            gives_no_answer(follower, request).await
        })
        .await
    });
}

async fn gives_no_answer(follower: PeerService, request: AppendRequest) -> Expected {
    let answers = follower.append(stream::iter([request]).boxed()).await;
    let answers: Vec<_> = answers.map_err(|status| status.to_string())?.collect().await;
    ensure(answers.is_empty(), format_args!("the follower answered {answers:?}"))
}

#[test]
fn a_node_exits_if_a_snapshot_lacks_an_entry_that_it_has_applied() {
    each_seed(SEEDS, three, |world| async move {
        exits_after(&world, async |follower, vote, other| {
            let header = SnapshotHeader {
                vote: Some(vote),
                last_log_id: Some(LogId { index: other.index + 1000, ..other }),
                epochs: vec![Epoch { index: other.index, id: 1, ..Epoch::default() }],
                ..SnapshotHeader::default()
            };
            let chunk = SnapshotChunk { part: Some(Part::Header(header)) };
            let answer = follower.snapshot(stream::iter([chunk]).boxed()).await;
            let is_rejected = answer.as_ref().is_err_and(|status| status.message().contains("lacks writes"));
            ensure(is_rejected, format_args!("the follower began to receive the snapshot: {answer:?}"))
        })
        .await
    });
}

planted! {
    planted_append_epochs_ignored: AppendEpochsIgnored by a_node_exits_if_the_leader_has_another_entry_of_the_same_term, "the follower answered";
    planted_snapshot_not_compared: SnapshotNotCompared by a_node_exits_if_a_snapshot_lacks_an_entry_that_it_has_applied, "began to receive";
}

#[test]
fn s23_either_a_clone_or_its_original_is_rejected() {
    each_seed(SEEDS, three, |world| async move {
        let cluster = &world.cluster;
        let mut rng = generator(&world);
        let load = world.load();
        progress(&world, 20).await?;
        let first = rng.random_range(0..3);
        let is_live = rng.random_bool(0.3);
        if !is_live {
            cluster.stop(first).await;
        }
        let clone = cluster.disk(first).crash(|_| true);
        cluster.excuse(first, Excuse::Damage);
        cluster.start(first);
        if rng.random_bool(0.5) {
            until(&world, "the original runs", || cluster.running(first).is_some()).await?;
            change_leader(&world).await?;
        }
        let second = cluster.add_host();
        start_old(&world, second, clone).await?;
        let has_ended = |host| cluster.ended(host).is_some();
        until(&world, "one of the two copies is rejected", || has_ended(first) || has_ended(second)).await?;
        // The other two nodes form a quorum and must keep serving, whichever copy was rejected.
        for other in (0..3).filter(|host| *host != first) {
            serves(&world, other).await?;
        }
        if has_ended(second) && !has_ended(first) {
            serves(&world, first).await?;
        }
        cluster.kill(first);
        cluster.kill(second);
        replace(&world, first).await?;
        cluster.replace_disk(second);
        ensure(cluster.join(second, Instant::now() + PATIENCE).await, "with its own directory it may join")?;
        load.stop().await;
        Ok(())
    });
}

/// Starts a node on a stale or cloned disk, and waits until it is running or has exited.
async fn start_old(world: &World, host: usize, disk: SimDisk) -> Expected {
    world.cluster.set_disk(host, disk.copy());
    world.cluster.excuse(host, Excuse::OldDisk);
    world.cluster.start(host);
    until(world, "the node starts", || world.cluster.running(host).is_some() || world.cluster.ended(host).is_some())
        .await
}

/// Kills the leader, waits for a new leader to be elected, and restarts the killed node.
async fn change_leader(world: &World) -> Expected {
    let cluster = &world.cluster;
    let old = leader(world).await?;
    cluster.kill(old);
    until(world, "another leader", || cluster.leader().is_some()).await?;
    all_ready(world).await
}
