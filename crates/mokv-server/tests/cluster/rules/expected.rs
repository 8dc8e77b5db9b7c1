//! What a call must do. That follows from its class and audience alone, and not from its API.

/// What a call needs from the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// Reads the latest data, or renews a lease.
    Read,
    /// Reads this node's data, however old it is.
    LocalRead,
    /// Adds a key.
    GrowingWrite,
    /// Adds a lease, which belongs to no prefix.
    LeaseGrant,
    /// Deletes or replaces something, and adds nothing.
    OtherWrite,
    /// Sets up a connection.
    Connection,
    /// Logs a connection in.
    ConnectionLogin,
    /// Exchanges a password for a token.
    TokenLogin,
    /// Reads the caller's own latest rights.
    Identity,
    /// Reports on this node.
    Status,
    /// Tells a load balancer whether to use this node.
    Readiness,
    /// Like `Readiness`, but also fails while writes are refused for space, as etcd's health check does.
    Health,
    /// Manages the cluster. The requests in the table change nothing.
    Operator,
}

/// Who may make a call. Each audience is a part of the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Audience {
    Anybody,
    AnyUser,
    /// Users who may use the keys under `app/`.
    App,
    OnlyRoot,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    NoCredential,
    /// Has a certificate for the user `root` that is revoked.
    Revoked,
    WithoutRoles,
    UserOfPrefix,
    Root,
}

impl Caller {
    pub(super) const ALL: [Self; 5] =
        [Self::NoCredential, Self::Revoked, Self::WithoutRoles, Self::UserOfPrefix, Self::Root];

    /// Returns the narrowest audience that includes this caller.
    fn audience(self) -> Audience {
        match self {
            Self::NoCredential | Self::Revoked => Audience::Anybody,
            Self::WithoutRoles => Audience::AnyUser,
            Self::UserOfPrefix => Audience::App,
            Self::Root => Audience::OnlyRoot,
        }
    }
}

/// The state of the node that is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Healthy,
    NoLeader,
    /// The node leads, but the disk of the only other voter hangs.
    NoProgress,
    /// The cluster waits for its restore, although this member has no `restore-from`.
    AwaitsRestore,
    DiskFull,
    AtQuota,
    PrefixFull,
    ReadReplica,
    ShuttingDown,
}

impl State {
    /// Returns whether calls wait for the cluster until they time out.
    pub(super) fn is_stuck(self) -> bool {
        matches!(self, Self::NoLeader | Self::NoProgress)
    }
}

/// How a call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The call was carried out, even if it found nothing.
    Served,
    Unauthenticated,
    Denied,
    /// The call was refused, or timed out, because the node cannot serve it now.
    Unavailable,
    Full,
    /// An error that no call in the table may get.
    Other,
}

/// Returns the right outcomes. There are two if a call may be refused both for its caller and for the node's state.
pub(super) fn outcomes(class: Class, audience: Audience, caller: Caller, state: State) -> Vec<Outcome> {
    let is_allowed = caller.audience() >= audience;
    if !is_allowed && caller.audience() == Audience::Anybody {
        return vec![Outcome::Unauthenticated];
    }
    let refusals = Vec::from_iter((!is_allowed).then_some(Outcome::Denied).into_iter().chain(refusal(class, state)));
    // A leader that commits nothing can still confirm reads, until it gives up its leadership.
    let only_reads = matches!(class, Class::Read | Class::Identity | Class::TokenLogin | Class::Operator);
    let may_serve = refusals.is_empty() || (is_allowed && state == State::NoProgress && only_reads);
    refusals.into_iter().chain(may_serve.then_some(Outcome::Served)).collect()
}

fn refusal(class: Class, state: State) -> Option<Outcome> {
    use Class::{
        Connection, ConnectionLogin, GrowingWrite, Health, Identity, LeaseGrant, LocalRead, OtherWrite, Readiness,
        Status,
    };
    match (state, class) {
        (_, Connection | Status)
        | (State::NoLeader | State::NoProgress, LocalRead | ConnectionLogin)
        | (State::AwaitsRestore, Identity) => None,
        (State::NoLeader | State::NoProgress | State::AwaitsRestore, _)
        | (State::ShuttingDown, Readiness | Health)
        | (State::DiskFull | State::AtQuota, Health) => Some(Outcome::Unavailable),
        (State::DiskFull, GrowingWrite | LeaseGrant | OtherWrite)
        | (State::AtQuota, GrowingWrite | LeaseGrant)
        | (State::PrefixFull, GrowingWrite) => Some(Outcome::Full),
        _ => None,
    }
}
