//! etcd's flags of `mokv snapshot restore`, and the next steps for a cluster that runs under etcd's flags.

use std::path::Path;

use clap::Args;
use mokv_server::offline::{InitialCluster, Url};
use mokv_server::server::config::parse_node_name;

use crate::exit::Failure;
use crate::output::note;

/// The flags that `etcdutl snapshot restore` has too.
#[derive(Debug, Args)]
pub(super) struct EtcdWayArgs {
    /// All members of the new cluster, for `mokv etcd`. Restore the same backup with the same list on each of them
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Token of the new cluster, the same on every member [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN", requires = "initial_cluster")]
    initial_cluster_token: Option<String>,
    /// This member's peer URLs. A warning says if they differ from those in --initial-cluster
    #[arg(long, value_name = "URL,...", requires = "initial_cluster")]
    initial_advertise_peer_urls: Option<String>,
    /// Accepted for etcdutl's scripts. A restore always compacts the earlier revisions
    #[arg(long)]
    mark_compacted: bool,
}

impl EtcdWayArgs {
    /// Returns the members of the new cluster, if they are listed. `name` is the member that is being restored.
    pub(super) fn initial_cluster(&self, name: &str) -> Result<Option<InitialCluster>, Failure> {
        let Some(list) = &self.initial_cluster else { return Ok(None) };
        let invalid = |flag: &str, reason: String| Failure::usage(format!("--{flag}: {reason}"));
        let token = self.initial_cluster_token.as_deref().unwrap_or(InitialCluster::DEFAULT_TOKEN);
        let cluster = InitialCluster::parse(list, token).map_err(|reason| invalid("initial-cluster", reason))?;
        for name in cluster.members().keys() {
            parse_node_name(name).map_err(|reason| invalid("initial-cluster", reason))?;
        }
        if let Some((given, listed)) = self.initial_advertise_peer_urls.as_ref().zip(cluster.members().get(name)) {
            let urls = Url::parse_list(given).map_err(|reason| invalid("initial-advertise-peer-urls", reason))?;
            // etcd accepts another spelling of the same address, such as a host's name for its IP address.
            if Url::sorted(&urls) != *listed {
                note(format_args!(
                    "warning: {name} gets the peer URL {} from --initial-cluster, not {given}",
                    listed.join(",")
                ));
            }
        }
        Ok(Some(cluster))
    }
}

/// Returns the next steps after a restore with `--initial-cluster`.
pub(super) fn after_listed_restore(cluster: &InitialCluster, name: &str) -> String {
    let others: Vec<&str> = cluster.members().keys().map(String::as_str).filter(|other| *other != name).collect();
    if others.is_empty() {
        return "Start this member with `mokv etcd` and its usual flags.".into();
    }
    format!(
        "Restore the same backup on {}, with the same --initial-cluster and token.\n\
         Then start every member with `mokv etcd` and its usual flags. The cluster serves once all of them are up.",
        others.join(" and ")
    )
}

/// Returns the warning after a restore on only one of several `members`. `source` names the backup on a command line.
pub(super) fn warning_of_single_restore(members: &InitialCluster, source: &str, data_dir: &Path) -> String {
    let dir = data_dir.display();
    let command =
        |name| format!("\n  mokv snapshot restore {source} --data-dir {dir} --name {name} --initial-cluster {members}");
    format!(
        "warning: another member could start alone and empty, if its --initial-cluster lists only itself, as on kubeadm's \
         first control plane.\n\
         Give that member `--initial-cluster {members} --initial-cluster-state existing`.\n\
         To be safe with unchanged flags, remove {dir} and restore on every member instead:{}",
        members.members().keys().map(command).collect::<String>()
    )
}

/// Returns the next steps after `mokv recover` on one of `members`.
pub(crate) fn after_recovery(members: &InitialCluster, data_dir: &Path, name: &str) -> String {
    format!(
        "start this member:        mokv etcd --name {name} --data-dir {}, and its other flags as before\n\
         start each other member:  mokv etcd --name OTHER_NAME --data-dir EMPTY_DIR --initial-cluster {members} \
         --initial-cluster-state existing, and its other flags as before\n\
         If a member will not return, run `etcdctl member remove` for it.",
        data_dir.display()
    )
}
