//! The logins that users have ended. This module performs no I/O.
//!
//! An ended login never becomes valid again. It stays listed for ever, because a token in use does not expire and an
//! open stream outlasts its token. The list has a fixed limit, at which more logins end instead.

use std::collections::{BTreeMap, BTreeSet};

use mokv_proto::internal::{Token, UserLogouts};

use crate::ClusterTime;

/// Maximum number of ended logins that are listed one by one, for all users together.
const LOGINS_MAX: usize = 4096;

/// Number of bits of a token's nonce that are part of a [`LoginId`].
const NONCE_BITS: u32 = u16::BITS;

/// Identifies one login of a user. IDs are ordered by the time of the login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoginId(pub(super) u64);

impl LoginId {
    /// The ID of a caller that has no token, and therefore cannot log out.
    pub const NONE: Self = Self(0);

    /// Like [`LoginId::NONE`], for a caller whose password was checked against rules that may be outdated. Any change
    /// of the password ends such a login, because the change may have come first.
    pub const UNCONFIRMED: Self = Self(1);

    /// Returns the ID of the login that issued `token`.
    pub fn of(token: &Token) -> Self {
        Self((token.expires_ms << NONCE_BITS) | (u64::from(token.nonce) % (1 << NONCE_BITS)))
    }

    /// Returns the `expires_ms` of the login's token.
    pub fn expires(self) -> ClusterTime {
        ClusterTime::from_millis(self.0 >> NONCE_BITS)
    }

    /// Returns whether the login has issued a token.
    pub fn has_token(self) -> bool {
        self.0 >> NONCE_BITS > 0
    }
}

impl From<LoginId> for u64 {
    fn from(login: LoginId) -> Self {
        login.0
    }
}

/// The ended logins of each user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Logouts(BTreeMap<String, Ended>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Ended {
    /// All logins with this ID or a lower one have ended.
    up_to: u64,
    /// The higher IDs of logins that have ended.
    logins: BTreeSet<u64>,
}

impl Logouts {
    pub(super) fn decode(users: Vec<UserLogouts>) -> Self {
        let ended = |UserLogouts { user, up_to, logins }| (user, Ended { up_to, logins: BTreeSet::from_iter(logins) });
        Self(users.into_iter().map(ended).collect())
    }

    pub(super) fn encode(&self) -> Vec<UserLogouts> {
        let users = self.0.iter().map(|(user, ended)| UserLogouts {
            user: user.clone(),
            up_to: ended.up_to,
            logins: ended.logins.iter().copied().collect(),
        });
        users.collect()
    }

    /// Returns whether `user` has logged out of `login`.
    pub(super) fn contains(&self, user: &str, login: LoginId) -> bool {
        let has_ended = |ended: &Ended| login.0 <= ended.up_to || ended.logins.contains(&login.0);
        login.has_token() && self.0.get(user).is_some_and(has_ended)
    }

    /// Ends a login. At the limit, the user with the most logouts also loses all logins that are older than the oldest
    /// listed one.
    pub(super) fn insert(&mut self, user: &str, login: LoginId) {
        if self.contains(user, login) {
            return;
        }
        self.0.entry(user.to_owned()).or_default().logins.insert(login.0);
        if self.0.values().map(|ended| ended.logins.len()).sum::<usize>() > LOGINS_MAX
            && let Some(most) = self.0.values_mut().max_by_key(|ended| ended.logins.len())
            && let Some(first) = most.logins.pop_first()
        {
            most.up_to = first;
        }
    }

    /// Drops the logouts of a deleted user, whose tokens are invalid anyway.
    pub(super) fn remove_user(&mut self, user: &str) {
        self.0.remove(user);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(expires_ms: u64, nonce: u32) -> LoginId {
        LoginId::of(&Token { expires_ms, nonce, ..Token::default() })
    }

    #[test]
    fn a_logout_ends_one_login() {
        let mut logouts = Logouts::default();
        logouts.insert("ann", login(50, 1));
        assert!(logouts.contains("ann", login(50, 1)) && !logouts.contains("bob", login(50, 1)));
        for other in [login(50, 2), login(49, 1), LoginId::NONE] {
            assert!(!logouts.contains("ann", other), "{other:?}");
        }
    }

    #[test]
    fn the_limit_revives_no_login_and_affects_only_the_user_with_the_most_logouts() {
        let mut logouts = Logouts::default();
        logouts.insert("ann", login(2, 0));
        let mut ended = (10..).take(LOGINS_MAX + 5).map(|expires_ms| login(expires_ms, 7));
        ended.clone().for_each(|login| logouts.insert("script", login));
        let stored = logouts.encode();
        assert_eq!(stored.iter().map(|user| user.logins.len()).sum::<usize>(), LOGINS_MAX);
        let logouts = Logouts::decode(stored);
        assert!(ended.all(|login| logouts.contains("script", login)));
        assert!(!logouts.contains("script", login(100, 8)) && !logouts.contains("script", LoginId::NONE));
        assert!(logouts.contains("ann", login(2, 0)) && !logouts.contains("ann", login(1, 0)));
    }
}
