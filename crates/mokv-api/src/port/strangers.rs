//! Limits unauthenticated connections to half of the connection limit, so that they cannot lock out authenticated
//! clients.
//!
//! At the limit, each new connection evicts the oldest unauthenticated one. Legitimate clients authenticate within
//! milliseconds, so they are very unlikely to be evicted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use mokv_base::environment::lock::Locked;
use tokio::sync::oneshot;

/// Registry of the connections that have not made an authenticated request yet. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct UnauthenticatedConnections(Arc<Mutex<Registry>>);

#[derive(Debug)]
struct Registry {
    max: usize,
    next_number: u64,
    /// A close signal for each connection, keyed by sequence number so that the oldest connection comes first.
    connections: BTreeMap<u64, oneshot::Sender<()>>,
}

/// Registration of an unauthenticated connection. Dropping it removes the connection from the registry.
#[derive(Debug)]
pub(crate) struct UnauthenticatedConnection {
    registry: UnauthenticatedConnections,
    number: u64,
    is_known: AtomicBool,
}

impl UnauthenticatedConnections {
    /// Creates a registry for up to `max` connections.
    pub(crate) fn new(max: usize) -> Self {
        Self(Arc::new(Mutex::new(Registry { max, next_number: 0, connections: BTreeMap::new() })))
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.locked()
    }

    /// Registers an unauthenticated connection, evicting the oldest one if the registry is full.
    ///
    /// The returned receiver yields `Ok` if this connection is later evicted. It yields an error if the client
    /// authenticates or disconnects first.
    pub(crate) fn add(&self) -> (UnauthenticatedConnection, oneshot::Receiver<()>) {
        let (close, closed) = oneshot::channel();
        let mut registry = self.lock();
        let number = registry.next_number;
        registry.next_number += 1;
        registry.connections.insert(number, close);
        if registry.connections.len() > registry.max
            && let Some((_, oldest)) = registry.connections.pop_first()
        {
            // Ignore the send error, which means that the client has already disconnected.
            oldest.send(()).unwrap_or_default();
        }
        drop(registry);
        (UnauthenticatedConnection { registry: self.clone(), number, is_known: AtomicBool::new(false) }, closed)
    }
}

impl UnauthenticatedConnection {
    /// Marks the connection as authenticated, so that it can no longer be evicted. Repeated calls are cheap.
    pub(super) fn become_known(&self) {
        if !self.is_known.load(Ordering::Relaxed) && !self.is_known.swap(true, Ordering::Relaxed) {
            self.registry.lock().connections.remove(&self.number);
        }
    }
}

impl Drop for UnauthenticatedConnection {
    fn drop(&mut self) {
        self.become_known();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_oldest_unauthenticated_connection() {
        let strangers = UnauthenticatedConnections::new(2);
        let (known, mut of_known) = strangers.add();
        let (_first, mut of_first) = strangers.add();
        known.become_known();
        let (second, mut of_second) = strangers.add();
        assert!(of_known.try_recv() == Err(oneshot::error::TryRecvError::Closed) && of_first.try_recv().is_err());
        let (_third, _of_third) = strangers.add();
        assert_eq!(of_first.try_recv(), Ok(()), "the oldest is closed");
        drop(second);
        let (_fourth, _of_fourth) = strangers.add();
        assert!(of_second.try_recv().is_err() && strangers.lock().connections.len() == 2);
    }
}
