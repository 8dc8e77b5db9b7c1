//! Implements the `mokv run` command.

mod variables;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::{env, mem};

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::range::parse_folder;
use mokv_cli::exit::Failure;
use mokv_cli::output::note;
use mokv_cli::output::pair::line_key_of_bytes;
use mokv_cli::process::child::{ChildSignals, Order, Run};
use rustix::process::Signal;

use self::variables::{Naming, Variables};
use super::follow::{Follower, Keys};

const SIGNALS: [(&str, Signal); 7] = [
    ("HUP", Signal::HUP),
    ("INT", Signal::INT),
    ("QUIT", Signal::QUIT),
    ("TERM", Signal::TERM),
    ("USR1", Signal::USR1),
    ("USR2", Signal::USR2),
    ("WINCH", Signal::WINCH),
];

const EXAMPLES: &str = "\
Each key becomes a variable, named as the key without the prefix. Characters other than letters and digits become _. \
A value of one line loses its final line break. The command is not started if the prefix has no keys, or if a key would \
change an inherited variable, or set one that loaders and interpreters obey, such as PATH, LD_PRELOAD or PYTHONPATH.

The signals HUP, INT, QUIT, TERM, USR1 and USR2 are passed to the command, and its exit code becomes that of mokv. While the cluster is unreachable or another cluster has its address, the \
command keeps running.

Examples:
  mokv run --prefix app/ -- ./server
  mokv run --prefix app/ --upcase --restart -- ./server";

/// Run a program with the keys under a prefix as its environment
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RunArgs {
    /// Prefix of the keys. A slash is added if it ends in a letter or digit
    #[arg(long, value_parser = parse_folder)]
    prefix: String,

    /// Program to run, and its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Restart the program when a variable changes. It gets SIGTERM, and SIGKILL after 10 seconds
    #[arg(long)]
    restart: bool,

    /// Send this signal, such as HUP, when a variable changes. The program keeps its old environment, so it must read
    /// the new values itself
    #[arg(long, value_name = "NAME", value_parser = parse_signal, conflicts_with = "restart")]
    signal: Option<Signal>,

    #[command(flatten)]
    naming: Naming,

    #[command(flatten)]
    cluster: ClusterArgs,
}

fn parse_signal(text: &str) -> Result<Signal, String> {
    let upper = text.to_ascii_uppercase();
    let known = SIGNALS.iter().find(|(name, _)| *name == upper.strip_prefix("SIG").unwrap_or(&upper));
    known.map(|(_, signal)| *signal).ok_or_else(|| format!("use one of {}", SIGNALS.map(|(name, _)| name).join(", ")))
}

impl RunArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let interrupted = || Failure::error("interrupted before the command was started");
        if !self.restart && self.signal.is_none() {
            let (client, mut signals) = (self.cluster.client()?, ChildSignals::new()?);
            let keys = signals
                .unless_ended(Keys::read(&client, &self.prefix, &Keys::default()))
                .await
                .ok_or_else(interrupted)??;
            return self.command(&self.first_variables(&keys)?).until_ended(&mut signals).await;
        }
        let mut signals = ChildSignals::of_service()?;
        let start = async { Follower::start(self.cluster.lasting_client().await?, &self.prefix).await };
        let mut follower = signals.unless_ended(start).await.ok_or_else(interrupted)??;
        let mut variables = self.first_variables(&follower.newest())?;
        loop {
            let started_with = variables.clone();
            let next_order = async || {
                let mut compared = Arc::default();
                let differs = |keys: &Arc<Keys>| {
                    let is_new = !Arc::ptr_eq(&mem::replace(&mut compared, keys.clone()), keys);
                    (is_new && self.update(&mut variables, keys)).then_some(())
                };
                follower.next_difference(differs).await;
                self.signal.map_or(Order::Stop, Order::Signal)
            };
            if self.command(&started_with).with_orders(next_order, &mut signals).await?.is_some() {
                return Ok(());
            }
            // Take in the changes that came while the command was stopping, so that they cause no further restart.
            self.update(&mut variables, &follower.newest());
        }
    }

    fn first_variables(&self, keys: &Keys) -> Result<Variables, Failure> {
        let failure = if keys.values.is_empty() { Failure::not_found } else { Failure::error };
        self.variables(keys).map_err(|why| failure(format!("the command was not started: {why}")))
    }

    fn variables(&self, keys: &Keys) -> Result<Variables, String> {
        if let Some(key) = keys.skipped.first() {
            return Err(format!("the key {} is not UTF-8, so it cannot name a variable", line_key_of_bytes(key)));
        }
        self.naming.variables(&self.prefix, &keys.values, |name| env::var_os(name))
    }

    /// Updates `variables` from `keys`, and returns whether a value has changed.
    ///
    /// Errors only cause a warning, because running the program with old values is better than stopping it.
    fn update(&self, variables: &mut Variables, keys: &Keys) -> bool {
        match self.variables(keys) {
            Ok(new) => {
                let has_changed = new.values != variables.values;
                if has_changed {
                    note(format_args!("the variables changed at revision {}", keys.revision));
                }
                *variables = new;
                has_changed
            }
            Err(why) => {
                if variables.ignored.replace(keys.revision) != Some(keys.revision) {
                    note(format_args!("warning: revision {} is ignored: {why}", keys.revision));
                }
                false
            }
        }
    }

    fn command<'a>(&'a self, variables: &'a Variables) -> Run<'a> {
        let variables = variables.values.iter().map(|(name, value)| (&name[..], OsString::from_vec(value.to_vec())));
        Run { command: &self.command, variables: variables.collect(), stdin: None }
    }
}
