//! Implements the `mokv lock` command.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::ResultOutput;
use mokv_cli::process::child::ChildSignals;
use mokv_client::{Client, Lock, LockGuard};
use mokv_server::server::config::parse_duration;
use tokio::time::timeout;

use super::hold::{Hold, Token};

const EXAMPLES: &str = "\
Examples:
  mokv lock jobs/nightly -- ./nightly.sh           wait for the lock (first come, first served), then run the script
  mokv lock jobs/nightly --try -- ./nightly.sh     exit with code 5 if the lock is already held
  mokv lock jobs/nightly                           print the key and fencing token, then hold the lock until Ctrl-C

The command receives MOKV_LOCK_KEY and MOKV_LOCK_TOKEN in its environment. If the lock is about to be \
lost, the command and its child processes are sent SIGTERM, followed by SIGKILL before another client \
can acquire the lock. mokv then exits with code 5.";

/// Hold a lock while a command runs, or until Ctrl-C
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LockArgs {
    /// Name of the lock
    name: String,

    /// Command to run while the lock is held
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Lease TTL. If this process dies, the lock is released after this time
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    ttl: Duration,

    /// Exit with code 5 instead of waiting if the lock is already held
    #[arg(long = "try")]
    is_try: bool,

    /// Maximum time to wait for the lock before exiting with code 5
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "is_try")]
    wait: Option<Duration>,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl LockArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.lasting_client().await?;
        let ended = self.hold(&client).await;
        // Before exiting, let the client finish releasing the lock in the background. Wait for at most one TTL, because
        // the lock's lease expires by then anyway.
        drop(timeout(self.ttl, client.settled()).await);
        ended
    }

    async fn hold(&self, client: &Client) -> Result<(), Failure> {
        let mut signals = ChildSignals::new()?;
        let lock = client.lock(&self.name).ttl(self.ttl).value(holder());
        let guard = tokio::select! {
            biased;
            () = signals.end() => return Err(Failure::error("interrupted while waiting for the lock")),
            guard = self.take(lock) => guard?,
        };
        let hold = Hold {
            command: &self.command,
            variables: ["MOKV_LOCK_KEY", "MOKV_LOCK_TOKEN"],
            ttl: self.ttl,
            format: self.output.format,
            lost: format!("lock {} was lost", self.name),
        };
        let ended = hold.run(&guard, Token { key: guard.key(), token: guard.token() }, &mut signals).await;
        let released = timeout(self.ttl, guard.unlock()).await.unwrap_or(Ok(()));
        ended.and(released.map_err(Failure::from))
    }

    async fn take(&self, lock: Lock) -> Result<LockGuard, Failure> {
        let busy = || Failure::refused(format!("lock {} is held by another client", self.name));
        // Treat `--wait 0` like `--try`. A zero timeout would expire before the response arrives, even if the lock is
        // free.
        if self.is_try || self.wait == Some(Duration::ZERO) {
            return lock.try_lock().await?.ok_or_else(busy);
        }
        match self.wait {
            Some(wait) => Ok(timeout(wait, lock.into_future()).await.map_err(|_| busy())??),
            None => Ok(lock.await?),
        }
    }
}

/// Returns the host name and process ID, which are stored in the lock's value to identify the holder.
pub(crate) fn holder() -> String {
    let host = rustix::system::uname();
    format!("{} pid {}", host.nodename().to_string_lossy(), std::process::id())
}
