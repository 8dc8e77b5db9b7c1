//! The `mokv serve` command, which runs the server. It is the default if no subcommand is given.

mod allocator;
mod telemetry;

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::{env, fs, process, thread};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use mokv_cli::exit::Failure;
use mokv_cli::host::host;
use mokv_cli::input::text;
use mokv_cli::input::typography::yaml_hint;
use mokv_cli::logging;
use mokv_cli::logging::audit::AuditLog;
use mokv_cli::logging::text::escaped;
use mokv_cli::process::signals::{Signals, is_ignored};
use mokv_raft::identity;
use mokv_server::server::config::{Config, Effective, Layer, SETTINGS, Setting};
use mokv_server::server::{self, RunError};
use rustix::process::{Signal, WaitOptions, wait};
use tokio::sync::oneshot;

/// The name under which this file logs. Users refer to it in `log-level`.
const LOG_TARGET: &str = "mokv::serve";

const EXAMPLES: &str = "\
Each setting can be given as a flag (--rpc-port), an environment variable (MOKV_RPC_PORT) or a config file key (rpc-port). \
Flags override environment variables, which override the config file. MOKV_TLS_DIR and MOKV_CLUSTER_KEY_FILE are an \
exception, because the client commands read them too: they never replace a certificate that the file names.

Examples:
  mokv --bootstrap                     start a single node on loopback
  mokv --cluster-key-file cluster.key --bind-addr db-1:8401 --bootstrap-expect 3 --retry-join db-0:8401,db-1:8401,db-2:8401
                                       form a secure cluster from three nodes, started in any order
  mokv --cluster-key-file cluster.key --bind-addr db-3:8401 --retry-join db-0:8401
                                       join an existing cluster
  mokv --config-file node-1.yaml

SIGTERM, SIGINT and SIGHUP shut the server down gracefully. A second signal stops it immediately.";

/// Run a server node
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Shut down when standard input is closed. Used by `mokv dev` to stop its nodes
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

/// Command-line options that configure a node.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Path to a YAML configuration file
    #[arg(long, env = "MOKV_CONFIG_FILE", value_name = "FILE", value_parser = OsStringValueParser::new().map(PathBuf::from))]
    config_file: Option<PathBuf>,

    #[command(flatten)]
    flags: Flags,
}

/// The headings of `mokv serve --help`, each with the beginnings of the names of its settings.
const GROUPS: [(&str, &[&str]); 9] = [
    ("This node", &["data-dir", "node-name", "log-level", "shutdown-"]),
    ("Network", &["bind-addr", "advertise-", "rpc-", "metrics-port", "metrics-listen", "ui", "http-origins", "etcd-"]),
    (
        "Forming a cluster",
        &[
            "retry-join",
            "bootstrap",
            "rejoin-",
            "pod-uid",
            "max-voters",
            "voter",
            "zone",
            "leader-zone",
            "remove-failed-",
        ],
    ),
    (
        "Security",
        &[
            "cluster-key-file",
            "insecure",
            "tls-",
            "plain-clients",
            "standalone",
            "metrics-tls",
            "encrypt-key",
            "auth",
            "audit-",
        ],
    ),
    ("Redis clients", &["redis-"]),
    ("Backup", &["backup-", "restore-"]),
    ("Memory and disk", &["memory-", "history-size", "snapshot-threshold", "log-segment-size"]),
    ("Limits of requests", &["max-", "request-timeout"]),
    ("Raft", &["heartbeat-", "election-", "read-lease"]),
];

/// Returns the index of a setting's group in [`GROUPS`].
fn group_of(setting: &Setting) -> Option<usize> {
    GROUPS.iter().position(|(_, names)| names.iter().any(|name| setting.name.starts_with(name)))
}

/// Server settings given on the command line. One flag is generated for each entry in `SETTINGS`.
#[derive(Debug)]
struct Flags(Vec<(&'static Setting, String)>);

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let mut settings: Vec<_> = SETTINGS.iter().collect();
        settings.sort_by_key(|setting| group_of(setting));
        command.args(settings.into_iter().map(|setting| {
            let default = setting.default.map(|default| format!(" [default: {default}]")).unwrap_or_default();
            let arg = Arg::new(setting.name)
                .long(setting.name)
                .aliases(setting.alias)
                .help_heading(group_of(setting).map(|group| GROUPS[group].0))
                .value_name(setting.value_name)
                .help(format!("{}{default}", setting.help));
            match (setting.is_switch, setting.is_list) {
                (true, _) => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
                (_, true) => arg.action(ArgAction::Append),
                _ => arg,
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = SETTINGS.iter().filter_map(|setting| {
            let values: Vec<&str> = matches.get_many::<String>(setting.name)?.map(String::as_str).collect();
            Some((setting, values.join(",")))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl ServeArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // A pipe, as in `--config-file <(...)`, can be read only once.
        let is_repeatable = self.node.config_file.as_ref().is_none_or(|file| file.is_file());
        let (config, _) = self.node.load()?;
        serve(config, is_repeatable, self.exit_with_stdin).await
    }
}

/// Runs a node until a signal stops it. `is_repeatable` tells whether a new process could read the same configuration.
pub(super) async fn serve(config: Config, is_repeatable: bool, exit_with_stdin: bool) -> Result<(), Failure> {
    let fitted = if is_repeatable { allocator::fit_to(config.memory_budget) } else { Ok(()) };
    let audit_log = config.audit_log.as_deref().map(AuditLog::open).transpose()?;
    let logs = logging::start(&config.log_level, audit_log)?;
    if let Err(error) = fitted {
        tracing::warn!(target: LOG_TARGET, %error, "large requests may exceed memory-budget: set MIMALLOC_PURGE_DELAY=0 to prevent that");
    }
    let telemetry = telemetry::start(&config.node_name);
    // Install the signal handlers before starting the server, so that no signal is missed.
    let mut signals = Signals::of(&stopping())?;
    tokio::spawn(ignore_signals(Signals::of(&[Signal::USR1, Signal::USR2])?));
    if process::id() == 1 {
        tokio::spawn(reap_orphans(Signals::of(&[Signal::CHILD])?));
    }
    let mut parent = exit_with_stdin.then(end_of_stdin);
    let last = logs.clone();
    let stop = async move {
        tokio::select! {
            biased;
            _ = signals.next() => {}
            () = gone(&mut parent) => tracing::info!(target: LOG_TARGET, "the parent process closed standard input, shutting down"),
        }
        tokio::spawn(async move {
            signals.next().await;
            tracing::warn!(target: LOG_TARGET, "received a second signal, stopping immediately");
            last.end();
            process::exit(1);
        });
    };
    let ended = server::run(config, stop).await.map_err(|error| {
        // The error may contain untrusted text from other nodes, so it is escaped before being logged.
        let reason = error.to_string();
        let reason = if matches!(error, RunError::Unprotected(_)) { reason } else { escaped(&reason).to_string() };
        let failure = match error.is_final() {
            // Exit with code 2 on a permanent error, so that supervisors such as systemd do not restart the node.
            true => Failure::usage(reason),
            false => Failure::error(reason),
        };
        failure.report_to(&mut logs.node.clone())
    });
    drop(telemetry);
    logs.end();
    ended
}

impl NodeArgs {
    /// Loads the configuration. Also returns the effective value and the source of each setting.
    pub(crate) fn load(self) -> Result<(Config, Vec<Effective>), Failure> {
        let (layers, host) = (read(self.flags, self.config_file.as_deref())?, host());
        let config = Config::from_layers(&layers, &host).map_err(Failure::usage)?;
        let settings = config.settings(&layers);
        Ok((config, settings))
    }
}

/// Reads the configuration layers in order of precedence: flags, environment variables, then the config file.
fn read(flags: Flags, config_file: Option<&Path>) -> Result<Vec<Layer>, Failure> {
    let (home, here) = (host().home, Path::new(""));
    let mut sources = vec![(Layer::from_flags(flags.0), here)];
    sources.push((Layer::from_env(variables()).map_err(Failure::usage)?, here));
    if let Some(file) = config_file {
        // An unset shell variable must not start a node without the protections of its file.
        if file.as_os_str().is_empty() {
            return Err(Failure::usage("--config-file or MOKV_CONFIG_FILE is empty: name a file, or leave it out"));
        }
        let name = file.display().to_string();
        let layer = Layer::from_yaml(&read_yaml(file)?, &name).map_err(Failure::usage)?;
        sources.push((layer, file.parent().unwrap_or(here)));
    }
    let layers: Vec<_> = sources.iter().map(|(layer, base)| layer.clone().with_paths(base, home.as_deref())).collect();
    let written = sources.iter().find_map(|(layer, _)| layer.data_dir());
    if let Some((written, resolved)) = written.zip(layers.iter().find_map(Layer::data_dir)) {
        check_unambiguous(written, resolved)?;
    }
    Ok(layers)
}

pub(super) fn variables() -> impl Iterator<Item = (String, String)> {
    let text = |value: std::ffi::OsString| value.to_string_lossy().into_owned();
    env::vars_os().map(move |(name, value)| (text(name), text(value)))
}

/// Reads the text of a configuration file, and refuses characters that only look like YAML's.
pub(super) fn read_yaml(file: &Path) -> Result<String, Failure> {
    let name = file.display();
    let yaml = fs::File::open(file)
        .and_then(text::read_to_string)
        .map_err(|error| Failure::usage(format!("can't read {name}: {error}")))?;
    match yaml.lines().enumerate().find_map(|(line, text)| Some((line, yaml_hint(text)?))) {
        Some((line, hint)) => Err(Failure::usage(format!("{name} line {}: {hint}", line + 1))),
        None => Ok(yaml),
    }
}

/// Fails if `data-dir` resolves to one directory, while the path as written leads from the working directory to a
/// node's data in another. The node would otherwise start empty beside its data.
fn check_unambiguous(written: &Path, resolved: &Path) -> Result<(), Failure> {
    match written.canonicalize() {
        Ok(found) if found.join(identity::FILE).exists() && resolved.canonicalize().ok().as_ref() != Some(&found) => {
            Err(Failure::usage(format!(
                "data-dir `{}` means {}, but {} holds a node's data: use an absolute path to choose one",
                written.display(),
                resolved.display(),
                found.display()
            )))
        }
        _ => Ok(()),
    }
}

/// Returns the signals that trigger a graceful shutdown. SIGHUP is excluded if it was ignored at startup, e.g. under
/// `nohup`.
fn stopping() -> Vec<Signal> {
    let hang_up = (!is_ignored(Signal::HUP)).then_some(Signal::HUP);
    [Signal::TERM, Signal::INT].into_iter().chain(hang_up).collect()
}

/// Logs and ignores the given signals. Log rotation scripts often send SIGUSR1 or SIGUSR2, which would terminate the
/// node by default.
async fn ignore_signals(mut signals: Signals) {
    loop {
        let signal = signals.next().await;
        tracing::info!(target: LOG_TARGET, ?signal, "ignoring signal");
    }
}

/// Reaps zombie processes when running as PID 1 in a container. PID 1 inherits all orphans, such as processes left
/// behind by `kubectl exec`.
async fn reap_orphans(mut ended: Signals) {
    loop {
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        ended.next().await;
    }
}

/// Returns a receiver that completes when standard input is closed.
fn end_of_stdin() -> oneshot::Receiver<()> {
    let (ended, end) = oneshot::channel();
    // Use a dedicated thread, because a task blocked on stdin would prevent the runtime from shutting down.
    thread::spawn(move || {
        // Discard all input until EOF. A read error is treated as EOF.
        drop(io::copy(&mut io::stdin().lock().by_ref(), &mut io::sink()));
        drop(ended);
    });
    end
}

async fn gone(parent: &mut Option<oneshot::Receiver<()>>) {
    match parent {
        Some(end) => drop(end.await),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_has_a_heading_in_the_help() {
        assert_eq!(SETTINGS.iter().find(|setting| group_of(setting).is_none()), None);
    }
}
