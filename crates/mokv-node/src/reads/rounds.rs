//! Fetches read indexes and uses them to track how fresh the local state is. A read index is the log index that a node
//! must apply before it serves a linearizable read.
//!
//! Concurrent requests are combined by two batchers:
//! - The batcher `any` works on every node. It asks the leader for the index, and in parallel asks the voters to
//!   confirm the leader's term. If this confirmation fails, it asks the leader to use the second batcher.
//! - The batcher `leader` works only on the leader, and confirms its leadership with openraft's heartbeats.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::{LogId, ReadIndex};
use mokv_raft::{Raft, ReadIndexError};
use mokv_store::Position;
use mokv_store::access::Principal;
use tokio::time::{Instant, timeout_at};

use crate::LeaderClient;
use crate::forward::ForwardFailure;
use crate::reads::freshness::FreshSince;
use crate::reads::index::{Overlap, ReadIndexBatcher};

/// Batches requests for the read index, which is the log index that a linearizable read must wait for. Cheap to clone.
#[derive(Clone)]
pub struct ReadIndexRounds {
    leader: ReadIndexBatcher,
    any: ReadIndexBatcher,
    fresh: Arc<Mutex<FreshSince<Position>>>,
}

impl ReadIndexRounds {
    /// Spawns the batching tasks. `timeout` limits each read index request to the leader.
    pub fn start(tasks: &Tasks, raft: Raft, client: LeaderClient, timeout: Duration) -> Self {
        // Do not overlap requests, because openraft sends only one heartbeat at a time anyway.
        let leader = ReadIndexBatcher::start(tasks, Overlap::Never, {
            let raft = raft.clone();
            move || {
                let raft = raft.clone();
                async move { raft.read_index().await }
            }
        });
        let fresh = Arc::<Mutex<FreshSince<Position>>>::default();
        let any = ReadIndexBatcher::start(tasks, Overlap::IfDistant, {
            let parts = Arc::new((raft, client, leader.clone(), fresh.clone()));
            move || {
                let parts = parts.clone();
                async move {
                    let (raft, client, leader, fresh) = &*parts;
                    let began = Instant::now();
                    let round = async {
                        match raft.confirmed_mark().await {
                            Some(mark) => Ok(mark),
                            None => Box::pin(ask_leader(client, leader, began + timeout)).await,
                        }
                    };
                    let LogId { term, index } = tokio::select! {
                        biased;
                        mark = round => mark?,
                        _ = client.until_cut_off() => return Err(ReadIndexError::NotLeader),
                    };
                    fresh.locked().note_round(began, Position { term, index });
                    Ok(LogId { term, index })
                }
            }
        });
        Self { leader, any, fresh }
    }

    /// Returns the batcher that confirms this node's leadership before a linearizable read. Its requests fail if this
    /// node is not the leader.
    pub fn leader(&self) -> &ReadIndexBatcher {
        &self.leader
    }

    /// Returns the batcher that fetches read indexes on any node, whether or not the node is the leader.
    pub fn any(&self) -> &ReadIndexBatcher {
        &self.any
    }

    /// Returns whether the state at index `applied` is known to be at most `max_staleness` old.
    pub fn is_fresh(&self, max_staleness: Duration, applied: Position) -> bool {
        let mut fresh = self.fresh.locked();
        mutant!(StaleReadServed) || fresh.is_within(max_staleness, applied, Instant::now())
    }
}

/// Fetches one read index from the current leader, which may be this node.
async fn ask_leader(
    client: &LeaderClient,
    leader: &ReadIndexBatcher,
    deadline: Instant,
) -> Result<LogId, ReadIndexError> {
    let own =
        || async { leader.read_index().await.map(LeaderAnswer::ReadIndex).map_err(|_| ForwardFailure::NotLeader) };
    match timeout_at(deadline, client.ask(&Principal::Plain, &Call::ReadIndex(ReadIndex {}), own, deadline)).await {
        Ok(Ok(LeaderAnswer::ReadIndex(log_id))) => Ok(log_id),
        _ => Err(ReadIndexError::NotLeader),
    }
}
