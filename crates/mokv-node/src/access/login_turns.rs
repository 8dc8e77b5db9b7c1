//! Fair queuing of login attempts.
//!
//! A password check takes about 40 ms of CPU time, so only one runs at a time. Checks are scheduled round-robin across
//! client addresses, and across users within an address. A client that brute-forces passwords can therefore delay a
//! login from another address by at most one check.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use mokv_base::environment::lock::Locked;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of pending logins from one IP address.
const PENDING_MAX: usize = 1024;

/// IPv6 addresses that share a prefix of this length count as one client, because a client usually controls the whole
/// subnet.
const IPV6_NETWORK_BITS: u32 = 64;

/// Key of a login queue: the client's IP address and an optional user name. Each address has one queue per user, plus a
/// shared queue whose user name is `None`.
type Key = (Option<IpAddr>, Option<Arc<str>>);

/// The queues of all pending logins. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct LoginTurns(Arc<Mutex<BTreeMap<Key, LoginQueue>>>);

#[derive(Debug)]
struct LoginQueue {
    /// Semaphore with a single permit, held by the login at the front of the queue.
    turn: Arc<Semaphore>,
    pending: usize,
}

/// A login's slot in a queue. The queue is removed when its last slot is dropped.
#[derive(Debug)]
struct QueuedLogin {
    turns: LoginTurns,
    key: Key,
    turn: Arc<Semaphore>,
}

/// A login attempt that is waiting for its password check.
#[derive(Debug)]
pub(super) struct PendingLogin {
    of_user: QueuedLogin,
    of_address: QueuedLogin,
}

/// Guard held by the login at the front of a queue. Dropping the guard lets the next login proceed.
#[derive(Debug)]
pub(super) struct Turn {
    _permit: Option<OwnedSemaphorePermit>,
    _place: QueuedLogin,
}

impl LoginTurns {
    /// Enqueues a login attempt. Returns `None` if `address` has too many pending logins.
    pub(super) fn add(&self, address: Option<IpAddr>, user: &str) -> Option<PendingLogin> {
        let address = address.map(network);
        let (of_address, pending) = self.place((address, None));
        (pending <= PENDING_MAX)
            .then(|| PendingLogin { of_user: self.place((address, Some(user.into()))).0, of_address })
    }

    /// Adds a login to the queue for `key`. Returns its slot and the new queue length.
    fn place(&self, key: Key) -> (QueuedLogin, usize) {
        let mut queues = self.lock();
        let new = || LoginQueue { turn: Arc::new(Semaphore::new(1)), pending: 0 };
        let queue = queues.entry(key.clone()).or_insert_with(new);
        queue.pending += 1;
        (QueuedLogin { turns: self.clone(), key, turn: queue.turn.clone() }, queue.pending)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, LoginQueue>> {
        self.0.locked()
    }
}

impl PendingLogin {
    /// Waits in the per-user queue, then in the per-address queue. This order ensures that each user has at most one
    /// login competing in the per-address queue.
    pub(super) async fn turns(self) -> (Turn, Turn) {
        let user = self.of_user.turn().await;
        (user, self.of_address.turn().await)
    }
}

impl QueuedLogin {
    async fn turn(self) -> Turn {
        // `acquire_owned` fails only if the semaphore is closed, which never happens.
        Turn { _permit: self.turn.clone().acquire_owned().await.ok(), _place: self }
    }
}

impl Drop for QueuedLogin {
    fn drop(&mut self) {
        let mut queues = self.turns.lock();
        if let Some(queue) = queues.get_mut(&self.key) {
            queue.pending -= 1;
            if queue.pending == 0 {
                queues.remove(&self.key);
            }
        }
    }
}

fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from(address.to_bits() >> IPV6_NETWORK_BITS << IPV6_NETWORK_BITS).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn address(text: &str) -> Option<IpAddr> {
        Some(text.parse().expect("an address"))
    }

    #[test]
    fn only_the_same_user_at_the_same_address_waits_for_a_turn() {
        let turns = LoginTurns::default();
        let is_free = |from, user| turns.add(address(from), user).expect("room").turns().now_or_never().is_some();
        let (user, of_address) =
            turns.add(address("10.0.0.1"), "alice").expect("room").turns().now_or_never().expect("free");
        assert!(!is_free("10.0.0.1", "bob") && is_free("10.0.0.2", "alice") && is_free("2001:db8::1", "alice"));
        // Simulate the delay after a wrong password, which blocks the user but not the whole address.
        drop(of_address);
        assert!(is_free("10.0.0.1", "bob") && !is_free("10.0.0.1", "alice") && !is_free("::ffff:10.0.0.1", "alice"));
        drop(user);
        assert!(is_free("10.0.0.1", "alice") && turns.lock().is_empty(), "no queue stays behind");
    }

    #[test]
    fn one_address_has_a_limit_and_a_network_counts_as_one() {
        let turns = LoginTurns::default();
        let pending: Vec<_> =
            (0..PENDING_MAX).map(|number| turns.add(address(&format!("2001:db8::{number:x}")), "alice")).collect();
        assert!(pending.iter().all(Option::is_some) && turns.add(address("2001:db8::"), "bob").is_none());
        assert!(turns.add(address("2001:db8:0:1::"), "bob").is_some());
    }
}
