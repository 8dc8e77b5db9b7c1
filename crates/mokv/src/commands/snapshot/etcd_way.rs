//! The etcdutl-compatible flags of `mokv snapshot restore`, and the instructions printed after restoring or recovering
//! a cluster that uses etcd's flags.

use std::path::Path;

use clap::Args;
use mokv_backup::offline::{InitialCluster, Url};
use mokv_cli::exit::Failure;
use mokv_cli::host::host;
use mokv_cli::output::note;
use mokv_server::server::config::parse_node_name;

/// The flags that `etcdutl snapshot restore` has too.
#[derive(Debug, Args)]
pub(super) struct EtcdWayArgs {
    /// All members of the new cluster, for `mokv etcd`. Restore the same backup with the same list on each of them
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Token of the new cluster, the same on every member [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<String>,
    /// Peer URLs of the member that is being restored [default: http://localhost:2380]
    #[arg(long, value_name = "URL,...")]
    initial_advertise_peer_urls: Option<String>,
    /// Accepted for etcdutl's scripts. A restore always compacts the earlier revisions
    #[arg(long)]
    mark_compacted: bool,
    /// Accepted for etcdutl's scripts. A restore always verifies the checksum
    #[arg(long)]
    skip_hash_check: bool,
}

impl EtcdWayArgs {
    /// Returns the default for `--node-name`: "default" if an `--initial-` flag is given, as in etcdutl, or else the host
    /// name.
    pub(super) fn default_name(&self) -> String {
        if self.is_used() { "default".into() } else { host().hostname }
    }

    fn is_used(&self) -> bool {
        self.initial_cluster.is_some()
            || self.initial_cluster_token.is_some()
            || self.initial_advertise_peer_urls.is_some()
    }

    /// Returns the members of the new cluster, if etcdutl's flags are used. `name` is the member that is being restored.
    pub(super) fn initial_cluster(&self, name: &str) -> Result<Option<InitialCluster>, Failure> {
        let invalid = |flag: &str, reason: String| Failure::usage(format!("--{flag}: {reason}"));
        let token = self.initial_cluster_token.as_deref().unwrap_or(InitialCluster::DEFAULT_TOKEN);
        let given = self.initial_advertise_peer_urls.as_deref().filter(|urls| !urls.trim().is_empty());
        let own = Url::parse_list(given.unwrap_or("http://localhost:2380"));
        let own = own.map_err(|reason| invalid("initial-advertise-peer-urls", reason))?;
        let Some(list) = &self.initial_cluster else {
            return Ok(self.is_used().then(|| InitialCluster::of_one(name, &own, token)));
        };
        let cluster = InitialCluster::parse(list, token).map_err(|reason| invalid("initial-cluster", reason))?;
        for name in cluster.members().keys() {
            parse_node_name(name).map_err(|reason| invalid("initial-cluster", reason))?;
        }
        // Peer URLs that differ from those in `--initial-cluster` cause a warning, not an error. etcd accepts different
        // forms of the same address, such as a host name and its IP address.
        if let Some((given, listed)) = given.zip(cluster.members().get(name))
            && Url::sorted(&own) != *listed
        {
            note(format_args!(
                "warning: {name} gets the peer URL {} from --initial-cluster, not {given}",
                listed.join(",")
            ));
        }
        Ok(Some(cluster))
    }
}

/// Returns the instructions to print after a restore with `--initial-cluster`.
pub(super) fn after_listed_restore(cluster: &InitialCluster, name: &str) -> String {
    let others: Vec<&str> = cluster.members().keys().map(String::as_str).filter(|other| *other != name).collect();
    if others.is_empty() {
        return "This is the new cluster's only member. Start it with `mokv etcd`, and add others with `etcdctl member add`.".into();
    }
    format!(
        "Restore the same backup on {}, with the same --initial-cluster and token.\n\
         Then start every member with `mokv etcd` and its usual flags. The cluster serves once all of them are up.",
        others.join(" and ")
    )
}

/// Returns the warning to print if the backup is restored on only one of several `members`. `source` holds the
/// command-line arguments that select the backup.
pub(super) fn warning_of_single_restore(members: &InitialCluster, source: &str, data_dir: &Path) -> String {
    let dir = data_dir.display();
    let command = |name| {
        format!("\n  mokv snapshot restore {source} --data-dir {dir} --node-name {name} --initial-cluster {members}")
    };
    format!(
        "warning: another member could start alone and empty, if its --initial-cluster lists only itself, as on kubeadm's \
         first control plane.\n\
         Give that member `--initial-cluster {members} --initial-cluster-state existing`.\n\
         To be safe with unchanged flags, remove {dir} and restore on every member instead:{}",
        members.members().keys().map(command).collect::<String>()
    )
}

/// Returns the instructions to print after `mokv recover` has run on one of `members`.
pub(crate) fn after_recovery(members: &InitialCluster, data_dir: &Path, name: &str) -> String {
    format!(
        "start this member:        mokv etcd --name {name} --data-dir {} --initial-cluster {members}\n\
         start each other member:  mokv etcd --name OTHER_NAME --data-dir EMPTY_DIR --initial-cluster {members} \
         --initial-cluster-state existing\n\
         Keep the other flags as they were. If a member will not return, run `etcdctl member remove` for it.",
        data_dir.display()
    )
}
