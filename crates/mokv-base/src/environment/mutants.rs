//! Deliberate bugs for mutation testing. Each mutant breaks one guarantee, and `make mutants` checks that the simulator
//! or a unit test catches it.
//!
//! Mutants are only compiled with `--cfg mokv_mutants`. In normal builds, `mutant!` is always `false`. At most one
//! mutant is active per thread.

/// Evaluates to `true` if the named mutant is active. Use it to guard a deliberately injected bug.
#[macro_export]
macro_rules! mutant {
    ($mutant:ident) => {{
        #[cfg(mokv_mutants)]
        let is_active = $crate::environment::mutants::is_active($crate::environment::mutants::Mutant::$mutant);
        #[cfg(not(mokv_mutants))]
        let is_active = false;
        is_active
    }};
}
pub use mutant;

#[cfg(mokv_mutants)]
pub use active::{Mutant, activate, is_active};

#[cfg(mokv_mutants)]
mod active {
    use std::cell::Cell;

    macro_rules! mutants {
        ($($(#[doc = $doc:literal])+ $mutant:ident,)+) => {
            /// A bug that can be injected for mutation testing.
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub enum Mutant {
                $($(#[doc = $doc])+ $mutant,)+
            }

            impl Mutant {
                /// The list of all mutants.
                pub const ALL: &'static [Self] = &[$(Self::$mutant,)+];

                /// Returns `true` if the randomized simulator is expected to catch this injected bug. Each of the
                /// remaining bugs has its own test, whose name starts with `planted_`.
                pub fn is_for_seeds(self) -> bool {
                    !matches!(self,
                        Self::RefusalHidesAttempt
                            | Self::OneClockDecides
                            | Self::ReadSeesExpiredKey
                            | Self::WriteSeesExpiredKey
                            | Self::ExpiredKeyHidden
                            | Self::RenewedKeyExpired
                            | Self::LeaderRestored
                            | Self::ReportedTermForgotten
                            | Self::SnapshotNotCompared
                            | Self::AppendEpochsIgnored
                            | Self::WaitingNodeSilent
                            | Self::LeaderNeverQuiet
                            | Self::OldNewsRenewsTimer
                            | Self::LateVoteDropped
                            | Self::ElectionCutShort
                            | Self::BarOutlastsCut
                            | Self::ReplicaDoesNotPing
                            | Self::HastyHandOver
                            | Self::StuckLeaderStays
                            | Self::StuckForwardIgnored
                            | Self::RepeatedWithoutProof
                            | Self::WriteOfAnotherTerm
                            | Self::StaleWatchStaysOpen
                            | Self::AnnounceAlways
                            | Self::FullFlagIgnored
                            | Self::UnfitLeaderStays
                            | Self::UnfitLeaderReturns
                            | Self::LagIgnored
                            | Self::ForwardedWriteWaits
                            | Self::SuspectKeepsAppending
                            | Self::UnansweredPingIgnored
                            | Self::MissingHeartbeatIgnored
                            | Self::LargePacketsIgnored
                            | Self::StalledNodeSuspects
                            | Self::LeaseHolderSuspectedEarly
                            | Self::CutOffNodeWaits
                            | Self::SilentLeaderTakenForGone
                            | Self::LogOfReceiverDropped
                            | Self::ExpiryOfAnotherTerm
                            | Self::SnapshotOfNothing
                            | Self::FirstVoteUnasked
                            | Self::NewLeaderRenewsAll
                            | Self::TimeUntold
                            | Self::UserOpensNewCluster
                            | Self::BackupForgetsEarly
                            | Self::BackupKeepsSecret
                            | Self::BackupTrustsMemory
                            | Self::BackupOnLocalDisk
                            | Self::BackupKeyUnchecked
                            | Self::HalfRestoreServed
                            | Self::InstallOfAnotherTerm
                            | Self::EarlyCommitUngated
                            | Self::FallbackIgnoresMark
                            | Self::LeaseFromAnswer
                            | Self::NewLeaderSkipsOwnHold
                            | Self::NewPromiseEndsHold
                            | Self::PromiseLostAtRestart
                            | Self::ChangeUnderLease
                            | Self::WaitersInOrderOfArrival
                            | Self::CancelledWaiterBlocks
                            | Self::VersionsNeverDropped
                    )
                }

                /// Returns a description of the injected bug.
                pub fn describe(self) -> &'static str {
                    match self {
                        $(Self::$mutant => concat!($($doc),+),)+
                    }
                }
            }
        };
    }

    mutants! {
        /// Log entries are acknowledged before they are synced.
        AcknowledgeBeforeSync,
        /// Log entries are acknowledged while earlier entries are still waiting to be synced (openraft #1960).
        FlushedOutOfOrder,
        /// The log is never synced.
        SkipLogSync,
        /// A vote is granted before it is persisted.
        VoteBeforeSync,
        /// The directory is not synced after a log segment is created.
        SegmentNameNotDurable,
        /// A file is renamed before its contents are synced.
        RenameBeforeSync,
        /// A log truncation is not persisted.
        TruncationForgotten,
        /// A corrupt record is treated as a torn final write, even if durable records follow it.
        DamageTakenForTornTail,
        /// A restarted leader starts an election before checking that its disk has not been rolled back.
        LeaderRestored,
        /// A restarted node forgets the term that was reported in an earlier startup check.
        ReportedTermForgotten,
        /// A node accepts a snapshot without checking that it contains the node's applied entries.
        SnapshotNotCompared,
        /// A node compares only the terms of the leader's entries with its own, so it misses a reused term.
        AppendEpochsIgnored,
        /// A node that is waiting to be added to a cluster announces itself in gossip only once.
        WaitingNodeSilent,
        /// The leader treats a rejected append request as successful.
        ConflictTakenForMatch,
        /// A failed append stream is reopened without backoff.
        BusyRetry,
        /// A leader that has lost its quorum keeps sending heartbeats.
        LeaderNeverQuiet,
        /// A follower resets its election timer whenever a read returns a commit index that the follower already knows.
        OldNewsRenewsTimer,
        /// A candidate's vote request times out while the voter is still writing its vote to a slow disk.
        LateVoteDropped,
        /// A node starts a new election before the previous one has had time to finish.
        ElectionCutShort,
        /// A leader with a broken link never transfers the leadership to a voter that is temporarily barred from
        /// leading.
        BarOutlastsCut,
        /// A read replica does not ping the voters.
        ReplicaDoesNotPing,
        /// On slow disks, a new leader transfers the leadership before it has had time to commit.
        HastyHandOver,
        /// A leader that cannot commit keeps the leadership.
        StuckLeaderStays,
        /// A follower does not probe its connection to the leader when forwarded requests go unanswered.
        StuckForwardIgnored,
        /// A follower retries a forwarded write without checking whether it was already committed.
        RepeatedWithoutProof,
        /// A leader proposes a forwarded write even if its term differs from the term in the request.
        WriteOfAnotherTerm,
        /// A node that has fallen behind leaves its watches open.
        StaleWatchStaysOpen,
        /// The leader tells followers to commit an entry early although none of them has disk space for it.
        AnnounceAlways,
        /// The leader ignores the disk-full flag in a follower's acknowledgement.
        FullFlagIgnored,
        /// A leader with a slow disk or bad network links keeps the leadership.
        UnfitLeaderStays,
        /// The leadership moves back to a node that was just replaced for being a poor leader.
        UnfitLeaderReturns,
        /// A node that falls behind stays ready.
        LagIgnored,
        /// A follower keeps waiting for the answer to a forwarded write after the leader was replaced.
        ForwardedWriteWaits,
        /// Followers keep appending a suspected leader's entries during a pre-vote.
        SuspectKeepsAppending,
        /// A follower does not suspect a leader that leaves its pings unanswered.
        UnansweredPingIgnored,
        /// A follower does not suspect a leader that answers pings but sends no heartbeats.
        MissingHeartbeatIgnored,
        /// A follower does not suspect a leader whose link loses large packets.
        LargePacketsIgnored,
        /// A follower mistakes its own pause for a failure of the leader.
        StalledNodeSuspects,
        /// A silent leader is replaced quickly although read leases are on.
        LeaseHolderSuspectedEarly,
        /// A node that is cut off leaves calls hanging instead of refusing them.
        CutOffNodeWaits,
        /// Snapshots omit the cached responses of client sessions.
        SnapshotLosesAnswers,
        /// Installing a snapshot does not replace the existing client sessions.
        SnapshotKeepsOldSessions,
        /// A session does not cache its responses, so retries are not deduplicated.
        SessionForgets,
        /// A write without a request ID is retried after an unknown outcome.
        RetryWithoutId,
        /// A forwarded write is reported as failed when its stream breaks, although its outcome is unknown.
        UnknownSaidToHaveFailed,
        /// A write is reported as rejected even though an earlier attempt may have succeeded.
        RefusalHidesAttempt,
        /// A node serves a linearizable read without first getting the current commit index from the leader.
        ReadWithoutIndex,
        /// The leader approves a linearizable read without checking with a quorum that it is still the leader.
        ReadIndexUnconfirmed,
        /// A linearizable read reuses a leadership check that was already in progress, so it can miss a recent write.
        ReadJoinsRunningRound,
        /// A node serves a linearizable read before it has applied the log up to the leader's commit index.
        ReadBeforeApply,
        /// A local read ignores the requested minimum revision.
        MinRevisionIgnored,
        /// A list request returns the latest data instead of the data at its revision.
        ListOfAnotherRevision,
        /// A delete that matches no keys still increments the revision.
        NothingTakesRevision,
        /// A deleted and recreated key continues from its old version number.
        VersionLivesOn,
        /// Followers apply the commands of a batch in a different order than the leader.
        FollowersReorder,
        /// A node accepts RPCs that are addressed to a different node.
        EnvelopeIgnored,
        /// A membership change is treated as complete before it is committed.
        MembershipUncommitted,
        /// A snapshot is requested even though no new entries have been applied.
        SnapshotOfNothing,
        /// The node keeps running after a fatal log error.
        LogFailureIgnored,
        /// A node accepts RPCs without checking whether the sender was restarted from an old copy of its data
        /// directory.
        IncarnationIgnored,
        /// A node sends its new restart count (its incarnation) to its peers before saving it to disk.
        StartBeforeSync,
        /// A restarted node grants its first vote without checking its state with its peers.
        FirstVoteUnasked,
        /// A conditional write ignores its condition.
        ConditionIgnored,
        /// A key expires before its deadline.
        ExpireEarly,
        /// The leader advances the cluster time at twice the real rate.
        LogTimeRunsFast,
        /// A lease renewal is kept only in the leader's memory and is not replicated.
        RenewalInMemory,
        /// A newly elected leader renews all existing leases.
        NewLeaderRenewsAll,
        /// The cluster's replicated clock stops while there are no writes, because the leader appends no entries to
        /// advance it.
        TimeUntold,
        /// A watch silently skips revisions that were dropped from the history, even if they changed the watched keys.
        ForgottenUnsearched,
        /// A local read ignores its staleness limit.
        StaleReadServed,
        /// A leader that is slow to respond is treated as if its process had exited.
        SilentLeaderTakenForGone,
        /// The leader purges log entries that a follower will need after receiving its snapshot.
        LogOfReceiverDropped,
        /// A transaction treats all of its comparisons as true.
        TxnComparesNothing,
        /// A leader's decision to expire a lease still takes effect after a new election.
        ExpiryOfAnotherTerm,
        /// A new cluster with `auth: true` starts serving clients once a user is added, while access control is still
        /// off.
        UserOpensNewCluster,
        /// An idle watch misses the event that wakes it up.
        WatchSkipsRevision,
        /// A backup includes uncommitted entries.
        BackupUnapplied,
        /// A backup with missing entries is treated as complete.
        BackupIgnoresGap,
        /// A snapshot is deleted from a backup while it is still needed.
        BackupForgetsEarly,
        /// A backup includes the token signing key.
        BackupKeepsSecret,
        /// The leader does not notice that the newest objects of the backup have vanished.
        BackupTrustsMemory,
        /// The leader uploads no new snapshot after the backup key has changed.
        BackupKeyUnchecked,
        /// The leader ignores the damage that a test restore has found.
        BackupDamageIgnored,
        /// A directory without a marker is used for the backup although it had one before.
        BackupOnLocalDisk,
        /// A restore stops at a missing or damaged object and reports success.
        RestoreStopsSilently,
        /// A cluster serves clients while its backup is being installed.
        HalfRestoreServed,
        /// A command from a deposed leader's restore is applied instead of refused.
        InstallOfAnotherTerm,
        /// A confirmation round succeeds with the leader's answer alone.
        MinorityConfirms,
        /// A node confirms a term that is not its own.
        ConfirmIgnoresTerm,
        /// An answer to an earlier confirmation round counts for a later one.
        AnswerOfEarlierRound,
        /// A new leader answers a confirmation round before an entry of its own term is acknowledged.
        AnswerBeforeOwnEntry,
        /// The leader announces its sync to a follower without raising its mark.
        EarlyCommitUnmarked,
        /// A new leader lets followers commit early although the previous leader's read lease may still be valid.
        EarlyCommitUngated,
        /// The read index from openraft is used although the leader's mark is higher.
        FallbackIgnoresMark,
        /// The leader starts its read lease when the followers answer instead of when it asked, so the lease ends too late.
        LeaseFromAnswer,
        /// A follower ignores the old leader's read lease, as if a refused connection proved that leader dead.
        RefusalEndsPromise,
        /// A new leader commits entries although the previous leader's read lease may still be valid.
        NewLeaderSkipsOwnHold,
        /// A follower stops waiting for the old leader's read lease once it supports a lease of the new leader.
        NewPromiseEndsHold,
        /// A restarted node ignores a read lease that it may have supported before the restart.
        PromiseLostAtRestart,
        /// A read lease stays valid while the voters change.
        ChangeUnderLease,
        /// Redis commands are reported as successful although their commit failed with a conflict.
        RedisConflictIgnored,
        /// Redis commands that only read are answered without checking that the node's data is current.
        RedisReadsStale,
        /// Redis commands run again after a failed retry, although the first commit may have taken effect.
        RedisRunsTwice,
        /// Calls are granted memory in arrival order, so one connection can delay all others.
        WaitersInOrderOfArrival,
        /// When a call in the queue for memory is cancelled, the next call is not woken.
        CancelledWaiterBlocks,
        /// A write keeps all earlier versions of its key, ignoring the version limit of the key's prefix.
        VersionsNeverDropped,
        /// A write is allowed to exceed a prefix's limit on the number of keys.
        KeyLimitIgnored,
        /// Absolute deadlines expire by the fastest node's clock instead of the clocks of a majority.
        OneClockDecides,
        /// A read returns a key that has expired but is not deleted yet.
        ReadSeesExpiredKey,
        /// A write finds a key that has expired but is not deleted yet.
        WriteSeesExpiredKey,
        /// A read reports an expired key as missing, although no log entry has deleted it.
        ExpiredKeyHidden,
        /// A key that was found expired is deleted even if it has been renewed since.
        RenewedKeyExpired,
    }

    thread_local! {
        static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Sets the active mutant for the current thread. `None` disables mutation.
    pub fn activate(mutant: Option<Mutant>) {
        ACTIVE.set(mutant);
    }

    /// Returns `true` if `mutant` is active on the current thread.
    pub fn is_active(mutant: Mutant) -> bool {
        ACTIVE.get() == Some(mutant)
    }
}
