//! Client methods for cluster administration: status, membership, leadership transfer and prefix limits.

use mokv_proto::LINEARIZABLE;
use mokv_proto::cluster::{
    AddMemberRequest, LeaveRequest, ListMembersRequest, ListMembersResponse, Member, PromoteMemberRequest,
    RemoveMemberRequest, RemovePrefixRequest, SetPrefixRequest, StatusRequest, StatusResponse, TransferLeaderRequest,
};
use mokv_proto::inspect::{
    DiagnoseRequest, DiagnoseResponse, GetUsageRequest, LimitedPrefix, ListPrefixesRequest, PrefixUsage,
};
use tonic::Code;
use tonic::metadata::MetadataValue;

use crate::client::Client;
use crate::error::Error;
use crate::transport::retry::Effect;

/// A change to the rule of a prefix. `None` keeps a setting as it is, and 0 removes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrefixRule {
    /// Maximum number of keys.
    pub max_keys: Option<u64>,
    /// Maximum total size of the keys, the values and the kept versions.
    pub max_bytes: Option<u64>,
    /// Number of versions to keep of each key, including the current one. 0 drops the versions that are kept.
    pub keep_versions: Option<u32>,
}

impl Client {
    /// Returns the node and cluster status, as reported by the first endpoint that responds.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.cluster().status(attempt.request(StatusRequest {})).await
        });
        answer.await
    }

    /// Diagnoses the cluster. Returns the problems found, along with each node's health and recent events.
    ///
    /// The first endpoint that responds collects the reports from the other nodes.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn diagnose(&self) -> Result<DiagnoseResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.inspect().diagnose(attempt.request(DiagnoseRequest {})).await
        });
        answer.await
    }

    /// Returns size and access statistics for the keys under `prefix`, grouped by the next `/`-separated path segment.
    ///
    /// Only the `limit` largest groups are returned. A limit of 0 selects the default of 100.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn usage(&self, prefix: &str, limit: u32) -> Result<Vec<PrefixUsage>, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| {
            let asked = GetUsageRequest { prefix: prefix.to_owned(), limit, ..GetUsageRequest::default() };
            let request = attempt.request(asked);
            async move { attempt.inspect().get_usage(request).await }
        });
        Ok(answer.await?.items)
    }

    /// Returns the prefixes that have a rule and that the caller may read, and how full they are.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn prefixes(&self) -> Result<Vec<LimitedPrefix>, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.inspect().list_prefixes(attempt.request(ListPrefixesRequest {})).await
        });
        Ok(answer.await?.prefixes)
    }

    /// Limits the number of keys under `prefix`, or the total size of their keys and values. `None` keeps a limit as it
    /// is, and 0 removes it. A write that would exceed a limit then fails with [`Error::QuotaExceeded`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::PermissionDenied`] unless the caller has the root role. See [`Error`] for other errors.
    pub async fn set_prefix(&self, prefix: &str, max_keys: Option<u64>, max_bytes: Option<u64>) -> Result<(), Error> {
        self.set_prefix_rule(prefix, PrefixRule { max_keys, max_bytes, keep_versions: None }).await
    }

    /// Like [`Client::set_prefix`], but can also make the prefix keep versions. See [`Client::history`].
    ///
    /// # Errors
    ///
    /// Same as [`Client::set_prefix`].
    pub async fn set_prefix_rule(&self, prefix: &str, rule: PrefixRule) -> Result<(), Error> {
        let PrefixRule { max_keys, max_bytes, keep_versions } = rule;
        let answer = self.ask(Effect::Write, |attempt| async move {
            let asked = SetPrefixRequest { prefix: prefix.to_owned().into(), max_keys, max_bytes, keep_versions };
            attempt.cluster().set_prefix(attempt.request(asked)).await
        });
        answer.await.map(drop)
    }

    /// Removes the rule of `prefix`, and drops the versions that only this rule kept.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`] if the prefix has none. See [`Error`] for other errors.
    pub async fn remove_prefix(&self, prefix: &str) -> Result<(), Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(RemovePrefixRequest { prefix: prefix.to_owned().into() });
            async move { attempt.cluster().remove_prefix(request).await }
        });
        answer.await.map(drop)
    }

    /// Returns all cluster members, both voters and learners.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        Ok(self.members_and_peers().await?.members)
    }

    /// Like [`Client::members`], but includes every acknowledged membership change, which an isolated node may lack.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unavailable`] if no majority is reachable. See [`Error`] for other errors.
    pub async fn latest_members(&self) -> Result<Vec<Member>, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            let mut request = attempt.request(ListMembersRequest {});
            request.metadata_mut().insert(LINEARIZABLE, MetadataValue::from_static("true"));
            attempt.cluster().list_members(request).await
        });
        Ok(answer.await?.members)
    }

    /// Returns the cluster members and all peers that the responding node has discovered through gossip. Peers may
    /// belong to a different cluster, or to no cluster.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn members_and_peers(&self) -> Result<ListMembersResponse, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| async move {
            attempt.cluster().list_members(attempt.request(ListMembersRequest {})).await
        });
        answer.await
    }

    /// Adds the node at `rpc_addr` (`host:port`) to the cluster. The node's data directory must be empty.
    ///
    /// The node joins as a learner and replicates the data. It is then promoted to voter, unless `learner` is `true`.
    /// This call is idempotent.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn add_member(&self, rpc_addr: &str, learner: bool) -> Result<Member, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| {
            let request = attempt.request(AddMemberRequest { rpc_addr: rpc_addr.to_owned(), learner });
            async move { attempt.cluster().add_member(request).await }
        });
        member_of(answer.await?.member)
    }

    /// Promotes a learner to voter. `member` is a node name or ID. This call is idempotent.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn promote_member(&self, member: &str) -> Result<Member, Error> {
        let answer = self.ask(Effect::Harmless, |attempt| {
            let request = attempt.request(PromoteMemberRequest { member: member.to_owned() });
            async move { attempt.cluster().promote_member(request).await }
        });
        member_of(answer.await?.member)
    }

    /// Permanently removes a member from the cluster. `member` is a node name or ID.
    ///
    /// With `force`, the member is removed even if the remaining reachable voters don't form a quorum.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the cluster would lose its quorum. See [`Error`] for other errors.
    pub async fn remove_member(&self, member: &str, force: bool) -> Result<(), Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(RemoveMemberRequest { member: member.to_owned(), force });
            async move { attempt.cluster().remove_member(request).await }
        });
        answer.await.map(drop)
    }

    /// Makes a member leave the cluster permanently and shut down. `member` is a node name or ID. This call is safe to
    /// retry. If the last member leaves, the cluster ends.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the other members would lose their quorum. See [`Error`] for other errors.
    pub async fn leave(&self, member: &str) -> Result<(), Error> {
        self.ask_to_leave(LeaveRequest { member: member.to_owned(), keep_cluster: false }).await
    }

    /// Like [`Client::leave`], but never ends the cluster, even if the other members leave at the same time.
    ///
    /// # Errors
    ///
    /// Also returns [`Error::Refused`] if no other member is left.
    pub async fn leave_unless_last(&self, member: &str) -> Result<(), Error> {
        self.ask_to_leave(LeaveRequest { member: member.to_owned(), keep_cluster: true }).await
    }

    async fn ask_to_leave(&self, request: LeaveRequest) -> Result<(), Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(request.clone());
            async move { attempt.cluster().leave(request).await }
        });
        answer.await.map(drop)
    }

    /// Transfers leadership to another voter and returns the new leader's node ID.
    ///
    /// `to` is a node name or ID. If it is `None`, the voter with the most up-to-date log is chosen.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<u64, Error> {
        let answer = self.ask(Effect::Write, |attempt| {
            let request = attempt.request(TransferLeaderRequest { member: to.unwrap_or_default().to_owned() });
            async move { attempt.cluster().transfer_leader(request).await }
        });
        Ok(answer.await?.leader_id)
    }
}

fn member_of(member: Option<Member>) -> Result<Member, Error> {
    member
        .ok_or_else(|| Error::Unexpected { code: Code::Ok, message: "the response is missing the member field".into() })
}
