//! Implements the `mokv leave` command.

use std::io::{self, IsTerminal};

use clap::Args;

use crate::cluster_args::ClusterArgs;
use crate::confirm::confirm;
use crate::exit::Failure;
use crate::member::consequence;
use crate::output;

const EXAMPLES: &str = "\
A node stopped with SIGTERM remains a member and can be restarted. Leaving is permanent: the node transfers leadership, is
removed from the cluster, and exits. The request is rejected if the remaining nodes would have no quorum.

Examples:
  mokv leave --endpoints 10.0.0.3:8400      remove the node at this address
  mokv leave --node node-2                  remove a node by name";

/// Remove a node from its cluster permanently and stop it
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LeaveArgs {
    /// Name or ID of the node [default: the node at the first endpoint]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl LeaveArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        let named = match self.node {
            Some(node) => node,
            None if self.cluster.endpoints.addresses().len() > 1 => {
                return Err(Failure::usage(
                    "multiple endpoints were given: use --node to specify which node should leave",
                ));
            }
            None => client.status().await?.node_id.to_string(),
        };
        let members = client.members().await?;
        let Some(member) = members.iter().find(|member| member.name == named || member.node_id.to_string() == named)
        else {
            return Err(Failure::not_found(format!(
                "member {named} not found: run `mokv member list` to see all members"
            )));
        };
        output::note(format_args!("{}", consequence(member, &members)));
        if !self.yes && io::stdin().is_terminal() && !confirm("Permanently remove this node from the cluster?")? {
            return Err(Failure::error("cancelled: the node is still a member"));
        }
        // Remove the member by ID rather than by name. A new node may have joined under the same name since the member
        // list was fetched.
        client.leave(&member.node_id.to_string()).await?;
        Ok(output::line(format_args!("{} has left", member.name))?)
    }
}
