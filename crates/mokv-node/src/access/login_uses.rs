//! Keeps a login valid while it is used, without log entries.
//!
//! Each node has a table of when logins were last used. After a change, it sends the table to the other members and
//! saves it to a file, so that a token outlasts the node that served it and a restart of all nodes. A node that has
//! missed a use asks the other members before it refuses a token.
//!
//! The times are those of the voters' wall clocks. Cluster time would not do: without writes, it falls behind at a
//! failover and leaps ahead after a full stop.
//!
//! The table only postpones the expiry of a token. It cannot revive a login that the access rules have ended.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use mokv_base::environment::disk;
use mokv_base::problems::{self, Problem, Tracker};
use mokv_base::types::units::millis;
use mokv_proto::internal::{LoginUse, LoginUses, UserLoginUses};
use mokv_raft::peer::RpcTarget;
use mokv_store::access::Principal;
use prost::Message;
use tokio::time::{sleep, timeout};

use crate::Node;

/// The fixed lifetime of a token, and the default for how long any other token may be unused. Every token's
/// `expires_ms` is this long after its login, so that login IDs have the order of the logins.
pub(super) const TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);

const FILE_NAME: &str = "logins";

/// Maximum number of logins in the table, for all users together.
const LOGINS_MAX: usize = 65_536;

/// A login's use is recorded at most this many times within the lifetime of a token. A brief login therefore takes no
/// memory. An unused token lasts one such interval longer, so that it never expires early.
const RECORDS_PER_TTL: u64 = 16;

/// Minimum interval between two rounds of sending and saving the table.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

/// The Unix time in milliseconds at which each login was last used, by user and login ID.
#[derive(Debug, Default)]
pub(super) struct LastUses(BTreeMap<String, BTreeMap<u64, u64>>);

impl LastUses {
    /// Returns 0 if no use is recorded.
    fn get(&self, user: &str, login: u64) -> u64 {
        self.0.get(user).and_then(|logins| logins.get(&login)).copied().unwrap_or(0)
    }

    /// Records the later of each known and given use. Returns whether the table has changed.
    ///
    /// At the limit, the user with the most logins loses the half that was used least recently.
    fn merge(&mut self, uses: &LoginUses) -> bool {
        let mut is_changed = false;
        for UserLoginUses { user, logins } in &uses.users {
            for &LoginUse { login, used_ms } in logins {
                if used_ms > self.get(user, login) {
                    self.0.entry(user.clone()).or_default().insert(login, used_ms);
                    is_changed = true;
                }
            }
        }
        while self.0.values().map(BTreeMap::len).sum::<usize>() > LOGINS_MAX
            && let Some(most) = self.0.values_mut().max_by_key(|logins| logins.len())
        {
            let mut times: Vec<u64> = most.values().copied().collect();
            let median = *times.select_nth_unstable(most.len() / 2).1;
            most.retain(|_, used_ms| *used_ms > median);
        }
        is_changed
    }

    /// Returns the logins in `uses` for which the table has a later use.
    fn later_than(&self, mut uses: LoginUses) -> LoginUses {
        for UserLoginUses { user, logins } in &mut uses.users {
            logins.retain_mut(|given| {
                let known = self.get(user, given.login);
                std::mem::replace(&mut given.used_ms, known) < known
            });
        }
        uses
    }

    fn remove_before(&mut self, oldest_ms: u64) {
        self.0.values_mut().for_each(|logins| logins.retain(|_, used_ms| *used_ms >= oldest_ms));
        self.0.retain(|_, logins| !logins.is_empty());
    }

    fn encode(&self) -> LoginUses {
        let users = self.0.iter().map(|(user, logins)| UserLoginUses {
            user: user.clone(),
            logins: logins.iter().map(|(&login, &used_ms)| LoginUse { login, used_ms }).collect(),
        });
        LoginUses { users: users.collect() }
    }
}

/// Returns the maximum time in milliseconds from a valid token's last recorded use until now.
fn unused_ms_max(ttl_ms: u64) -> u64 {
    ttl_ms.saturating_add(ttl_ms / RECORDS_PER_TTL)
}

fn one_use(user: &str, login: u64, used_ms: u64) -> LoginUses {
    LoginUses { users: vec![UserLoginUses { user: user.to_owned(), logins: vec![LoginUse { login, used_ms }] }] }
}

impl Node {
    /// Records that the caller's login is in use. Returns `false` instead if its token has been unused for too long.
    ///
    /// Without `issued_ms`, the Unix time of the login is estimated from the cluster time in its ID. The token's own
    /// `ttl_ms` counts if it is shorter than this node's setting.
    pub(crate) fn use_login(&self, principal: &Principal, issued_ms: Option<u64>, ttl_ms: Option<u64>) -> bool {
        let Principal::User { name, login, .. } = principal else { return true };
        if !login.has_token() {
            return true;
        }
        let (now, id) = (self.time(), u64::from(*login));
        let now_ms = millis(now.unix_time);
        let age = (now.cluster_time + TOKEN_TTL).saturating_duration_since(login.expires());
        let issued_ms = issued_ms.unwrap_or_else(|| now_ms.saturating_sub(millis(age)));
        let last_ms = self.inner.logins.uses.borrow().get(name, id).max(issued_ms);
        let unused_ms = now_ms.saturating_sub(last_ms);
        let ttl_ms = ttl_ms.unwrap_or(u64::MAX).min(millis(self.token_ttl()));
        if unused_ms > unused_ms_max(ttl_ms) {
            return false;
        }
        let is_due = unused_ms > ttl_ms / RECORDS_PER_TTL;
        if is_due && self.store().access().check_login(principal).is_ok() {
            self.merge_login_uses(&one_use(name, id, now_ms));
        }
        true
    }

    /// Asks the other members when `token` was last used, until one answer makes it valid.
    pub(super) async fn ask_about_token(&self, token: &str) {
        let Some(Principal::User { name, login, .. }) = self.login_of(token) else { return };
        let mut answers = self.exchange_login_uses(&one_use(&name, login.into(), 0));
        while self.user_of(token).is_err() && answers.next().await.is_some() {}
    }

    /// Records the uses that a member has sent, and returns the later uses of the same logins.
    pub(crate) fn answer_login_uses(&self, uses: LoginUses) -> LoginUses {
        self.merge_login_uses(&uses);
        self.inner.logins.uses.borrow().later_than(uses)
    }

    /// Loads the table that an earlier run has saved. A failure is only recorded, because clients can log in again.
    pub(crate) async fn load_login_uses(&self) {
        let (disk, path) = (self.data_dir().disk(), self.logins_path());
        let loading = async move { LoginUses::decode(&*disk::read(&*disk, &path).await?).map_err(io::Error::other) };
        match self.tasks().run_disk("logins", loading).await {
            Ok(uses) => self.merge_login_uses(&uses),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let what = format!("could not load {}, so some logins may expire early", self.logins_path().display());
                problems::report(Problem::Permissions, format_args!("{what}: {error}"));
            }
        }
    }

    /// Sends and saves the table whenever it or the membership has changed. Runs until the node stops.
    pub(crate) async fn share_login_uses(self) {
        let table = &self.inner.logins.uses;
        let (mut changes, mut members) = (table.subscribe(), self.raft().membership_changes());
        let mut tracker = Tracker::new(Problem::Permissions);
        loop {
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                Some(()) = members.next() => {}
            }
            if let Some(now) = self.majority_time() {
                table.send_modify(|table| {
                    table.remove_before(millis(now).saturating_sub(unused_ms_max(millis(self.token_ttl()))))
                });
            }
            let uses = changes.borrow_and_update().encode();
            if uses.users.is_empty() {
                continue;
            }
            let (disk, path, bytes) = (self.data_dir().disk(), self.logins_path(), uses.encode_to_vec());
            let saving = async move { disk::write_atomically(&*disk, &path, &bytes).await };
            let (_, saved) =
                tokio::join!(self.exchange_login_uses(&uses).count(), self.tasks().run_disk("logins", saving));
            tracker.check("could not save the logins in use, so some may expire at a restart of all nodes", saved);
            sleep(SHARE_INTERVAL).await;
        }
    }

    /// Sends `uses` to the other members and records their answers. The stream yields once for each member.
    fn exchange_login_uses(&self, uses: &LoginUses) -> impl Stream<Item = ()> + Unpin + use<> {
        let others = self.raft().members().into_iter().filter(|member| member.node_id != self.node_id());
        let exchanges = others.map(|member| {
            let peer = self.peer(&RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr });
            let (node, uses) = (self.clone(), uses.clone());
            async move {
                if let Ok(Ok(later)) = timeout(node.raft().answer_timeout(), peer.logins(uses)).await {
                    node.merge_login_uses(&later);
                }
            }
        });
        exchanges.collect::<FuturesUnordered<_>>()
    }

    fn merge_login_uses(&self, uses: &LoginUses) {
        self.inner.logins.uses.send_if_modified(|table| table.merge(uses));
    }

    fn logins_path(&self) -> PathBuf {
        self.data_dir().path().join(FILE_NAME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_use_counts() {
        let mut table = LastUses::default();
        assert!(table.merge(&one_use("ann", 7, 50)));
        assert!(!table.merge(&one_use("ann", 7, 40)) && !table.merge(&one_use("ann", 8, 0)));
        assert_eq!(table.later_than(one_use("ann", 7, 0)), one_use("ann", 7, 50));
        assert_eq!(table.later_than(one_use("bob", 7, 0)).users[0].logins, []);
        table.remove_before(50);
        assert_eq!(table.encode(), one_use("ann", 7, 50));
        table.remove_before(51);
        assert_eq!(table.encode(), LoginUses::default());
    }

    #[test]
    fn the_limit_affects_only_the_user_with_the_most_logins() {
        let mut table = LastUses::default();
        table.merge(&one_use("ann", 1, 1));
        table.merge(&one_use("script", 1, u64::MAX));
        (2..3 * LOGINS_MAX as u64).for_each(|login| assert!(table.merge(&one_use("script", login, login))));
        assert!(table.0["script"].len() < LOGINS_MAX);
        assert_eq!([table.get("ann", 1), table.get("script", 1), table.get("script", 2)], [1, u64::MAX, 0]);
    }
}
