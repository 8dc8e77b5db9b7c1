//! The state machine of a commit queue. It does no I/O: `worker.rs` carries out its decisions.

use mokv_base::environment::mutants::mutant;
use mokv_base::types::error::RequestError;
use mokv_store::command::{Rejection, RequestId};

/// Maximum number of steps in a group.
const STEPS_MAX: usize = 4096;

/// How the latest commit ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum LastCommit {
    /// The commit succeeded, or was refused.
    #[default]
    Settled,
    /// The commit conflicted with another write. So that the retry can succeed, the leader delays other writes to the
    /// commit's keys. It does so until this queue commits again, or a timeout passes.
    Conflict,
    /// The commit may still take effect. Once a later commit is applied, the store rejects this one.
    Unknown,
}

/// The limit that this node checks for each command, before it sends a group of commands to the leader. Without the
/// check, one command that exceeds the limit would make the leader reject the whole group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Screen {
    #[default]
    Off,
    /// Commands that would exceed the limit of a key prefix are rejected. The check stays on until a whole group of
    /// commands runs without a rejection.
    Prefixes,
    /// The leader has just refused a group of commands with `error`, because no space is left. Commands that need more
    /// space are rejected with the same error. The refused group consists of the first `jobs` jobs in the queue.
    NoSpace { error: RequestError, jobs: usize },
}

/// The size of a group of commands that was sent to the leader as one transaction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    pub(super) jobs: usize,
    pub(super) steps: usize,
    pub(super) needs_commit: bool,
}

/// What became of a group.
#[derive(Debug)]
pub(super) enum Commit {
    /// The store applied the commit at `revision`. If `succeeded` is false, a comparison failed and nothing was
    /// written.
    Applied {
        revision: u64,
        succeeded: bool,
    },
    /// The group was not sent, because one of its commands had timed out.
    Withdrawn,
    Failed(RequestError),
}

/// What the worker must do next with the jobs that it has just run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Send their replies.
    Answer,
    /// Fail the jobs with this error.
    Fail(RequestError),
    /// Run them again.
    RunAgain,
    /// Retry the jobs after a pause. Jobs that time out during the pause get this error.
    Pause(RequestError),
}

#[derive(Debug)]
pub(super) struct Core {
    /// The ID of the client session, which lets the store deduplicate retried commits.
    session: Option<u64>,
    sequence: u64,
    /// The revision of the latest commit. The next commands must read from this revision or a later one.
    revision: u64,
    /// Current limit on the number of commands that are committed together. When the leader rejects a group of
    /// commands, the limit drops to half of that group's size, to find the command at fault.
    steps_max: usize,
    /// Whether this node must catch up with the leader before it runs the next commands.
    needs_barrier: bool,
    last: LastCommit,
    screen: Screen,
    /// Whether the latest group was screened.
    was_screened: bool,
}

impl Default for Core {
    fn default() -> Self {
        Self {
            session: None,
            sequence: 0,
            revision: 0,
            steps_max: STEPS_MAX,
            needs_barrier: false,
            last: LastCommit::Settled,
            screen: Screen::Off,
            was_screened: false,
        }
    }
}

impl Core {
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    pub(super) fn steps_max(&self) -> usize {
        self.steps_max
    }

    pub(super) fn screen(&self) -> &Screen {
        &self.screen
    }

    pub(super) fn needs_barrier(&self) -> bool {
        self.needs_barrier || self.screen == Screen::Prefixes
    }

    pub(super) fn had_conflict(&self) -> bool {
        self.last == LastCommit::Conflict
    }

    /// Returns whether an earlier commit may still take effect.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.last == LastCommit::Unknown
    }

    /// Returns whether a group of commands must be sent to the leader. A read-only group must be sent in two cases.
    /// After a conflict, its commit releases the keys that the leader has reserved for the retry. After a commit with
    /// an unknown outcome, it stops that earlier commit from taking effect later.
    pub(super) fn must_commit(&self, needs_commit: bool) -> bool {
        needs_commit || self.last != LastCommit::Settled
    }

    /// Returns the ID for the next commit, or `None` if a session must be opened first.
    pub(super) fn next_id(&mut self) -> Option<RequestId> {
        let client_id = self.session?;
        self.sequence += 1;
        Some(RequestId { client_id, sequence: self.sequence, first_unanswered: self.sequence })
    }

    pub(super) fn on_session(&mut self, client_id: u64) {
        self.session = Some(client_id);
    }

    /// Records that a group of commands has run. `is_fresh` is true if the commands saw every acknowledged write.
    pub(super) fn on_run(&mut self, is_fresh: bool, has_refusal: bool) {
        self.needs_barrier &= !is_fresh;
        self.was_screened = self.screen != Screen::Off;
        if !(has_refusal && self.screen == Screen::Prefixes) {
            self.screen = Screen::Off;
        }
    }

    /// Records that the cluster could not be reached.
    pub(super) fn on_outage(&mut self) {
        self.needs_barrier = true;
    }

    pub(super) fn on_commit(&mut self, sent: Sent, commit: Commit) -> Next {
        match commit {
            Commit::Applied { revision, succeeded } => {
                self.revision = revision;
                self.last = if succeeded { LastCommit::Settled } else { LastCommit::Conflict };
                if !succeeded && !mutant!(RedisConflictIgnored) {
                    return Next::RunAgain;
                }
                self.steps_max = (self.steps_max * 2).min(STEPS_MAX);
                Next::Answer
            }
            Commit::Withdrawn => Next::RunAgain,
            Commit::Failed(error) => self.on_failure(sent, error),
        }
    }

    fn on_failure(&mut self, sent: Sent, error: RequestError) -> Next {
        match error {
            RequestError::Rejected(Rejection::SessionExpired) => {
                self.session = None;
                // An earlier commit with an unknown outcome can no longer take effect, because the store rejects all
                // commits of an expired session.
                self.settle(LastCommit::Unknown);
                Next::RunAgain
            }
            RequestError::OutcomeUnknown { .. } => {
                self.last = LastCommit::Unknown;
                self.needs_barrier = true;
                Next::Fail(error)
            }
            _ if error.is_temporary() => Next::Pause(error),
            _ if !sent.needs_commit && !self.is_in_doubt() => {
                self.settle(LastCommit::Conflict);
                Next::RunAgain
            }
            RequestError::PrefixFull(_) if sent.steps > 1 && !self.was_screened => {
                self.screen = Screen::Prefixes;
                Next::RunAgain
            }
            _ if sent.steps > 1 && !self.was_screened && leaves_no_space(&error) => {
                self.screen = Screen::NoSpace { error, jobs: sent.jobs };
                Next::RunAgain
            }
            _ if sent.steps > 1 => {
                self.steps_max = sent.steps / 2;
                Next::RunAgain
            }
            _ => {
                self.settle(LastCommit::Conflict);
                Next::Fail(error)
            }
        }
    }

    /// Resets `self.last` to `Settled` if it equals `ended`.
    fn settle(&mut self, ended: LastCommit) {
        if self.last == ended {
            self.last = LastCommit::Settled;
        }
    }
}

/// Returns whether `error` means that no space is left, even for the smallest write.
fn leaves_no_space(error: &RequestError) -> bool {
    match error {
        RequestError::DiskFull => true,
        RequestError::QuotaExceeded { used, quota } => used >= quota,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITES: Sent = Sent { jobs: 3, steps: 8, needs_commit: true };
    const ONE_WRITE: Sent = Sent { steps: 1, ..WRITES };
    const READS: Sent = Sent { needs_commit: false, ..WRITES };

    fn applied(succeeded: bool) -> Commit {
        Commit::Applied { revision: 7, succeeded }
    }

    fn unknown() -> RequestError {
        RequestError::OutcomeUnknown { reason: "the leader was lost".into() }
    }

    fn refused() -> RequestError {
        RequestError::Refused("no".into())
    }

    fn after(commit: Commit) -> Core {
        let mut core = Core::default();
        core.on_session(1);
        core.on_commit(WRITES, commit);
        core
    }

    #[test]
    fn a_conflict_is_run_again_and_committed_even_if_it_then_writes_nothing() {
        let mut core = Core::default();
        assert!(!core.must_commit(false));
        assert_eq!(core.on_commit(WRITES, applied(false)), Next::RunAgain);
        assert!(core.must_commit(false) && core.revision() == 7);
        assert_eq!(core.on_commit(READS, applied(true)), Next::Answer);
        assert!(!core.must_commit(false));
    }

    #[test]
    fn reads_do_not_fail_because_the_keys_of_a_conflict_cannot_be_released() {
        let mut core = after(applied(false));
        assert_eq!(core.on_commit(READS, Commit::Failed(RequestError::DiskFull)), Next::RunAgain);
        assert!(!core.must_commit(false));
    }

    #[test]
    fn an_unknown_outcome_stays_in_doubt_until_a_later_commit_is_applied() {
        let mut core = Core::default();
        assert_eq!(core.on_commit(WRITES, Commit::Failed(unknown())), Next::Fail(unknown()));
        assert!(core.needs_barrier());
        let no_leader = RequestError::Unavailable { reason: "no leader".into() };
        assert_eq!(core.on_commit(READS, Commit::Failed(no_leader.clone())), Next::Pause(no_leader));
        assert_eq!(core.on_commit(READS, Commit::Withdrawn), Next::RunAgain);
        assert_eq!(core.on_commit(ONE_WRITE, Commit::Failed(refused())), Next::Fail(refused()));
        assert!(core.is_in_doubt() && core.must_commit(false));
        core.on_commit(READS, applied(false));
        assert!(!core.is_in_doubt());
    }

    #[test]
    fn an_expired_session_ends_the_doubt_and_is_replaced() {
        let mut core = after(Commit::Failed(unknown()));
        let expired = Commit::Failed(RequestError::Rejected(Rejection::SessionExpired));
        assert_eq!(core.on_commit(WRITES, expired), Next::RunAgain);
        assert!(!core.is_in_doubt() && core.next_id().is_none());
    }

    #[test]
    fn a_full_prefix_is_screened_out_while_clients_keep_writing_to_it() {
        let full = || Commit::Failed(RequestError::PrefixFull("full".into()));
        let mut core = after(full());
        assert_eq!((core.screen(), core.steps_max()), (&Screen::Prefixes, STEPS_MAX));
        core.on_run(true, true);
        assert!(*core.screen() == Screen::Prefixes && core.needs_barrier());
        core.on_run(true, false);
        assert_eq!(*core.screen(), Screen::Off);
        core.on_commit(WRITES, full());
        assert_eq!(core.steps_max(), 4, "what the screen misses is found by halving");
    }

    #[test]
    fn a_refusal_for_space_counts_once_for_the_jobs_that_got_it() {
        for error in [RequestError::DiskFull, RequestError::QuotaExceeded { used: 9, quota: 9 }] {
            let mut core = after(Commit::Failed(error.clone()));
            assert_eq!(*core.screen(), Screen::NoSpace { error, jobs: 3 });
            core.on_run(true, true);
            assert_eq!(*core.screen(), Screen::Off);
        }
        let too_large = after(Commit::Failed(RequestError::QuotaExceeded { used: 8, quota: 9 }));
        assert_eq!(*too_large.screen(), Screen::Off, "smaller writes still fit");
    }

    #[test]
    fn a_refused_group_is_halved_until_one_step_is_left() {
        let mut core = after(Commit::Failed(refused()));
        assert_eq!(core.steps_max(), 4);
        assert_eq!(core.on_commit(ONE_WRITE, Commit::Failed(refused())), Next::Fail(refused()));
        core.on_commit(ONE_WRITE, applied(true));
        assert_eq!(core.steps_max(), 8);
    }
}
