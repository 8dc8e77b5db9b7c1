//! The one task that publishes the verdict and acts on it. Every automatic leadership transfer starts here.

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::process::WaitMeter;
use mokv_base::problems::{Problem, Tracker};
use mokv_raft::{Link, Member, RaftRole, Replacement};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::handle::Health;
use super::observe::{Observations, Probe, Sources, probe, watch_leader};
use super::timing::{CHECK_INTERVAL, HAND_OVER_RETRY, QUORUM_TIMEOUT};
use super::verdict::{Cause, HandOver, Readiness, Verdict};

/// Maximum lag, in entries, for the target of a leadership transfer. The target can close a gap of this size during the
/// transfer.
const HAND_OVER_LAG_MAX: u64 = 1000;

/// What the task remembers from one verdict to the next.
struct Round {
    /// When the next verdict is due.
    next: Instant,
    /// When the checks that cost I/O last ran.
    checked: Instant,
    waits: WaitMeter,
    processor: Tracker,
}

impl Health {
    /// Publishes the first verdict, and starts the task.
    pub fn start(&self, sources: Sources) {
        let (this, parts, now) = (self.clone(), &self.0.parts, Instant::now());
        let (waits, processor) = (parts.tasks.wait_meter(), Tracker::new(Problem::Processor));
        let mut round = Round { next: now, checked: now, waits, processor };
        self.judge(&sources, None, &mut round);
        parts.tasks.spawn(async move {
            let probes = watch::Sender::new(None);
            let elect = async {
                if sources.rejoin_check.over().await.is_ok() {
                    tokio::join!(biased; watch_leader(&this.0.parts, &this.0.exit), this.campaign());
                }
            };
            tokio::join!(
                biased;
                this.keep_judging(&sources, probes.subscribe(), round),
                this.keep_probing(&sources, &probes),
                elect,
                this.hand_over_when_due(),
            );
        });
    }

    async fn keep_judging(&self, sources: &Sources, mut probes: watch::Receiver<Option<Probe>>, mut round: Round) {
        let raft = &self.0.parts.raft;
        let (mut leadership, mut contact) = (raft.leadership(), raft.leader_contact().comes_back());
        let (mut stopping, mut exit) = (self.0.stopping.subscribe(), self.0.exit.subscribe());
        let mut applied = self.0.parts.store.progress();
        loop {
            let probe = *probes.borrow_and_update();
            self.judge(sources, probe, &mut round);
            // The next entry may make the node ready. Clients that it has served then find it so.
            let is_catching_up = {
                let now = self.verdict();
                now.probe_since.is_some() && now.readiness != Readiness::Ready
            };
            tokio::select! {
                biased;
                Ok(()) = applied.changed(), if is_catching_up => {}
                Ok(()) = leadership.changed() => {}
                Ok(()) = contact.changed() => {}
                Ok(()) = stopping.changed() => {}
                Ok(()) = exit.changed() => {}
                Ok(()) = probes.changed() => {}
                () = sleep_until(round.next) => {}
            }
        }
    }

    /// Observes the node, judges it, and publishes the verdict to this node and to the voters.
    fn judge(&self, sources: &Sources, probe: Option<Probe>, round: &mut Round) {
        let (parts, now) = (&self.0.parts, Instant::now());
        let mut seen = Observations::of(parts, sources, self.is_stopping());
        (seen.probe, seen.exit, seen.late) = (probe, *self.0.exit.borrow(), now - round.next);
        if now - round.checked >= CHECK_INTERVAL {
            (round.checked, seen.processor_wait) = (now, Some(round.waits.longest_wait()));
            if seen.own.disk_full {
                parts.log.try_reserve();
            }
        }
        let judged = self.0.judge.locked().judge(&seen, now);
        round.next = judged.next;
        parts.raft.links().announce(judged.report);
        judged.large_pings.into_iter().for_each(|voter| parts.raft.links().test_large_packets(voter));
        if seen.processor_wait.is_some() {
            round.processor.set(judged.verdict.processor_wait.map(processor_problem));
        }
        log_absence(&self.verdict(), &judged.verdict);
        self.publish(judged.verdict);
    }

    /// Probes the leader regularly, and at once when the leader changes or the node has nothing else to wait for.
    async fn keep_probing(&self, sources: &Sources, probes: &watch::Sender<Option<Probe>>) {
        let (mut verdicts, mut leadership) = (self.verdicts(), self.0.parts.raft.leadership());
        while let Ok(since) = verdicts.wait_for(|now| now.probe_since.is_some()).await.map(|now| now.probe_since) {
            leadership.mark_unchanged();
            let probed = probe(&self.0.parts, &*sources.host).await;
            probes.send_replace(Some(probed));
            tokio::select! {
                biased;
                Ok(()) = leadership.changed() => {}
                _ = verdicts.wait_for(|now| now.probe_since != since) => {}
                () = sleep_until(probed.began + CHECK_INTERVAL) => {}
            }
        }
    }

    async fn hand_over_when_due(&self) {
        let (raft, mut verdicts) = (&self.0.parts.raft, self.verdicts());
        while let Ok(Some(due)) =
            verdicts.wait_for(|now| now.hand_over.is_some()).await.map(|now| now.hand_over.clone())
        {
            let HandOver { term, to, reason, is_unfit } = due;
            tracing::warn!(term, "{reason}; handing over the leadership");
            raft.note_replacement(Replacement { term, reason, is_unfit });
            if is_unfit {
                self.bar(self.0.parts.caller.node_id);
            }
            // If the transfer fails, the followers get no more heartbeats, so they hold an election.
            self.hand_over(|member| to.contains(&member.node_id), QUORUM_TIMEOUT).await;
            let is_over = |now: &Verdict| now.hand_over.as_ref().is_none_or(|due| due.term != term);
            let deposed = async {
                raft.until_deposed(term).await;
                drop(verdicts.wait_for(is_over).await);
            };
            drop(timeout(HAND_OVER_RETRY, deposed).await);
        }
    }

    /// Transfers leadership to a voter that satisfies `may_lead`. Prefers the verdict's successors, and then the most
    /// up-to-date voter. Waits up to `grace` for a new leader.
    ///
    /// Does nothing if this node is not the leader or no voter is eligible.
    pub(crate) async fn hand_over(&self, may_lead: impl Fn(&Member) -> bool, grace: Duration) {
        let (raft, own_id) = (&self.0.parts.raft, self.0.parts.caller.node_id);
        let (mut leadership, fit) = (raft.leadership(), self.verdict().successors.clone());
        if !raft.is_leader() {
            return;
        }
        let others = raft.members().into_iter().filter(|member| member.is_voter && member.node_id != own_id);
        let near = others.filter(|member| may_lead(member)).filter_map(|member| Some((member.lag?, member.node_id)));
        let near = near.filter(|(lag, _)| *lag <= HAND_OVER_LAG_MAX);
        let ranked: BTreeSet<_> = near.map(|(lag, voter)| (!fit.contains(&voter), lag, voter)).collect();
        let deadline = Instant::now() + grace;
        for (.., to) in ranked.iter().cycle() {
            raft.transfer_leader(*to).await;
            // Wait until another node leads, or until this node becomes a learner. A leader that was removed from the
            // cluster becomes a learner, and never hears from the new leader.
            let taken = leadership.wait_for(|now| {
                now.role == RaftRole::Learner || now.leader.as_ref().is_some_and(|(id, _)| *id != own_id)
            });
            match timeout_at(deadline.min(Instant::now() + self.0.timing.election_min / 2), taken).await {
                Ok(_) => return tracing::info!(to, "leadership handed over"),
                Err(_) if Instant::now() < deadline => {
                    tracing::debug!(to, "the leadership transfer has not completed yet; retrying")
                }
                Err(_) => return tracing::warn!(to, ?grace, "no other node took over leadership in time"),
            }
        }
    }

    /// Marks the node as not ready and, if it is the leader, tries to transfer leadership. The node keeps serving
    /// requests and forwards them to the new leader.
    pub async fn hand_over_and_stop(&self, grace: Duration) {
        self.0.stopping.send_replace(true);
        // The verdict comes from the consensus thread.
        drop(timeout(grace, self.verdicts().wait_for(|now| now.readiness.reason().is_some())).await);
        tokio::select! {
            biased;
            () = self.hand_over(|_| true, grace) => {}
            () = self.no_successor() => return tracing::info!("no other voter can take over leadership"),
        }
        self.0.parts.raft.follow_successor().await;
    }

    /// Completes when every other voter is down, unreachable, or declines to lead.
    async fn no_successor(&self) {
        let may_lead = |link: &Link| {
            !link.is_refused && !link.is_silent(Instant::now()) && link.health.is_none_or(|told| !told.declines_lead)
        };
        loop {
            sleep(self.0.timing.tick).await;
            if !self.0.parts.raft.links().all().values().any(may_lead) {
                return;
            }
        }
    }
}

/// Describes a node that waits for a processor for `percent` of its time.
pub fn processor_problem(percent: u32) -> String {
    format!(
        "the node waits for a processor {percent} % of the time, because its machine is overloaded or its CPU limit is \
         too low. Requests and heartbeats are late: give it more CPU"
    )
}

/// Logs that this node has begun to suspect its leader, or has found its process gone.
fn log_absence(before: &Verdict, now: &Verdict) {
    let cause = |verdict: &Verdict| verdict.absence.as_ref().map(|absence| (absence.vote, absence.cause));
    let news = now.absence.as_ref().filter(|new| new.cause != Cause::NotSinceStart && cause(before) != cause(now));
    if let Some(absence) = news {
        let plan = if absence.may_stand { "; asking the other voters whether to replace it" } else { "" };
        tracing::info!(term = absence.vote.term, "{}{plan}", absence.reason);
    }
}
