//! Decides each member's peer URLs and role at the end of an upgrade from release `17572ca`.
//!
//! A node on that release does not record the role and peer port from a `member add` request. A member that was added
//! through such a node becomes a voter, and may use any peer port on its host.

use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{EarlyChange, EtcdLabel};

use crate::raft::Member;
use crate::types::units::HostPort;
use crate::types::url::{Url, host_of};

/// Builds the etcd metadata of a member that has not started. If its peer URL is unknown, the scheme and port are
/// copied from `own_url`.
pub(super) fn of_unstarted(member: &Member, own_url: &str, changes: &[EarlyChange]) -> Option<EtcdLabel> {
    let has_id = |change: &&EarlyChange| change.node_id == member.node_id;
    let is_unanswered = |change: &&EarlyChange| change.node_id == 0 && change.rpc_addr == member.info.rpc_addr;
    let addition = additions(changes).find(has_id).or_else(|| latest(additions(changes).filter(is_unanswered)));
    let requested = last_update(member, changes).or(addition.filter(|added| added.rpc_addr == member.info.rpc_addr));
    Some(EtcdLabel {
        member_id: member.node_id,
        peer_urls: match requested {
            Some(change) => change.peer_urls.clone(),
            None => vec![with_host_of(own_url, &member.info.rpc_addr)?],
        },
        added_as_learner: addition.is_some_and(|added| added.kind() == Kind::AddLearner),
        has_guessed_port: requested.is_none(),
        has_guessed_role: addition.is_none(),
        ..EtcdLabel::default()
    })
}

/// Returns the new peer URLs that `member update` has set for a running member, if any. `url` is its current URL.
pub(super) fn updated_urls(member: &Member, url: &str, changes: &[EarlyChange]) -> Option<Vec<String>> {
    match last_update(member, changes) {
        Some(update) => Some(update.peer_urls.clone()),
        None => Some(vec![with_host_of(url, &member.info.next_rpc_addr)?]),
    }
}

/// Returns whether to promote a running learner after the upgrade. That is the case if the member was a voter during
/// the upgrade, or was added as a voter.
pub(super) fn should_vote(member: &Member, urls: &[String], changes: &[EarlyChange]) -> bool {
    let has_voted = changes
        .iter()
        .any(|change| change.is_confirmed && change.kind() == Kind::Promote && change.node_id == member.node_id);
    has_voted || added_as(member, |url| urls.contains(url), changes) == Some(Kind::Add)
}

/// Returns how a running member was added: `Add`, `AddLearner`, or `None` if that is unknown.
pub(super) fn added_as(member: &Member, is_own_url: impl Fn(&String) -> bool, changes: &[EarlyChange]) -> Option<Kind> {
    // Match by address or URL, because a member gets a new node ID when it starts.
    let matches =
        |change: &&EarlyChange| change.rpc_addr == member.info.rpc_addr || change.peer_urls.iter().any(&is_own_url);
    let addition = |change| match EarlyChange::kind(change) {
        Kind::Update => additions(changes).find(|added| added.node_id == change.node_id),
        _ => Some(change),
    };
    latest(changes.iter().filter(matches).filter_map(addition)).map(EarlyChange::kind)
}

/// Returns the `urls` that match a peer URL of `member` in scheme and host, ignoring the port. Returns none unless the
/// member's peer port had to be guessed during an upgrade.
pub(super) fn urls_on_same_host(member: &Member, urls: &[String]) -> Vec<String> {
    if !member.info.etcd.as_ref().is_some_and(|label| label.has_guessed_port) {
        return Vec::new();
    }
    let without_port = |url: &String| url.parse().ok().map(|url: Url| (url.is_tls, url.address.host));
    let hosts: Vec<_> = member.info.peer_urls().iter().filter_map(without_port).collect();
    urls.iter().filter(|url| without_port(url).is_some_and(|host| hosts.contains(&host))).cloned().collect()
}

/// Returns the latest saved `member update` for `member`. Ignores updates whose address differs from the member's
/// newest address in the Raft log.
fn last_update<'a>(member: &Member, changes: &'a [EarlyChange]) -> Option<&'a EarlyChange> {
    let info = &member.info;
    let address = if info.next_rpc_addr.is_empty() { &info.rpc_addr } else { &info.next_rpc_addr };
    let updates = changes.iter().filter(|change| change.kind() == Kind::Update && change.node_id == member.node_id);
    latest(updates.filter(|update| update.rpc_addr == *address))
}

fn additions(changes: &[EarlyChange]) -> impl Iterator<Item = &EarlyChange> {
    changes.iter().filter(|change| matches!(change.kind(), Kind::Add | Kind::AddLearner))
}

fn latest<'a>(changes: impl Iterator<Item = &'a EarlyChange>) -> Option<&'a EarlyChange> {
    changes.max_by_key(|change| change.time_ms)
}

/// Replaces the host in `url` with the host of `address`.
fn with_host_of(url: &str, address: &str) -> Option<String> {
    let url: Url = url.parse().ok()?;
    Some(Url { address: HostPort { host: host_of(address)?, port: url.address.port }, ..url }.to_string())
}
