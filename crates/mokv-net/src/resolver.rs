//! [`Resolver`] looks up host names in the background, and remembers the answers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io, thread};

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// An answer is reused for this many times as long as its lookup took, so that few connections wait for a slow name
/// server. Each reuse also begins a lookup, because the answer may be wrong.
const REUSE_FACTOR: u32 = 4;

/// Timeout for a lookup whose last good answer can replace it. A healthy name server answers well within this time.
const RECALL_TIMEOUT: Duration = Duration::from_millis(50);

/// A lookup that takes this long counts as a problem.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);

/// Looks up host names, one lookup per name at a time. Clones share their answers.
#[derive(Clone)]
pub struct Resolver {
    look_up: Arc<dyn Fn(String, Reply) + Send + Sync>,
    /// A name's channel notifies its receivers only when a lookup ends.
    names: Arc<Mutex<BTreeMap<String, watch::Sender<Name>>>>,
}

#[derive(Default)]
struct Name {
    /// When the latest lookup began.
    began: Option<Instant>,
    is_pending: bool,
    /// The duration of the latest lookup that has ended.
    took: Duration,
    /// The time until which its answer is reused, if it had one.
    reused_until: Option<Instant>,
    /// Why that lookup failed.
    error: Option<String>,
    /// The latest answer that had addresses. Their ports are 0.
    last_good: Vec<SocketAddr>,
    /// Number of answers that lacked an address of the answer before.
    moves: u64,
    /// Whether [`Resolver::resolve_or_recall`] has been called for this name.
    is_recalled: bool,
}

/// Takes the result of a lookup. Dropping it fails the lookup.
pub struct Reply {
    name: watch::Sender<Name>,
    result: io::Result<Vec<SocketAddr>>,
}

impl Reply {
    /// Ends the lookup. The ports of the addresses are ignored.
    pub fn send(mut self, result: io::Result<Vec<SocketAddr>>) {
        self.result = result;
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.name.send_modify(|name| {
            (name.is_pending, name.took) = (false, name.began.map_or(Duration::ZERO, |began| began.elapsed()));
            name.error = match &mut self.result {
                Ok(addresses) if addresses.is_empty() => Some("the name has no address".into()),
                Ok(addresses) => {
                    name.moves +=
                        u64::from(name.last_good.iter().any(|old| addresses.iter().all(|new| new.ip() != old.ip())));
                    name.last_good = std::mem::take(addresses);
                    None
                }
                Err(error) => Some(error.to_string().replace("failed to lookup address information: ", "")),
            };
            name.reused_until = name.error.is_none().then(|| Instant::now() + name.took * REUSE_FACTOR);
        });
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// Creates a resolver that asks the operating system.
    pub fn system() -> Self {
        // Use a plain thread, because a tokio runtime waits for its blocking tasks when it shuts down. If the thread
        // cannot start, dropping `reply` reports the failure.
        Self::new(|host, reply| {
            let look_up = move || reply.send((host, 0).to_socket_addrs().map(Iterator::collect));
            drop(thread::Builder::new().name("lookup".into()).spawn(look_up));
        })
    }

    /// Creates a resolver that begins each lookup by calling `look_up`, which must not block.
    pub fn new(look_up: impl Fn(String, Reply) + Send + Sync + 'static) -> Self {
        Self { look_up: Arc::new(look_up), names: Arc::default() }
    }

    /// Returns the current addresses of `address`, which is `host:port`. The lookup goes on if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if `address` has no port, or if the lookup fails or finds no address.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        self.find(address, false).await
    }

    /// Like [`Resolver::resolve`], but returns the last good answer if the lookup is slow or fails.
    ///
    /// Another machine may have taken over such an address, so the caller must check whom it reaches.
    ///
    /// # Errors
    ///
    /// Fails like [`Resolver::resolve`], unless the name has a good answer.
    pub async fn resolve_or_recall(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        self.find(address, true).await
    }

    async fn find(&self, address: &str, recalls: bool) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or_else(|| io::Error::other(format!("{address:?} is not HOST:PORT")))?;
        let name = self.name(host);
        name.send_if_modified(|name| {
            name.is_recalled |= recalls;
            false
        });
        let can_recall = recalls && !name.borrow().last_good.is_empty();
        self.refresh(host, can_recall.then_some(RECALL_TIMEOUT)).await;
        let name = name.borrow();
        if let Some(error) = name.error.as_ref().filter(|_| !can_recall) {
            return Err(io::Error::other(format!("the lookup of {host} failed: {error}")));
        }
        let mut addresses = name.last_good.clone();
        addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(addresses)
    }

    /// Begins a lookup of `host` if none is pending. Waits for it unless the last answer can be reused, but only until
    /// `limit` after it began.
    async fn refresh(&self, host: &str, limit: Option<Duration>) {
        let (name, now) = (self.name(host), Instant::now());
        let (mut ended, mut begins, mut awaited_since) = (name.subscribe(), false, None);
        name.send_if_modified(|name| {
            // Do this under the channel's lock, so that an earlier lookup's end is not taken for this one's.
            ended.mark_unchanged();
            begins = !name.is_pending;
            if begins {
                (name.began, name.is_pending) = (Some(now), true);
            }
            awaited_since = name.began.filter(|_| name.reused_until.is_none_or(|until| until <= now));
            false
        });
        if begins {
            let result = Err(io::Error::other("it could not be started"));
            (self.look_up)(host.to_owned(), Reply { name, result });
        }
        // The channel stays open, because the map holds its sender.
        match (awaited_since, limit) {
            (None, _) => {}
            (Some(_), None) => drop(ended.changed().await),
            (Some(began), Some(limit)) => drop(timeout_at(began + limit, ended.changed()).await),
        }
    }

    /// Looks up `host`, and describes the lookup if it is slow or fails. Takes at most half a second.
    pub async fn problem(&self, host: &str) -> Option<String> {
        self.refresh(host, Some(SLOW_LOOKUP)).await;
        let name = self.name(host);
        let name = name.borrow();
        let waited = name.began.filter(|_| name.is_pending).map_or(Duration::ZERO, |began| began.elapsed());
        let problem = match &name.error {
            Some(error) => format!("fails: {error}"),
            None if name.took >= SLOW_LOOKUP.max(waited) => format!("takes {:.1} s", name.took.as_secs_f64()),
            None if waited >= SLOW_LOOKUP => format!("has had no answer for {:.1} s", waited.as_secs_f64()),
            None => return None,
        };
        Some(format!("the lookup of {host} {problem}"))
    }

    /// Returns how often the host of `address` has lost one of its IP addresses. A connection that is older than the last
    /// such move may lead to another machine.
    pub fn moves(&self, address: &str) -> u64 {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.names().get(host).map_or(0, |name| name.borrow().moves)
    }

    /// Returns the names that have been looked up.
    pub fn hosts(&self) -> Vec<String> {
        self.names().iter().filter(|(_, name)| name.borrow().began.is_some()).map(|(host, _)| host.clone()).collect()
    }

    /// Returns the last good answers of the names that [`Resolver::resolve_or_recall`] has been called for.
    pub fn recalled(&self) -> Vec<(String, IpAddr)> {
        let names = self.names();
        let recalled = names.iter().filter(|(_, name)| name.borrow().is_recalled);
        let addresses = |(host, name): (&String, &watch::Sender<Name>)| {
            name.borrow().last_good.iter().map(|address| (host.clone(), address.ip())).collect::<Vec<_>>()
        };
        recalled.flat_map(addresses).collect()
    }

    /// Adds an address from [`Resolver::recalled`] of an earlier process. Call this before the first lookup.
    pub fn remember(&self, host: &str, address: IpAddr) {
        self.name(host).send_modify(|name| name.last_good.push((address, 0).into()));
    }

    fn name(&self, host: &str) -> watch::Sender<Name> {
        self.names().entry(host.to_owned()).or_default().clone()
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, watch::Sender<Name>>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A name server that gives every name the address `127.0.0.N`, or fails if there is no `N`.
    #[derive(Default)]
    pub(crate) struct NameServer {
        delay: Duration,
        number: Option<u8>,
        lookups: u32,
    }

    pub(crate) fn name_server(delay: Duration, number: Option<u8>) -> (Arc<Mutex<NameServer>>, Resolver) {
        let server = Arc::new(Mutex::new(NameServer { delay, number, lookups: 0 }));
        let asked = server.clone();
        let resolver = Resolver::new(move |_, reply| {
            let mut server = asked.lock().expect("no panic");
            server.lookups += 1;
            let (delay, found) = (server.delay, server.number.map(at));
            tokio::spawn(async move {
                sleep(delay).await;
                reply.send(found.ok_or_else(|| io::Error::other("no name server")));
            });
        });
        (server, resolver)
    }

    fn at(number: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, number], 1).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_serves_the_next_attempt_and_then_expires() {
        let (server, resolver) = name_server(5 * SECOND, Some(1));
        for _ in 0..2 {
            assert!(timeout(SECOND, resolver.resolve("db:1")).await.is_err());
        }
        sleep(10 * SECOND).await;
        assert_eq!(server.lock().expect("no panic").lookups, 1);
        assert_eq!(timeout(Duration::ZERO, resolver.resolve("db:1")).await.expect("no wait").expect("found"), at(1));
        server.lock().expect("no panic").number = Some(2);
        sleep(26 * SECOND).await;
        assert_eq!(resolver.resolve("db:1").await.expect("found"), at(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_and_wrong_answer_is_replaced_once_the_name_server_has_healed() {
        let (server, resolver) = name_server(5 * SECOND, Some(1));
        assert_eq!(resolver.resolve("db:1").await.expect("found"), at(1));
        *server.lock().expect("no panic") = NameServer { number: Some(2), ..NameServer::default() };
        assert_eq!(resolver.resolve("db:1").await.expect("reused"), at(1));
        sleep(SECOND / 10).await;
        assert_eq!(resolver.resolve("db:1").await.expect("found"), at(2));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_caller_that_recalls_gets_the_last_good_answer() {
        let (server, resolver) = name_server(Duration::ZERO, Some(1));
        assert_eq!(resolver.resolve_or_recall("db:1").await.expect("found"), at(1));
        server.lock().expect("no panic").number = Some(2);
        assert_eq!(resolver.resolve_or_recall("db:1").await.expect("found"), at(2), "a fast answer counts at once");
        assert_eq!(resolver.moves("db:1"), 1);
        for delay in [Duration::ZERO, 10 * SECOND] {
            *server.lock().expect("no panic") = NameServer { delay, ..NameServer::default() };
            let began = Instant::now();
            for _ in 0..3 {
                assert_eq!(resolver.resolve_or_recall("db:1").await.expect("recalled"), at(2));
            }
            assert!(began.elapsed() <= RECALL_TIMEOUT);
            let error = resolver.resolve("db:1").await.expect_err("no name server");
            assert_eq!(error.to_string(), "the lookup of db failed: no name server");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recalled_answers_carry_over_to_another_resolver() {
        let (before, after) = (name_server(SECOND, Some(1)).1, name_server(SECOND, None).1);
        before.resolve_or_recall("member:1").await.expect("found");
        before.resolve("join:1").await.expect("found");
        before.recalled().iter().for_each(|(host, address)| after.remember(host, *address));
        assert_eq!(after.resolve_or_recall("member:1").await.expect("recalled"), at(1));
        assert!(after.resolve("member:1").await.is_err() && after.resolve_or_recall("join:1").await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_and_failing_lookups_are_problems() {
        let problem = async |resolver: &Resolver| resolver.problem("db").await.unwrap_or_default();
        assert_eq!(problem(&name_server(SECOND / 10, Some(1)).1).await, "");
        assert_eq!(problem(&name_server(Duration::ZERO, None).1).await, "the lookup of db fails: no name server");
        let (_, slow) = name_server(5 * SECOND, Some(1));
        assert_eq!(problem(&slow).await, "the lookup of db has had no answer for 0.5 s");
        sleep(5 * SECOND).await;
        assert_eq!(problem(&slow).await, "the lookup of db takes 5.0 s");
    }

    #[tokio::test]
    async fn the_system_resolves_localhost_and_literals() {
        let resolver = Resolver::system();
        let found = resolver.resolve("localhost:8401").await.expect("found");
        assert!(found.iter().all(|address| address.ip().is_loopback() && address.port() == 8401));
        assert_eq!(resolver.resolve("[::1]:1").await.expect("a literal"), ["[::1]:1".parse().expect("an address")]);
        assert_eq!(resolver.hosts(), ["localhost"]);
    }
}
