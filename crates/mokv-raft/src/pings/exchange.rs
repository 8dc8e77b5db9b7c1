//! Sends pings and answers them.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::{PingRequest, PingResponse, Unacknowledged};
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

use super::link::Link;
use crate::Raft;
use crate::peer::is_refused;
use crate::types::{MemberInfo, NodeId};

/// Size of a large ping in bytes. It fills at least one full packet, even with jumbo frames.
const LARGE_PING_BYTES: usize = 10_000;

impl Raft {
    /// Keeps one task running for each voter that this node pings.
    pub(crate) async fn ping_voters(self, tasks: Tasks) {
        loop {
            let voters = self.raft.voter_ids().filter(|voter| self.pinged_voter(*voter).is_some());
            for voter in voters.filter(|voter| self.links.to(*voter).is_none()) {
                self.links.lock().links.insert(voter, Link::new(self.links.timing, Instant::now()));
                let raft = self.clone();
                tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = raft.ping(voter) => {}
                        () = raft.ping_large_on_demand(voter) => {}
                    }
                });
            }
            let valid = self.links.timing.interval + self.answer_timeout();
            self.links.lock().serving.retain(|_, at| at.elapsed() < valid);
            sleep(self.links.timing.interval).await;
        }
    }

    /// Returns the name and address of `node` if this node pings it.
    fn pinged_voter(&self, node: NodeId) -> Option<MemberInfo> {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let is_member = stored.membership().get_node(&self.node_id).is_some();
        // The mutant spares the learners of a new cluster, because they must ping to be promoted.
        let is_spared = || self.votes(self.node_id) || stored.membership().voter_ids().count() < 3;
        let pings = is_member && (!mutant!(ReplicaDoesNotPing) || is_spared());
        let is_pinged = pings && node != self.node_id && self.votes(node);
        stored.membership().get_node(&node).filter(|_| is_pinged).cloned()
    }

    async fn ping(&self, voter: NodeId) {
        let (mut leadership, mut due) = (self.leadership(), Instant::now());
        while let Some(info) = self.pinged_voter(voter) {
            let last_index = self.log.last().map_or(0, |last| last.index);
            let request =
                PingRequest { node_id: self.node_id, health: Some(self.health()), last_index, ..Default::default() };
            let sent = Instant::now();
            self.links.update(voter, |link| link.silent_since = link.silent_since.or(Some(sent)));
            let limit = self.answer_timeout().max(self.links.to(voter).map_or(Duration::ZERO, |link| link.patience()));
            let answer = self.network.ping(voter, &info, request, limit).await;
            self.links.update(voter, |link| match answer {
                Ok(answer) => link.note_answer(&answer, due.min(sent), sent, Instant::now()),
                Err(status) => link.is_refused = is_refused(&status),
            });
            let leads = leadership.borrow_and_update().leader.as_ref().is_some_and(|(leader, _)| *leader == voter);
            let interval =
                if leads && self.votes(self.node_id) { self.links.leader_interval } else { self.links.timing.interval };
            due = Instant::now().max(sent + interval);
            if timeout_at(due, leadership.changed()).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
        self.links.lock().links.remove(&voter);
    }

    /// Sends large pings to `voter` on demand, and repeats them until one is answered.
    async fn ping_large_on_demand(&self, voter: NodeId) {
        while let Some(link) = self.links.to(voter) {
            if link.large_silent_since.is_none() {
                link.large_wanted.notified().await;
            }
            let sent = Instant::now();
            self.links.update(voter, |link| link.large_silent_since = link.large_silent_since.or(Some(sent)));
            let limit = self.answer_timeout().max(link.patience());
            if let Some(info) = self.pinged_voter(voter)
                && self.ping_large(voter, &info, true, limit).await.is_ok()
            {
                self.links.update(voter, |link| link.large_silent_since = None);
            }
            sleep_until(sent + link.patience()).await;
        }
    }

    /// Sends a large ping to `member`. If `echo` is set, the answer is large too.
    pub async fn ping_large(
        &self,
        member: NodeId,
        info: &MemberInfo,
        echo: bool,
        limit: Duration,
    ) -> Result<(), Status> {
        let request = PingRequest { padding: vec![0; LARGE_PING_BYTES].into(), echo, ..PingRequest::default() };
        self.network.ping(member, info, request, limit).await.map(drop)
    }

    /// Answers another node's ping.
    pub fn answer_ping(&self, request: &PingRequest) -> PingResponse {
        // A ping without a health report is a large ping, which only tests the link.
        let Some(health) = request.health else {
            return PingResponse {
                padding: if request.echo { request.padding.clone() } else { Default::default() },
                ..Default::default()
            };
        };
        match health.is_unready {
            true => self.links.lock().serving.remove(&request.node_id),
            false => self.links.lock().serving.insert(request.node_id, Instant::now()),
        };
        let is_back = self.links.update(request.node_id, |link| link.note_call(health, Instant::now()));
        if is_back == Some(true) && self.is_leader() {
            // The voter is reachable again. Reset openraft's backoff, which would otherwise delay the next append by up
            // to a second.
            let (raft, voter) = (self.raft.clone(), request.node_id);
            #[allow(clippy::disallowed_methods, reason = "the answer must not wait for openraft")]
            tokio::spawn(async move { drop(raft.trigger().reset_backoff([voter]).await) });
        }
        PingResponse { health: Some(self.health()), unacknowledged: self.unacknowledged(request), ..Default::default() }
    }

    /// Returns a summary of the entries that a follower has not acknowledged yet. `request` is the follower's ping.
    /// Returns `None` if the follower needs a snapshot, because that transfer can take arbitrarily long.
    fn unacknowledged(&self, request: &PingRequest) -> Option<Unacknowledged> {
        let after = self.matched(request.node_id)?.map_or(request.last_index, |entry| entry.index);
        let bytes = self.log.next_append_bytes(after);
        let is_in_log = self.log.purged().is_none_or(|purged| purged.index <= after);
        (is_in_log && bytes > 0).then_some(Unacknowledged { after, bytes })
    }
}
