//! Decides which node a Sentinel names as the master. This module does no I/O.

use mokv_base::types::units::HostPort;
use mokv_base::types::{NodeId, majority};

/// What this node knows about a member.
#[derive(Debug, Clone)]
pub(in crate::redis) struct Candidate {
    pub(in crate::redis) node_id: NodeId,
    /// The member's Redis address. `None` if it has no Redis port, or has not announced the address.
    pub(in crate::redis) address: Option<HostPort>,
    pub(in crate::redis) condition: Condition,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::redis) enum Condition {
    /// The member serves clients.
    Ready,
    /// The member answers this node, but does not serve clients.
    NotReady,
    /// The member does not answer. It may be down, or this node may be cut off from it.
    Silent,
    /// The member's process has exited.
    Exited,
}

/// Whether this node has a working leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    LedBy(NodeId),
    /// The node has just lost its leader, so an election is probably running.
    Interrupted,
    /// The node has had no working leader for longer than an election takes.
    CutOff,
}

/// Returns the address of the master. `voters` are the other voters, in the order of their IDs.
pub(super) fn choose(service: Service, own: &Candidate, is_voter: bool, voters: &[Candidate]) -> Option<HostPort> {
    let is_ready = |candidate: &&Candidate| candidate.condition == Condition::Ready && candidate.address.is_some();
    let chosen = match service {
        Service::LedBy(leader) => {
            // Prefer the leader, then the voter with the lowest ID, and then a read replica.
            let rank = |id: NodeId| (id != leader, id == own.node_id && !is_voter, id);
            voters.iter().chain([own]).filter(is_ready).min_by_key(|candidate| rank(candidate.node_id))
        }
        Service::Interrupted => None,
        Service::CutOff => voters.iter().find(is_ready).or_else(|| needed_voter(is_voter, voters)),
    };
    chosen?.address.clone()
}

/// Guesses a master while this node is cut off, for clients that never ask a second Sentinel.
///
/// Guesses only if the unreachable voters are exactly a quorum. They can then run the cluster only if all of them are
/// up, so any of them is a good guess.
fn needed_voter(is_voter: bool, voters: &[Candidate]) -> Option<&Candidate> {
    let mut silent = voters.iter().filter(|voter| voter.condition == Condition::Silent);
    let is_majority = silent.clone().count() == majority(voters.len() + usize::from(is_voter));
    silent.find(|voter| is_majority && voter.address.is_some())
}

#[cfg(test)]
mod tests {
    use super::Condition::{Exited, NotReady, Ready, Silent};
    use super::*;

    /// Returns the ID of the node that node 2 names. The others have the IDs 1, 3, 4 and so on.
    fn named(service: Service, own: Condition, others: &[Condition]) -> Option<u16> {
        let candidate = |(port, condition): (u16, &Condition)| Candidate {
            node_id: port.into(),
            address: Some(HostPort { host: "host".into(), port }),
            condition: *condition,
        };
        let voters: Vec<_> = [1].into_iter().chain(3..).zip(others).map(candidate).collect();
        choose(service, &candidate((2, &own)), true, &voters).map(|address| address.port)
    }

    #[test]
    fn the_leader_is_named_if_it_is_ready() {
        assert_eq!(named(Service::LedBy(3), Ready, &[Ready, Ready]), Some(3));
        assert_eq!(named(Service::LedBy(3), Ready, &[Ready, NotReady]), Some(1));
        assert_eq!(named(Service::LedBy(3), Ready, &[Silent, NotReady]), Some(2));
        assert_eq!(named(Service::LedBy(3), NotReady, &[Exited, NotReady]), None);
        assert_eq!(named(Service::Interrupted, Ready, &[Ready, Ready]), None);
    }

    #[test]
    fn a_node_that_is_cut_off_never_names_itself() {
        assert_eq!(named(Service::CutOff, Ready, &[Silent, Ready]), Some(3));
        assert_eq!(named(Service::CutOff, Ready, &[Silent, Silent]), Some(1));
        assert_eq!(named(Service::CutOff, Ready, &[NotReady, Silent, Silent, Silent]), Some(3));
        for others in [&[Exited, Silent][..], &[NotReady, NotReady], &[Silent; 4]] {
            assert_eq!(named(Service::CutOff, Ready, others), None, "{others:?}");
        }
    }
}
