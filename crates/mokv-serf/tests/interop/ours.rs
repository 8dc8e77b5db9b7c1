//! Runs a mokv-serf agent on a dedicated thread, so that tests can pause or kill it like a process.

use std::future::Future;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use mokv_serf::agent::{Agent, Stopped, Transport, UdpTcp};
use mokv_serf::gossip;
use mokv_serf::serf::{Config, Event, Member, Status};
use mokv_serf::wire::keyring::{Keyring, key_from_text};
use mokv_serf::wire::{Codec, Text};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::interop::theirs::fresh_addr;
use crate::interop::{PATIENCE, POLL_INTERVAL, eventually};

/// Options for starting a mokv-serf agent in a test.
pub(crate) struct Recipe {
    pub(crate) addr: SocketAddr,
    pub(crate) key: Option<&'static str>,
    pub(crate) compression: bool,
    /// Overrides the interval between attempts to reconnect to failed members.
    pub(crate) reconnect_interval: Option<Duration>,
    /// Overrides the interval between full state syncs.
    pub(crate) push_pull_interval: Option<Duration>,
    pub(crate) wrap: fn(UdpTcp) -> Arc<dyn Transport>,
}

impl Recipe {
    pub(crate) fn new() -> Self {
        Self {
            addr: fresh_addr(),
            key: None,
            compression: true,
            reconnect_interval: None,
            push_pull_interval: None,
            wrap: |transport| Arc::new(transport),
        }
    }

    pub(crate) fn at(addr: SocketAddr) -> Self {
        Self { addr, ..Self::new() }
    }

    pub(crate) fn with_key(key: &'static str) -> Self {
        Self { key: Some(key), ..Self::new() }
    }

    pub(crate) fn start(&self, name: &str) -> Ours {
        Ours::start(name, self)
    }
}

pub(crate) struct Ours {
    pub(crate) name: Text,
    pub(crate) addr: SocketAddr,
    pub(crate) agent: Agent,
    /// All events that the agent has emitted so far.
    events: Arc<Mutex<Vec<Event>>>,
    runtime: Handle,
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Ours {
    fn start(name: &str, recipe: &Recipe) -> Self {
        let keyring = recipe.key.map(|key| {
            let key = key_from_text(key).expect("a key");
            Keyring::new([key.as_slice()]).expect("keys")
        });
        let codec = Codec { keyring, compression: recipe.compression, ..Codec::default() };
        let mut config = Config::new(gossip::Config::lan(name.into(), recipe.addr), codec);
        config.reconnect_interval = recipe.reconnect_interval.unwrap_or(config.reconnect_interval);
        config.gossip.push_pull_interval = recipe.push_pull_interval.unwrap_or(config.gossip.push_pull_interval);
        config.tags = [("rpc_addr".into(), rpc_addr(recipe.addr).as_str().into())].into();

        let runtime = Builder::new_current_thread().enable_all().build().expect("runtime");
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel();
        let events = Arc::new(Mutex::new(Vec::new()));
        let (started, start) = mpsc::channel();
        let (addr, wrap, seen) = (recipe.addr, recipe.wrap, Arc::clone(&events));
        let thread = thread::spawn(move || {
            runtime.block_on(async {
                let transport = wrap(bind(addr).await);
                let agent = Agent::spawn(config, transport, rand::random(), |task| {
                    tokio::spawn(task);
                });
                let agent = agent.expect("the tags should fit");
                tokio::spawn(note(agent.events(), seen));
                started.send(agent).expect("the test should be waiting");
                // Keep the runtime alive until the test kills or drops the agent.
                let _ = ended.await;
            });
        });
        let agent = start.recv().expect("the agent should start");
        Self { name: name.into(), addr, agent, events, runtime: handle, end: Some(end), thread: Some(thread) }
    }

    /// Runs a future to completion in the context of the agent's runtime.
    pub(crate) fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Spawns a task on the agent's runtime.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
        self.runtime.spawn(task)
    }

    #[track_caller]
    pub(crate) fn join(&self, to: SocketAddr) {
        assert_eq!(self.run(self.agent.join(&[to])), Ok(1));
    }

    /// Simulates SIGKILL by closing the agent's sockets without leaving the cluster.
    pub(crate) fn kill(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the agent thread should not panic");
        }
    }

    /// Simulates SIGSTOP until the returned guard is dropped. Incoming data queues up in the kernel in the meantime.
    pub(crate) fn pause(&self) -> mpsc::Sender<()> {
        let (go_on, wait) = mpsc::channel::<()>();
        let (paused, is_paused) = mpsc::channel();
        self.runtime.spawn(async move {
            paused.send(()).expect("the test should be waiting");
            // Block the runtime's only thread until the test drops the sender.
            let _ = wait.recv();
        });
        is_paused.recv().expect("the agent should pause");
        go_on
    }

    /// Returns the reason why the agent stopped, or `None` if it is still running.
    pub(crate) fn stopped(&self) -> Option<Stopped> {
        self.run(async {
            tokio::select! {
                biased;
                reason = self.agent.stopped() => Some(reason),
                () = std::future::ready(()) => None,
            }
        })
    }

    pub(crate) fn member(&self, name: &str) -> Option<Member> {
        self.agent.members().borrow().get(&Text::from(name)).cloned()
    }

    /// Waits until the agent lists the named member with the given status.
    pub(crate) fn sees(&self, name: &str, status: Status) -> Member {
        eventually(&format!("{} sees {name} {status:?}", self.name), || {
            let members = self.agent.members().borrow().clone();
            members.get(&Text::from(name)).filter(|member| member.status == status).cloned().ok_or(members)
        })
    }

    /// Applies `filter` to every recorded event and collects the `Some` results.
    pub(crate) fn happened<T>(&self, filter: impl FnMut(&Event) -> Option<T>) -> Vec<T> {
        self.events.lock().expect("events").iter().filter_map(filter).collect()
    }

    /// Returns the number of user events received with the given name.
    pub(crate) fn events_named(&self, name: &str) -> usize {
        let named = |event: &Event| matches!(event, Event::User(event) if event.name == Text::from(name)).then_some(());
        self.happened(named).len()
    }

    /// Returns the names of all members that the agent has ever marked as failed.
    pub(crate) fn failed(&self) -> Vec<Text> {
        self.happened(|event| match event {
            Event::Failed(member) => Some(member.name.clone()),
            _ => None,
        })
    }
}

/// Binds `addr`, and retries while it is in use. A killed agent's port can stay in use for a moment, because a child
/// process that another test starts holds copies of all our sockets until it has executed its program.
async fn bind(addr: SocketAddr) -> UdpTcp {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match UdpTcp::bind(addr).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            bound => return bound.expect("the address should become free"),
        }
    }
}

/// Returns the value of the `rpc_addr` tag for the test agent at `addr`.
pub(crate) fn rpc_addr(addr: SocketAddr) -> String {
    format!("{}:8400", addr.ip())
}

async fn note(mut events: tokio::sync::broadcast::Receiver<Event>, seen: Arc<Mutex<Vec<Event>>>) {
    while let Ok(event) = events.recv().await {
        seen.lock().expect("events").push(event);
    }
}

impl Drop for Ours {
    fn drop(&mut self) {
        drop(self.end.take());
        if std::thread::panicking() {
            let events = self.events.lock().map(|events| events.clone()).unwrap_or_default();
            eprintln!("--- {} saw: {events:#?}", self.name);
        }
        if let Some(thread) = self.thread.take() {
            // Ignore a panic in the agent thread, because the panic message has already been printed.
            drop(thread.join());
        }
    }
}
