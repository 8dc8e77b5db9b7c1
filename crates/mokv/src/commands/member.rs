//! Implements the `mokv member` command.

use clap::{Args, Subcommand};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::input::confirm::require_consent;
use mokv_cli::output::members::{print_nodes, role};
use mokv_cli::output::{self, TableFormat, TableOutput};
use mokv_client::Client;
use mokv_client::messages::{ListMembersResponse, Member, PeerState, Role};
use serde::Serialize;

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
    /// automatically if their retry-join leads to this cluster. Nodes from other clusters are never added. The plain and
    /// json formats list only members.
    List {
        #[command(flatten)]
        output: TableOutput,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Add a node as a learner, then promote it to voter once it has caught up. Safe to retry
    Add {
        /// gRPC address of the new node, or its peer URL if the cluster runs under etcd's flags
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
        /// Do not ask for confirmation. Required without a terminal
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        cluster: ClusterArgs,
    },
    /// Transfer leadership to another voter
    #[command(name = "transfer-leader")]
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
                if member.name.is_empty() {
                    return Ok(output::line(format_args!(
                        "{rpc_addr} was added: start its node with an empty data directory and --initial-cluster-state existing"
                    ))?);
                }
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
    /// `alive`, `leaving`, `left` or `failed`, or `unknown` if gossip has not discovered the member.
    gossip: &'static str,
    gossip_encrypted: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    zone: &'a str,
}

async fn list(client: &Client, format: TableFormat) -> Result<(), Failure> {
    if format == TableFormat::Table {
        return print_nodes(client).await;
    }
    let ListMembersResponse { members, peers } = client.members_and_peers().await?;
    if format == TableFormat::Json {
        let entries = members.iter().map(|member| Entry {
            node_id: member.node_id.to_string(),
            name: &member.name,
            rpc_addr: &member.rpc_addr,
            role: role(member),
            is_leader: member.is_leader,
            lag: member.lag,
            gossip: member.gossip().name(),
            gossip_encrypted: peers.iter().any(|peer| peer.node_id == member.node_id && peer.gossip_encrypted),
            zone: &member.zone,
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
    with_members(client, async |members| {
        let member = confirm_removal(members, name, yes)?;
        client.remove_member(&member.node_id.to_string(), force).await?;
        let name = shown_name(member);
        Ok(output::line_for(format!("{name} was removed"), format!("{name} is removed"))?)
    })
    .await
}

/// Runs `removal` on the list of members. If it does not find its member, runs it again on a confirmed list.
///
/// An isolated node's list may lack the member, or have an earlier node of the same name. Scripts would take that "not
/// found" for a completed removal. The first list is unconfirmed, so that a leader without a majority can say why it
/// refuses.
pub(super) async fn with_members(
    client: &Client,
    removal: impl AsyncFn(&[Member]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    match removal(&client.members().await?).await {
        Err(failure) if failure.is_not_found() => removal(&client.latest_members().await?).await,
        result => result,
    }
}

/// Returns a member's name, or its address if it has not started yet.
pub(super) fn shown_name(member: &Member) -> &str {
    if member.name.is_empty() { &member.rpc_addr } else { &member.name }
}

/// Finds a member by name or ID, and says what removing it means. Asks for confirmation unless `yes`.
///
/// Remove the returned member by its ID, because a new node may join under the same name in the meantime.
pub(super) fn confirm_removal<'a>(members: &'a [Member], name: &str, yes: bool) -> Result<&'a Member, Failure> {
    let Some(member) = members.iter().find(|member| member.name == name || member.node_id.to_string() == name) else {
        return Err(Failure::not_found(format!("member {name} not found: run `mokv member list` to see all members")));
    };
    output::note(consequence(member, members));
    require_consent(&format!("remove {} from the cluster for good", shown_name(member)), "--yes", yes)?;
    Ok(member)
}

/// Returns whether `member` is the cluster's only node. Ignores unnamed members, because they have not started yet.
pub(super) fn is_last(member: &Member, members: &[Member]) -> bool {
    members.iter().all(|other| other.node_id == member.node_id || other.name.is_empty())
}

/// Time in milliseconds after which a learner that does not answer the leader counts as unresponsive. The warning about
/// removing a voter does not count such a learner as a replacement.
const SILENT_MS_MAX: u64 = 1000;

/// Describes how removing `member` would affect the cluster's fault tolerance.
fn consequence(member: &Member, members: &[Member]) -> String {
    if member.role() != Role::Voter {
        return format!("{} is not a voter, so removing it does not affect the quorum.", shown_name(member));
    }
    let others: Vec<&Member> = members.iter().filter(|other| other.node_id != member.node_id).collect();
    if is_last(member, members) {
        return format!(
            "{} is the last member. If it leaves with `mokv leave`, the cluster ends. To keep the data, run `mokv snapshot save` first.",
            member.name
        );
    }
    let remaining = others.iter().filter(|other| other.role() == Role::Voter).count();
    if remaining == 0 {
        return format!("{} is the only voter, so it can be removed only if a learner can replace it.", member.name);
    }
    // Predict how autopilot will react to the removal. Autopilot promotes a learner or demotes a voter to make the
    // number of voters odd, but it does not go from two voters to one. It only picks members that it knows from gossip.
    let can_promote = others
        .iter()
        .filter(|other| other.last_heard_ms.is_none_or(|silent_ms| silent_ms < SILENT_MS_MAX))
        .any(|other| other.role() == Role::Learner && !other.never_votes && other.gossip() == PeerState::Alive);
    let can_demote = others
        .iter()
        .any(|other| other.role() == Role::Voter && !other.is_leader && other.gossip() != PeerState::Unknown);
    let (voters, change) = match (remaining % 2, can_promote, can_demote) {
        (0, true, _) => (remaining + 1, " A learner will be promoted in its place once it has caught up."),
        (0, false, true) if remaining > 2 => {
            (remaining - 1, " Another voter will become a learner, to keep the number of voters odd.")
        }
        _ => (remaining, ""),
    };
    let tolerated = match (voters - 1) / 2 {
        0 => "no failures".to_owned(),
        failures => output::counted(failures, "failure"),
    };
    let risk = match voters {
        1 => " A write will be acknowledged when it is on one disk only.",
        2 => " It will stop serving while either voter is down.",
        _ => "",
    };
    format!(
        "{} is one of {} voters.{change}\nAfter the removal, the cluster will have {} and tolerate {tolerated}.{risk}",
        member.name,
        remaining + 1,
        output::counted(voters, "voter")
    )
}

async fn transfer(client: &Client, to: Option<&str>) -> Result<(), Failure> {
    let leader_id = client.transfer_leader(to).await?;
    let members = client.members().await?;
    let leader = members.iter().find(|member| member.node_id == leader_id);
    let name = leader.map_or_else(|| leader_id.to_string(), |member| member.name.clone());
    Ok(output::line_for(format!("{name} is now the leader"), format!("{name} leads"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the removal of the last voter from a cluster whose leader is the first voter.
    fn removal(voters: u64, learners: u64, gossip: PeerState) -> String {
        let member = |node_id: u64| {
            let role = if node_id <= voters { Role::Voter } else { Role::Learner };
            let (name, is_leader) = (format!("n{node_id}"), node_id == 1);
            Member { node_id, name, role: role.into(), is_leader, gossip: gossip.into(), ..Member::default() }
        };
        let members: Vec<Member> = (1..=voters + learners).map(member).collect();
        consequence(&member(voters), &members)
    }

    #[test]
    fn removal_reports_the_voters_that_autopilot_will_keep() {
        let table = [
            (3, 0, PeerState::Alive, "2 voters and tolerate no failures. It will stop serving while either"),
            (3, 1, PeerState::Alive, "will have 3 voters"),
            (
                2,
                0,
                PeerState::Alive,
                "1 voter and tolerate no failures. A write will be acknowledged when it is on one disk",
            ),
            (5, 0, PeerState::Alive, "will have 3 voters and tolerate 1 failure."),
            (4, 0, PeerState::Alive, "will have 3 voters and tolerate 1 failure."),
            (5, 1, PeerState::Alive, "will have 5 voters and tolerate 2 failures"),
            (3, 1, PeerState::Unknown, "will have 2 voters and tolerate no failures"),
            (1, 1, PeerState::Alive, "is the only voter"),
            (1, 0, PeerState::Alive, "the cluster ends"),
        ];
        for (voters, learners, gossip, expected) in table {
            let text = removal(voters, learners, gossip);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn removing_a_learner_does_not_affect_the_quorum() {
        let learner = Member { role: Role::Learner.into(), ..Member::default() };
        assert!(consequence(&learner, &[]).contains("not a voter"));
    }
}
