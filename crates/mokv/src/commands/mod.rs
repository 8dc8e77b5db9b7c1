//! The commands. Each has a file or folder, named as the user types it, with its arguments and a `run` method.

mod auth;
mod backup;
mod cert;
mod check;
mod completion;
mod config;
mod count;
mod delete;
mod dev;
mod doctor;
mod edit;
mod elect;
pub(crate) mod etcd;
mod exists;
mod expiry;
mod follow;
mod get;
mod history;
mod hold;
mod incr;
mod kubernetes;
mod lease;
mod leave;
mod lock;
mod man;
mod member;
mod prefix;
mod pull;
mod reconcile;
mod recover;
mod restore;
mod role;
mod run;
pub(crate) mod serve;
mod set;
mod shell;
mod snapshot;
mod status;
mod sync;
mod top;
mod ttl;
mod txn;
mod undo;
mod usage;
mod user;

use clap::Subcommand;
use mokv_cli::exit::Failure;
use mokv_cli::output;
use mokv_cli::process::{guard, launch};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Serve(serve::ServeArgs),
    Etcd(etcd::EtcdArgs),
    Dev(dev::DevArgs),
    Get(get::GetArgs),
    #[command(visible_alias = "put")]
    Set(set::SetArgs),
    #[command(visible_alias = "del")]
    Delete(delete::DeleteArgs),
    List(mokv_cli::list::ListArgs),
    Count(count::CountArgs),
    Exists(exists::ExistsArgs),
    History(history::HistoryArgs),
    Undo(undo::UndoArgs),
    Edit(edit::EditArgs),
    Sync(sync::SyncArgs),
    Pull(pull::PullArgs),
    Run(run::RunArgs),
    Incr(incr::IncrArgs),
    #[command(visible_alias = "touch")]
    Ttl(ttl::TtlArgs),
    Txn(txn::TxnArgs),
    Watch(mokv_cli::watch::WatchArgs),
    Lease(lease::LeaseArgs),
    Lock(lock::LockArgs),
    Elect(elect::ElectArgs),
    Status(status::StatusArgs),
    Doctor(doctor::DoctorArgs),
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    Top(top::TopArgs),
    Usage(usage::UsageArgs),
    Prefix(prefix::PrefixArgs),
    Member(member::MemberArgs),
    Leave(leave::LeaveArgs),
    Snapshot(snapshot::SnapshotArgs),
    Recover(recover::RecoverArgs),
    Bench(mokv_cli::bench::BenchArgs),
    Import(mokv_cli::import::ImportArgs),
    Export(mokv_cli::export::ExportArgs),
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

impl Command {
    /// Runs the command. `cli` builds the definition of the whole command line, which a few commands need.
    pub(crate) async fn run(self, cli: fn() -> clap::Command) -> Result<(), Failure> {
        match self {
            Self::Serve(args) => args.run().await,
            Self::Etcd(args) => args.run().await,
            Self::Dev(args) => args.run().await,
            Self::Get(args) => args.run().await,
            Self::Set(args) => args.run().await,
            Self::Delete(args) => args.run().await,
            Self::List(args) => args.run().await,
            Self::Count(args) => args.run().await,
            Self::Exists(args) => args.run().await,
            Self::History(args) => args.run().await,
            Self::Undo(args) => args.run().await,
            Self::Edit(args) => args.run().await,
            Self::Sync(args) => args.run().await,
            Self::Pull(args) => args.run().await,
            Self::Run(args) => args.run().await,
            Self::Incr(args) => args.run().await,
            Self::Ttl(args) => args.run().await,
            Self::Txn(args) => args.run().await,
            Self::Watch(args) => args.run().await,
            Self::Lease(args) => args.run().await,
            Self::Lock(args) => args.run().await,
            Self::Elect(args) => args.run().await,
            Self::Status(args) => args.run().await.map_err(Failure::of_status),
            Self::Doctor(args) => args.run().await.map_err(Failure::of_status),
            Self::Backup(args) => args.run().await.map_err(Failure::of_status),
            Self::Restore(args) => args.run().await,
            Self::Top(args) => args.run().await,
            Self::Usage(args) => args.run().await,
            Self::Prefix(args) => args.run().await,
            Self::Member(args) => args.run().await,
            Self::Leave(args) => args.run().await,
            Self::Snapshot(args) => args.run().await,
            Self::Recover(args) => args.run().await,
            Self::Bench(args) => args.run().await,
            Self::Import(args) => args.run().await,
            Self::Export(args) => args.run().await,
            Self::Cert(args) => args.run().await,
            Self::User(args) => args.run().await,
            Self::Role(args) => args.run().await,
            Self::Auth(args) => args.run().await,
            Self::Check(args) => args.run().await,
            Self::Shell(args) => args.run(cli()).await,
            Self::Config(args) => args.run().await,
            Self::Kubernetes(args) => args.run().await,
            Self::Completion(args) => args.run(cli()),
            Self::Man(args) => args.run(cli()),
            Self::Guard(args) => args.run().await,
            Self::Launch(args) => args.run(),
            Self::Version => Ok(output::line(format_args!("mokv {}", crate::VERSION))?),
        }
    }
}
