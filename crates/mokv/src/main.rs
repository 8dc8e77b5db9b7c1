//! The `mokv` binary, which contains the server, the command-line client and a local development cluster.
//!
//! Each subcommand has its own module with a clap argument struct and a `run` method. The shared modules are:
//!
//! - Connection and read options: [`cluster_args`], [`endpoints`], [`range_args`], [`read_args`]
//! - Input parsing: [`text`], [`words`], [`typography`]
//! - Output formatting: [`output`], [`table`], [`answer`], [`pair`]
//! - Errors and exit codes: [`exit`]
//! - Child processes: [`child`], [`launch`], [`guard`], [`terminal`]

mod answer;
mod atomic_file;
mod audit;
mod auth;
mod backup;
mod bench;
mod cert;
mod cgroup;
mod changes;
mod check;
mod child;
mod cluster_args;
mod command_line;
mod completion;
mod config;
mod confirm;
mod count;
mod delete;
mod dev;
mod doctor;
mod durations;
mod elect;
mod endpoints;
mod etcd;
mod exists;
mod exit;
mod export;
mod exported;
mod facts;
mod get;
mod guard;
mod history;
mod import;
mod incr;
mod kubernetes;
mod launch;
mod lease;
mod leave;
mod list;
mod lock;
mod log_file;
mod log_text;
mod log_writer;
mod logging;
mod man;
mod member;
mod members;
mod moment;
mod output;
mod pair;
mod password;
mod progress;
mod range_args;
mod read_args;
mod recover;
mod role;
mod runtime;
mod serve;
mod servers;
mod set;
mod shell;
mod signals;
mod snapshot;
mod state_dir;
mod status;
mod table;
mod telemetry;
mod terminal;
mod text;
mod top;
mod ttl;
mod txn;
mod typography;
mod undo;
mod usage;
mod user;
mod value;
mod watch;
mod words;

use std::env;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use mokv_server::environment::huge_pages;

use exit::{EXIT_CODES, Failure};

/// Use mimalloc, because the store makes many small allocations that are shared between threads. The system allocator
/// is slow for this workload, especially in static builds. See docs/performance.md.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The version string. In release builds, it includes the commit hash provided by build.rs.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("MOKV_BUILT_FROM"));

/// Help template that lists the subcommands last, so that the long list of server options does not push them off the
/// screen.
const COMMANDS_LAST: &str = "\
{before-help}{about-with-newline}
{usage-heading} {usage}

Options:
{options}

Commands:
{subcommands}{after-help}";

/// A distributed, strongly consistent, in-memory key-value store
///
/// If no command is given, mokv runs a node, like `mokv serve`. Use `mokv dev` to run a local cluster.
#[derive(Debug, Parser)]
#[command(name = "mokv", version = VERSION, args_conflicts_with_subcommands = true)]
#[command(after_help = EXIT_CODES, help_template = COMMANDS_LAST)]
struct Cli {
    #[command(flatten)]
    serve: serve::ServeArgs,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::ServeArgs),
    Dev(dev::DevArgs),
    Get(get::GetArgs),
    #[command(visible_alias = "put")]
    Set(set::SetArgs),
    #[command(visible_alias = "del")]
    Delete(delete::DeleteArgs),
    List(list::ListArgs),
    Count(count::CountArgs),
    Exists(exists::ExistsArgs),
    History(history::HistoryArgs),
    Incr(incr::IncrArgs),
    #[command(visible_alias = "touch")]
    Ttl(ttl::TtlArgs),
    Txn(txn::TxnArgs),
    Watch(watch::WatchArgs),
    Lease(lease::LeaseArgs),
    Lock(lock::LockArgs),
    Elect(elect::ElectArgs),
    Servers(servers::ServersArgs),
    Status(status::StatusArgs),
    Doctor(doctor::DoctorArgs),
    Backup(backup::BackupArgs),
    Restore(undo::UndoArgs),
    Top(top::TopArgs),
    Usage(usage::UsageArgs),
    Member(member::MemberArgs),
    Members(members::MembersArgs),
    Leave(leave::LeaveArgs),
    Snapshot(snapshot::SnapshotArgs),
    Recover(recover::RecoverArgs),
    Bench(bench::BenchArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Cert(cert::CertArgs),
    User(user::UserArgs),
    Role(role::RoleArgs),
    Auth(auth::AuthArgs),
    Check(check::CheckArgs),
    Shell(shell::ShellArgs),
    Config(config::ConfigArgs),
    Kubernetes(kubernetes::KubernetesArgs),
    Completion(completion::CompletionArgs),
    Man(man::ManArgs),
    #[command(hide = true)]
    Guard(guard::GuardArgs),
    #[command(hide = true)]
    Launch(launch::LaunchArgs),
    /// Print the version and commit hash
    Version,
}

fn main() -> ExitCode {
    huge_pages::turn_off();
    let command = Cli::command();
    let args = command_line::with_common_options_behind(env::args_os().collect(), &command);
    let cli = match Cli::try_parse_from(&args) {
        Ok(cli) => cli,
        Err(error) => return command_line::not_understood(error, &args, &command).report(),
    };
    // Restore the huge page setting for subcommands such as `mokv lock`, because their child processes inherit it.
    if !matches!(cli.command, None | Some(Command::Serve(_))) {
        huge_pages::restore();
    }
    let runtime = match runtime::start() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::error(format!("can't start threads: {error}")).report(),
    };
    let ended = runtime.block_on(run(cli));
    // Do not wait for blocking tasks, because a read from standard input may never return.
    runtime.shutdown_background();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

async fn run(cli: Cli) -> Result<(), Failure> {
    match cli.command.unwrap_or(Command::Serve(cli.serve)) {
        // A user who runs `mokv` with no arguments may be looking for help, so mention `--help` if the server fails.
        Command::Serve(args) if env::args_os().len() == 1 => args.run().await.map_err(|failure| {
            failure.and("run `mokv --help` to list the commands, or `mokv shell` for an interactive prompt")
        }),
        Command::Serve(args) => args.run().await,
        Command::Dev(args) => args.run().await,
        Command::Get(args) => args.run().await,
        Command::Set(args) => args.run().await,
        Command::Delete(args) => args.run().await,
        Command::List(args) => args.run().await,
        Command::Count(args) => args.run().await,
        Command::Exists(args) => args.run().await,
        Command::History(args) => args.run().await,
        Command::Incr(args) => args.run().await,
        Command::Ttl(args) => args.run().await,
        Command::Txn(args) => args.run().await,
        Command::Watch(args) => args.run().await,
        Command::Lease(args) => args.run().await,
        Command::Lock(args) => args.run().await,
        Command::Elect(args) => args.run().await,
        Command::Servers(args) => args.run().await,
        Command::Status(args) => args.run().await.map_err(Failure::of_status),
        Command::Doctor(args) => args.run().await.map_err(Failure::of_status),
        Command::Backup(args) => args.run().await.map_err(Failure::of_status),
        Command::Restore(args) => args.run().await,
        Command::Top(args) => args.run().await,
        Command::Usage(args) => args.run().await,
        Command::Member(args) => args.run().await,
        Command::Members(args) => args.run().await,
        Command::Leave(args) => args.run().await,
        Command::Snapshot(args) => args.run().await,
        Command::Recover(args) => args.run().await,
        Command::Bench(args) => args.run().await,
        Command::Import(args) => args.run().await,
        Command::Export(args) => args.run().await,
        Command::Cert(args) => args.run().await,
        Command::User(args) => args.run().await,
        Command::Role(args) => args.run().await,
        Command::Auth(args) => args.run().await,
        Command::Check(args) => args.run().await,
        Command::Shell(args) => args.run(Cli::command()).await,
        Command::Config(args) => args.run().await,
        Command::Kubernetes(args) => args.run().await,
        Command::Completion(args) => args.run(Cli::command()),
        Command::Man(args) => args.run(Cli::command()),
        Command::Guard(args) => args.run().await,
        Command::Launch(args) => args.run(),
        Command::Version => Ok(output::line(format_args!("mokv {VERSION}"))?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
