//! Implements the `mokv leave` command.

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output;

use crate::commands::member::{confirm_removal, is_last, shown_name, with_members};

const EXAMPLES: &str = "\
A node stopped with SIGTERM remains a member and can be restarted. Leaving is permanent: the node transfers leadership, is \
removed from the cluster, and exits. The request is rejected if the remaining nodes would have no quorum. If the last node \
leaves, the cluster ends. The command says so before it asks.

Examples:
  mokv leave --endpoints 10.0.0.3:8400      remove the node at this address
  mokv leave --node node-2                  remove a node by name
  mokv leave --node node-2 --yes            the same in a script";

/// Remove a node from its cluster permanently and stop it
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LeaveArgs {
    /// Name or ID of the node [default: the node at the first endpoint]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,

    /// Do not ask for confirmation. Required without a terminal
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
            None => match client.status().await? {
                status if status.cluster_id.is_empty() => {
                    return Err(Failure::not_found("this node is not a member of any cluster"));
                }
                status => status.node_id.to_string(),
            },
        };
        with_members(&client, async |members| {
            let member = confirm_removal(members, &named, self.yes)?;
            // If the last member leaves, the cluster ends. The user was warned about that only if this member was the last
            // one at the prompt. Otherwise, let the server refuse if all other members have left since then.
            match is_last(member, members) {
                true => client.leave(&member.node_id.to_string()).await?,
                false => client.leave_unless_last(&member.node_id.to_string()).await?,
            }
            Ok(output::line(format_args!("{} has left", shown_name(member)))?)
        })
        .await
    }
}
