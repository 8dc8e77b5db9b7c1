//! Implements the `mokv member` command.

use std::io::{self, IsTerminal};

use clap::{Args, Subcommand};
use mokv_client::Client;
use mokv_client::messages::{Member, Role};
use serde::Serialize;

use crate::cluster_args::ClusterArgs;
use crate::confirm::confirm;
use crate::exit::Failure;
use crate::members::{print_nodes, role};
use crate::output::{self, TableFormat, TableOutput};

const EXAMPLES: &str = "\
Examples:
  mokv member list
  mokv member add 10.0.0.4:8400        add a running node that has an empty data directory
  mokv member remove node-2
  mokv member transfer-leader node-1";

/// List, add, promote and remove members, or transfer leadership
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
}

#[derive(Debug, Subcommand)]
enum MemberCommand {
    /// List all nodes with their cluster role and gossip state
    ///
    /// The table also shows non-members discovered through gossip. Live nodes that have no cluster yet are added
    /// automatically. Nodes from other clusters are never added. The plain and json formats list only members.
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Add a node as a learner, then promote it to voter once it has caught up. Safe to retry
    Add {
        /// gRPC address of the new node
        #[arg(value_name = "HOST:PORT")]
        rpc_addr: String,
        /// Keep the node as a non-voting learner
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Promote a learner to voter once it has caught up
    Promote {
        /// Name or ID of the member
        member: String,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Remove a member, e.g. after its machine has failed. For a running node, use `mokv leave` instead
    Remove {
        /// Name or ID of the member
        member: String,
        /// Remove the member even if only a minority of the remaining voters is reachable
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Transfer leadership to another voter
    #[command(name = "transfer-leader", alias = "transfer")]
    Transfer {
        /// Name or ID of the new leader [default: the voter with the most up-to-date log]
        member: Option<String>,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
}

impl MemberArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            MemberCommand::List { output, cluster } => list(&cluster.client()?, output.format).await,
            MemberCommand::Add { rpc_addr, learner, cluster } => {
                let member = cluster.client()?.add_member(&rpc_addr, learner).await?;
                Ok(output::line(format_args!("{} is a {}", member.name, role(&member)))?)
            }
            MemberCommand::Promote { member, cluster } => {
                let member = cluster.client()?.promote_member(&member).await?;
                Ok(output::line(format_args!("{} is a {}", member.name, role(&member)))?)
            }
            MemberCommand::Remove { member, force, yes, cluster } => {
                remove(&cluster.client()?, &member, force, yes).await
            }
            MemberCommand::Transfer { member, cluster } => transfer(&cluster.client()?, member.as_deref()).await,
        }
    }
}

/// JSON output for a cluster member. The ID is a string, because 64-bit integers can lose precision as JSON numbers.
#[derive(Debug, Serialize)]
struct Entry<'a> {
    node_id: String,
    name: &'a str,
    rpc_addr: &'a str,
    role: &'static str,
    is_leader: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<u64>,
}

async fn list(client: &Client, format: TableFormat) -> Result<(), Failure> {
    if format == TableFormat::Table {
        return print_nodes(client, format).await;
    }
    let members = client.members().await?;
    if format == TableFormat::Json {
        let entries = members.iter().map(|member| Entry {
            node_id: member.node_id.to_string(),
            name: &member.name,
            rpc_addr: &member.rpc_addr,
            role: role(member),
            is_leader: member.is_leader,
            lag: member.lag,
        });
        return Ok(output::json(&entries.collect::<Vec<_>>())?);
    }
    let rows = members.iter().map(|member| {
        [
            member.node_id.to_string(),
            member.name.clone(),
            member.rpc_addr.clone(),
            if member.is_leader { "leader" } else { role(member) }.to_owned(),
            member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        ]
    });
    Ok(output::rows(["ID", "NAME", "ADDRESS", "ROLE", "LAG"], &rows.collect::<Vec<_>>(), format)?)
}

async fn remove(client: &Client, name: &str, force: bool, yes: bool) -> Result<(), Failure> {
    let members = client.members().await?;
    let is_meant = |member: &&Member| member.name == name || member.node_id.to_string() == name;
    let Some(member) = members.iter().find(is_meant) else {
        return Err(Failure::not_found(format!("member {name} not found: run `mokv member list` to see all members")));
    };
    output::note(format_args!("{}", consequence(member, &members)));
    if !yes && io::stdin().is_terminal() && !confirm("Permanently remove this member?")? {
        return Err(Failure::error("cancelled: the member was not removed"));
    }
    client.remove_member(&member.node_id.to_string(), force).await?;
    Ok(output::line(format_args!("{} is removed", member.name))?)
}

/// Describes how removing `member` would affect the cluster's fault tolerance.
pub(crate) fn consequence(member: &Member, members: &[Member]) -> String {
    if member.role() != Role::Voter {
        return format!("{} is not a voter, so removing it does not affect the quorum.", member.name);
    }
    let voters = members.iter().filter(|member| member.role() == Role::Voter).count();
    let left = voters - 1;
    let tolerated = left.saturating_sub(1) / 2;
    format!(
        "{} is one of {voters} voters. After its removal, {left} will remain and the cluster will tolerate {tolerated} failure(s).",
        member.name
    )
}

async fn transfer(client: &Client, to: Option<&str>) -> Result<(), Failure> {
    let leader_id = client.transfer_leader(to).await?;
    let members = client.members().await?;
    let leader = members.iter().find(|member| member.node_id == leader_id);
    let name = leader.map_or_else(|| leader_id.to_string(), |member| member.name.clone());
    Ok(output::line(format_args!("{name} leads"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_reports_remaining_fault_tolerance() {
        let member = |name: &str, role: Role| Member { name: name.into(), role: role.into(), ..Member::default() };
        let mut members = vec![member("a", Role::Voter), member("b", Role::Voter), member("c", Role::Voter)];
        members.push(member("d", Role::Learner));
        assert!(consequence(&members[0], &members).contains("2 will remain and the cluster will tolerate 0 failure"));
        assert!(consequence(&members[3], &members).contains("not a voter"));
    }
}
