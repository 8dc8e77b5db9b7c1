//! Authorizes requests and updates the access rules.
//!
//! The leader authorizes writes. A read is authorized by the node that serves it, once that node's state is fresh
//! enough. See [`access`](mokv_store::access) for why this is safe while the rules are changing.

pub(crate) mod admission;
pub(crate) mod login;
mod login_turns;
mod login_uses;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mokv_base::environment::mutants::mutant;
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::error::RequestError;
use mokv_proto::internal;
use mokv_proto::internal::access_rules::Mode;
use mokv_store::KeyRange;
use mokv_store::access::{AUDIT, Access, BACKUP, Needs, Principal, ROOT, Rights, Rules, RulesError, is_of_client};
use mokv_store::command::{self, Command, Op, OutcomeResult, Rejection};
use tokio::time::{Instant, sleep, timeout_at};

use crate::watches::{TooManyWatchers, Watcher};
use crate::{Freshness, Node, Readiness};

/// Interval between attempts to enable permissions. An attempt fails if any member is down or accepts non-TLS
/// connections.
const BEGIN_INTERVAL: Duration = Duration::from_secs(1);

/// How long a call waits for a cluster that has just formed or been upgraded to reach the feature level that it needs.
pub(crate) const LEVEL_PATIENCE: Duration = Duration::from_secs(3);

/// Warning that is logged and shown in the node status when `auth: true` is set but the cluster has permissions
/// disabled.
const AUTH_IS_OFF: &str = "auth is true, but permissions are off, so every client may read and write everything. \
                           Switch them on with mokv auth enable, or remove the setting auth";

/// Warning for a node that does not require TLS although its data has permissions enabled, as after a restore.
const PERMISSIONS_NEED_TLS: &str = "permissions are on, but this node does not require TLS, and accepts no password \
                                    without it. Set up TLS with tls-mode set to require, or on a single node set \
                                    plain-clients to all (MOKV_PLAIN_CLIENTS=all)";

/// Enables permissions in a new cluster that is configured with `auth: true`. If the cluster already has data,
/// permissions stay disabled so that existing clients are not suddenly locked out.
///
/// This task also runs on followers, because the leader may not have `auth: true` set.
pub(crate) async fn begin(node: Node) {
    let mut tracker = Tracker::new(Problem::Permissions);
    loop {
        sleep(BEGIN_INTERVAL).await;
        // Submit a no-op change to the access rules. In a new cluster, `change_rules` also enables permissions as part
        // of the first change.
        let begun =
            node.change_rules(&Principal::Node, |_| Ok(()), Instant::now() + node.limits().request_timeout).await;
        match begun {
            Ok(()) if node.store().has_permissions() => return tracker.succeed(),
            Ok(()) => return tracing::warn!("{AUTH_IS_OFF}"),
            // The cluster has not formed yet. Retry without logging, because the readiness check already reports the
            // missing leader.
            Err(RequestError::NoLeader { .. } | RequestError::ReadTimeout { .. }) => {}
            // Do not warn that enabling permissions failed, because they are already on. This error occurs on a
            // restored node, which refuses writes for its first few seconds.
            Err(_) if node.store().has_permissions() => {}
            Err(error) => {
                tracker.fail(format_args!("failed to enable permissions, so this new cluster rejects clients: {error}"))
            }
        }
    }
}

impl Node {
    /// Returns whether the cluster is new and still waiting to be restored from its backup. All client requests are
    /// rejected in this state.
    pub fn awaits_restore(&self) -> bool {
        self.store().awaits_restore(self.options().begins_with_backup)
    }

    /// Returns whether a new cluster with `auth: true` is still waiting for permissions to be enabled.
    ///
    /// The cluster rejects all client requests until permissions are turned on or explicitly turned off. Adding users
    /// or roles does not end the wait.
    pub fn awaits_permissions(&self) -> bool {
        if !self.options().begins_with_permissions || self.store().has_permissions() {
            return false;
        }
        let access = self.store().access();
        let has_choice = !access.rules().is_off_by_default() || (mutant!(UserOpensNewCluster) && access.version() > 0);
        !has_choice && !self.store().stats().is_taken()
    }

    /// Refuses to add a member if this node is standalone.
    pub fn check_takes_peers(&self) -> Result<(), RequestError> {
        let reason = "this node accepts no peers: a cluster needs TLS between its nodes. See docs/security.md";
        if self.options().is_standalone { Err(RequestError::Refused(reason.into())) } else { Ok(()) }
    }

    /// Returns a warning for the operator if the permissions do not fit this node's settings.
    pub(crate) fn access_warning(&self) -> Option<&'static str> {
        if !self.options().requires_tls && self.store().access().rules().mode() == Mode::On {
            return Some(PERMISSIONS_NEED_TLS);
        }
        let is_off = self.options().begins_with_permissions && !self.store().has_permissions();
        (is_off && !self.awaits_permissions()).then_some(AUTH_IS_OFF)
    }

    /// Authorizes a request against this node's copy of the access rules. Returns the version of the rules, which the
    /// caller stores in the command.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Unauthenticated`] or [`RequestError::PermissionDenied`] if access is denied.
    pub fn authorize(&self, principal: &Principal, needs: impl FnOnce() -> Needs) -> Result<u64, RequestError> {
        if !self.awaits_restore() {
            return self.check_permissions(principal, needs);
        }
        // Until the restore finishes, allow only callers with a node certificate, because the users are still in the
        // backup.
        if *principal == Principal::Node { Ok(self.store().access().version()) } else { Err(self.restoring()) }
    }

    /// Checks that `principal` has the permissions in `needs`, and returns the version of the access rules. Unlike
    /// [`Node::authorize`], this also works while the cluster is waiting to be restored.
    fn check_permissions(&self, principal: &Principal, needs: impl FnOnce() -> Needs) -> Result<u64, RequestError> {
        if !self.store().has_permissions() {
            // A password admits a client even while permissions are off, except under etcd's flags, which ignore it then.
            if matches!(principal, Principal::User { password: 1.., .. }) && self.options().etcd.is_none() {
                self.store().access().check_login(principal)?;
            }
            return match *principal != Principal::Node && self.awaits_permissions() {
                true => Err(no_permissions_yet()),
                false => Ok(0),
            };
        }
        let access = self.store().access();
        let denied = match self.look(&access, principal, &needs()) {
            Ok(()) => return Ok(access.version()),
            Err(denied) => denied,
        };
        if access.rules().mode() == Mode::ReportOnly {
            access.check_login(principal)?;
            tracing::info!(target: AUDIT, user = %principal, result = "would be refused", detail = %denied);
            return Ok(access.version());
        }
        Err(denied)
    }

    /// Returns whether the caller has the permissions in `needs`. Unlike [`Node::authorize`], this logs nothing, so use
    /// it to filter the items in a report.
    pub fn may(&self, principal: &Principal, needs: &Needs) -> bool {
        let access = self.store().access();
        access.rules().mode() != Mode::On || self.look(&access, principal, needs).is_ok()
    }

    /// Fails while the cluster awaits its restore.
    pub(crate) fn check_has_data(&self) -> Result<(), RequestError> {
        if self.awaits_restore() { Err(self.restoring()) } else { Ok(()) }
    }

    /// Returns whether permissions are checked. That includes report-only mode, in which violations are only logged.
    pub fn has_permissions(&self) -> bool {
        self.store().has_permissions()
    }

    /// Returns a number that rises with every change of the access rules.
    pub fn access_version(&self) -> u64 {
        self.store().access().version()
    }

    fn restoring(&self) -> RequestError {
        // If there is no leader, report that instead of the pending restore. The restore may be complete, but a
        // restarted node may not know that until it has a leader.
        let reason = match &self.health().verdict().readiness {
            Readiness::NoLeader(reason) => reason.clone(),
            _ => self.inner.backup.restore_reason(),
        };
        RequestError::Unavailable { reason }
    }

    /// Rejects data writes until a new cluster has been restored and has enabled permissions, even if the caller has a
    /// node certificate. A cluster with data no longer counts as new, so an early write would skip both steps.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Unavailable`] until both steps are done.
    pub(crate) fn check_takes_data(&self, command: &Command) -> Result<(), RequestError> {
        let prepares = matches!(command.op, Some(Op::SetAccess(_) | Op::BeginRevisions(_)));
        if prepares || !command.op.as_ref().is_some_and(is_of_client) {
            Ok(())
        } else if self.awaits_restore() {
            Err(self.restoring())
        } else if self.awaits_permissions() {
            Err(no_permissions_yet())
        } else {
            Ok(())
        }
    }

    /// Authorizes a read of a single key. Like [`Node::authorize`], but much cheaper when the read is allowed.
    ///
    /// # Errors
    ///
    /// See [`Node::authorize`].
    pub fn authorize_read(&self, principal: &Principal, key: &[u8]) -> Result<(), RequestError> {
        let may = |rights: Option<&Rights>| rights.is_none_or(|rights| rights.may_read(key));
        if self.store().has_permissions()
            && self.store().access().rights(principal).is_ok_and(may)
            && !self.awaits_restore()
        {
            return Ok(());
        }
        self.authorize(principal, || Needs::read(KeyRange::key(Bytes::copy_from_slice(key)))).map(drop)
    }

    fn look(&self, access: &Access, principal: &Principal, needs: &Needs) -> Result<(), RequestError> {
        let rights = access.rights(principal).map_err(RequestError::from)?;
        let Some(rights) = rights else { return Ok(()) };
        let name = principal.user().map(|name| &**name).unwrap_or_default();
        let forbidden = |what: String| Err(RequestError::PermissionDenied(format!("user {name:?} may not {what}")));
        if let Some(missing) = rights.missing(needs) {
            return forbidden(missing);
        }
        if rights.is_root {
            return Ok(());
        }
        // Keep the lease's keys out of error messages, because the caller may not be allowed to read them.
        if !needs.read_leases.iter().all(|lease_id| self.store().has_lease_within(*lease_id, &rights.read)) {
            return forbidden("read all keys of the lease".into());
        }
        let may_write_keys_of = |lease_id| self.store().has_lease_within(lease_id, &rights.write);
        for lease_id in &needs.leases {
            match self.store().lease_owner(*lease_id) {
                Some(owner) if *owner == *name => {}
                Some(_) => return forbidden(format!("use lease {lease_id}: it belongs to another user")),
                // A lease has no owner if it was granted before permissions were enabled. Allow the request if the user
                // may delete all keys attached to the lease.
                None if may_write_keys_of(*lease_id) => {}
                None => {
                    return forbidden(format!(
                        "use lease {lease_id}: it has no owner and holds keys that the user may not write"
                    ));
                }
            }
        }
        if let Some(lease_id) = needs.ended_leases.iter().find(|lease_id| !may_write_keys_of(**lease_id)) {
            return forbidden(format!("revoke lease {lease_id}: it holds keys that the user may not delete"));
        }
        match needs.session.map(|client_id| (client_id, self.store().session_owner(client_id))) {
            Some((_, Some(owner))) if *owner == *name => Ok(()),
            Some((client_id, Some(_))) => forbidden(format!("use session {client_id}: it belongs to another user")),
            // The session has no owner, so its cached responses could belong to another user. Reject the session as
            // expired to avoid leaking them.
            Some((_, None)) => Err(RequestError::Rejected(Rejection::SessionExpired)),
            None => Ok(()),
        }
    }

    /// Starts a watch for `principal`, whose permission to read `range` must be checked separately.
    ///
    /// # Errors
    ///
    /// Fails if the user has reached its share of the watch limit.
    pub fn watch(&self, principal: &Principal, range: KeyRange, after: u64) -> Result<Watcher, TooManyWatchers> {
        let mut watcher = self.watches().watch(range, after);
        if let Some(user) = principal.user().filter(|_| self.store().access().rules().mode() == Mode::On) {
            self.watches().assign(&mut watcher, user, self.account().watches_max())?;
        }
        Ok(watcher)
    }

    /// Returns the next chunk of a lease's keys, if the caller may read all of its keys. See [`Store::lease_keys`](mokv_store::Store::lease_keys).
    ///
    /// # Errors
    ///
    /// Fails if the lease does not exist, or as [`Node::authorize`] does.
    pub fn lease_keys(&self, principal: &Principal, lease_id: u64, from: Bytes) -> Result<Vec<Bytes>, RequestError> {
        let mut keys =
            self.store().lease_keys(lease_id, from).ok_or(RequestError::Rejected(Rejection::LeaseNotFound))?;
        self.authorize(principal, || Needs { read_leases: vec![lease_id], ..Needs::default() })?;
        // A key may have left the lease between the read and the check.
        keys.retain(|key| self.authorize_read(principal, key).is_ok());
        Ok(keys)
    }

    /// Returns whether the caller may see hashes of the whole store, such as the state hash. These hashes are
    /// restricted because they can be used to confirm a guessed value.
    pub fn may_see_fingerprints(&self, principal: &Principal) -> bool {
        if self.awaits_restore() {
            return *principal == Principal::Node;
        }
        if !self.store().has_permissions() {
            return true;
        }
        let access = self.store().access();
        let has = |rights: &Rights, needs| rights.missing(&needs).is_none();
        access.rights(principal).is_ok_and(|rights| {
            rights.is_none_or(|rights| has(rights, Needs::read(KeyRange::all())) || has(rights, Needs::role(BACKUP)))
        })
    }

    /// Applies `edit` to the access rules. If the rules change concurrently, `edit` is called again on the new rules.
    ///
    /// In a new cluster with `auth: true`, the first change also enables permissions in the same log entry, unless
    /// `edit` sets the mode explicitly.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn change_rules(
        &self,
        principal: &Principal,
        edit: impl Fn(&mut Rules) -> Result<(), RulesError>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        loop {
            let access = self.newest_access(deadline).await?;
            let mut rules = access.rules().clone();
            edit(&mut rules)?;
            if self.awaits_permissions() && rules.is_off_by_default() && !mutant!(UserOpensNewCluster) {
                rules.set_mode(Mode::On);
            }
            if rules == *access.rules() {
                return Ok(());
            }
            if rules.mode() == Mode::On && access.rules().mode() != Mode::On {
                self.check_all_require_tls(deadline).await?;
            }
            if self.options().needs_root_user && locks_out(&rules) && !locks_out(access.rules()) {
                let reason = "this change would leave no user with the root role, so nobody could manage the cluster: give another user that role first";
                return Err(RequestError::Refused(reason.into()));
            }
            if self.replace_access(principal, &access, &rules, access.token_key().clone(), deadline).await? {
                return Ok(());
            }
        }
    }

    /// Waits briefly for the cluster to reach the feature `level`. `feature` names what needs that level.
    ///
    /// # Errors
    ///
    /// Fails while a member runs a release without the feature.
    pub async fn require_level(&self, level: u32, feature: &str, deadline: Instant) -> Result<(), RequestError> {
        let (mut progress, until) = (self.store().progress(), deadline.min(Instant::now() + LEVEL_PATIENCE));
        self.read_barrier(Freshness::LINEARIZABLE, deadline).await?;
        drop(timeout_at(until, progress.wait_for(|_| self.store().feature_level() >= level)).await);
        if self.store().feature_level() < level {
            return Err(RequestError::Refused(format!(
                "a member is down or its release does not support {feature}: upgrade all members, then retry"
            )));
        }
        Ok(())
    }

    /// Returns the latest access rules, using a linearizable read.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn newest_access(&self, deadline: Instant) -> Result<Arc<Access>, RequestError> {
        self.read_barrier(Freshness::LINEARIZABLE, deadline).await?;
        Ok(self.store().access())
    }

    /// Replaces the access rules using compare-and-swap. `read` is the version that the caller last saw. Returns
    /// `false` if the rules have changed since then.
    pub(crate) async fn replace_access(
        &self,
        principal: &Principal,
        read: &Access,
        rules: &Rules,
        token_key: Bytes,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let enforced = rules.mode() == Mode::On;
        let access = internal::Access { version: 0, enforced, rules: rules.encode()?, token_key };
        let outcome = self.write(principal, command::set_access(read.version(), access), deadline).await?;
        Ok(matches!(outcome.result, Some(OutcomeResult::SetAccess(set)) if !set.unmet))
    }

    /// Checks that every member requires TLS, because a client could impersonate a node over a plaintext connection.
    ///
    /// A node that joins after this check requires TLS too, because a leader that requires TLS admits no other node.
    pub async fn check_all_require_tls(&self, deadline: Instant) -> Result<(), RequestError> {
        let refused = |reason: String| Err(RequestError::Refused(format!("cannot enable permissions: {reason}")));
        let members = self.raft().members();
        let asked = members.iter().map(async |member| {
            if member.node_id == self.node_id() {
                return Some(self.options().requires_tls);
            }
            self.identity_of(member, deadline).await.map(|node| node.requires_tls)
        });
        let answers = join_all(asked).await;
        for (member, requires_tls) in members.iter().zip(answers) {
            let name = &member.info.name;
            match requires_tls {
                Some(true) => {}
                Some(false) => {
                    return refused(format!(
                        "{name} accepts connections without TLS, so any client could impersonate a node. Restart it with --tls-dir and \
                         without tls-mode prefer. A single node may instead set plain-clients to all"
                    ));
                }
                None => {
                    return refused(format!("cannot verify that {name} requires TLS, because it is not responding"));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether permissions are enforced although no user has the root role.
fn locks_out(rules: &Rules) -> bool {
    rules.mode() == Mode::On && !rules.users().values().any(|user| user.roles.contains(ROOT))
}

fn no_permissions_yet() -> RequestError {
    RequestError::Unavailable { reason: "permissions are being switched on in this new cluster".into() }
}
