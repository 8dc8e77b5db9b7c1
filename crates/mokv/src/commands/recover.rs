//! Implements the `mokv recover` command.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use mokv_backup::offline::{InitialMember, Survey, Survivor};
use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::runtime::Tasks;
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::facts::{Facts, founded};
use mokv_cli::output::{self, TableOutput};
use mokv_server::server::config::parse_node_name;

use crate::commands::snapshot::{bump, etcd_way, next_commands};

/// A hint for users of `mokv etcd`, appended to the regular instructions. Other users see it too, because older data
/// directories do not record whether the node was started with etcd's flags.
const UNDER_ETCD_FLAGS: &str =
    "\nUnder `mokv etcd`, list all members in --initial-cluster instead, and set --initial-cluster-state existing.";

/// Advice to print after recovering a data directory that its node had marked unusable, for example because it is a
/// copy. The cluster that such a directory came from is usually still running.
const BESIDE_OLD_CLUSTER: &str = "If the old cluster still runs, start only this node, at another address and without \
`retry-join` or `backup-to`. Otherwise a later restore could take this node's backup for the old cluster's.";

const EXAMPLES: &str = "\
Use this command only if quorum is permanently lost. If a majority of the voters can be restarted, do that instead to avoid \
losing data. First stop all nodes. Then run this command on each surviving data directory, without confirming, to find the \
most up-to-date one. Recover that directory, and start the other nodes with empty directories so that they join it.

The old log, snapshots and identity are kept in the directory. The new cluster contains all of this node's data, including \
entries that may never have been acknowledged. Acknowledged writes that did not reach this node are lost.

Examples:
  mokv recover --data-dir /var/lib/mokv                      inspect the directory
  mokv recover --data-dir /var/lib/mokv --i-understand-that-writes-may-be-lost";

/// Create a new cluster from one node's data after a permanent loss of quorum
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Data directory of a stopped node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// New name for the node
    #[arg(long = "node-name", visible_alias = "name", value_name = "NAME", value_parser = parse_node_name)]
    name: Option<String>,

    /// Amount to add to the revision, so that new writes do not reuse the revision numbers of lost writes
    /// [default: a revision that follows from the clock]
    #[arg(long, value_name = "COUNT")]
    bump_revision: Option<u64>,

    /// Do not ask for confirmation
    #[arg(long)]
    i_understand_that_writes_may_be_lost: bool,

    #[command(flatten)]
    output: TableOutput,
}

impl RecoverArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let tasks = Tasks::from_os().map_err(Failure::error)?;
        let survivor = Survivor::open(&tasks, Arc::new(OsDisk), self.data_dir.clone()).await.map_err(Failure::error)?;
        let survey = survivor.survey().clone();
        let why_unusable = survivor.why_unusable();
        if let Some(reason) = &why_unusable {
            output::note(format_args!("This directory was marked unusable during an earlier run: {reason}."));
        }
        output::note(consequences(&survey));
        require_consent(
            "create a new cluster from this node's data",
            "--i-understand-that-writes-may-be-lost",
            self.i_understand_that_writes_may_be_lost,
        )?;
        let initial_member = InitialMember {
            name: self.name.unwrap_or_else(|| survey.name.clone()),
            bump: bump(self.bump_revision),
            keeps_ttls: false,
        };
        let next = match survivor.etcd_members(&initial_member.name) {
            Some(members) => etcd_way::after_recovery(&members, &self.data_dir, &initial_member.name),
            None => next_commands(&self.data_dir, &initial_member.name) + UNDER_ETCD_FLAGS,
        };
        let made = survivor.recover(&initial_member).await.map_err(Failure::error)?;
        founded(Facts::default().fact("data_dir", self.data_dir.display()), &made).print(self.output.format)?;
        output::note(format_args!(
            "{next}\nTo join the new cluster, the other members of the old one must also start with empty data directories."
        ));
        if why_unusable.is_some() {
            output::note(BESIDE_OLD_CLUSTER);
        }
        Ok(())
    }
}

/// Describes the data on the surviving node and which writes a recovery could lose.
fn consequences(survey: &Survey) -> String {
    let Survey { cluster_id, node_id, name, last, committed, revision, keys, members, .. } = survey;
    let others = members.iter().filter(|member| member.node_id != *node_id);
    let others = others.map(|member| {
        let vote = if member.is_voter { "" } else { ", non-voting" };
        format!("{} ({}{vote})", member.name, member.rpc_addr)
    });
    let keys = output::counted(keys, "key");
    let committed = committed.map_or_else(|| "none".to_owned(), |committed| committed.index.to_string());
    format!(
        "{name} of cluster {cluster_id} has the log up to entry {} of term {}: revision {revision}, {keys}.\n\
         Last entry known to be committed: {committed}. Later entries may also have been committed and will be kept.\n\
         Acknowledged writes that never reached this node will be lost. These members may have newer data:\n  {}\n\
         If this command shows a higher term for one of them, or the same term and a later entry, recover that member instead.",
        last.index,
        last.leader_id.term,
        others.collect::<Vec<_>>().join("\n  "),
    )
}
