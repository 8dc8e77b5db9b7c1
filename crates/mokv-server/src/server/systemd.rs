//! Sends status notifications to systemd (`Type=notify`, see sd_notify(3)).
//!
//! The node reports that it is ready once it knows the leader and has caught up. This makes a rolling restart wait for
//! each node in turn.
//!
//! The node pings systemd's watchdog for as long as its tasks are running. A cluster problem, such as a lost quorum,
//! therefore does not make systemd restart the node.

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use itertools::Itertools;
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem};
use mokv_node::Readiness;
use sd_notify::NotifyState;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};

/// Length of each startup timeout extension requested from systemd. Waiting for other nodes or replaying a large log
/// can legitimately take a long time.
const MORE_TIME: Duration = Duration::from_secs(30);

/// Safety margin added to the shutdown timeout that is reported to systemd.
const STOP_RESERVE: Duration = Duration::from_secs(10);

/// Spawns tasks that report readiness to systemd and ping its watchdog. Does nothing when not running under systemd.
pub fn start(tasks: &Tasks, readiness: watch::Receiver<Readiness>) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    tasks.spawn(tell_readiness(readiness));
    if let Some(patience) = sd_notify::watchdog_enabled() {
        tasks.spawn(feed_watchdog(patience / 2));
    }
}

/// Periodically extends systemd's startup timeout, so that the node has time to replay a large log. Never returns.
pub async fn ask_for_time() {
    loop {
        tell(&[more_time()]);
        sleep(MORE_TIME / 2).await;
    }
}

/// Notifies systemd that the process will exit within `at_most`.
///
/// Do not call this for an in-process restart. systemd would wait for the process to exit and eventually kill it.
pub fn stopping(at_most: Duration) {
    tell(&[NotifyState::Stopping, NotifyState::ExtendTimeoutUsec(micros(at_most + STOP_RESERVE))]);
}

async fn tell_readiness(mut readiness: watch::Receiver<Readiness>) {
    let mut was_ready = false;
    let mut patience = interval(MORE_TIME / 2);
    patience.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        match &*readiness.borrow_and_update() {
            Readiness::Ready => {
                tell(&[NotifyState::Ready, NotifyState::Status("serving")]);
                was_ready = true;
            }
            Readiness::NotReady(why) | Readiness::NoLeader(why) | Readiness::Behind(why) => {
                tell(&[NotifyState::Status(why)])
            }
        }
        tokio::select! {
            biased;
            changed = readiness.changed() => if changed.is_err() { return },
            _ = patience.tick(), if !was_ready => {
                tell(&[more_time()]);
            }
        }
    }
}

fn more_time() -> NotifyState<'static> {
    NotifyState::ExtendTimeoutUsec(micros(MORE_TIME))
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

async fn feed_watchdog(every: Duration) {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        tell(&[NotifyState::Watchdog]);
    }
}

fn tell(state: &[NotifyState<'_>]) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("{}\n", state.iter().join("\n"));
    let send = || UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address_of(&socket)?);
    if let Err(error) = send() {
        problems::report(Problem::Systemd, format_args!("failed to notify systemd: {error}"));
    }
}

/// Parses `NOTIFY_SOCKET`. A leading `@` marks a name in the abstract namespace, which `sd_notify::notify` lacks.
fn address_of(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
