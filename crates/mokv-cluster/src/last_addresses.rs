//! Keeps the last good addresses of the members' host names, so that no election and no restart waits for DNS.
//!
//! The file has one line for each address, in the format of `/etc/hosts`. It is only a cache: a node without it, or with
//! outdated addresses, waits for its lookups.

use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use mokv_base::environment::disk::{self, Disk};
use mokv_base::problems::{Problem, Tracker};
use mokv_net::Resolver;
use tokio::time::timeout;

use crate::membership::Membership;

/// Name of the file in the data directory.
const FILE: &str = "addresses";

/// Interval between lookups of all members. They also cover the members that this node has no connection to.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(15);

/// Passes the addresses that are saved in `data_dir` to `resolver`.
pub async fn load(disk: &dyn Disk, data_dir: &Path, resolver: &Resolver) {
    let saved = disk::read(disk, &data_dir.join(FILE)).await.unwrap_or_default();
    for (address, host) in String::from_utf8_lossy(&saved).lines().filter_map(|line| line.split_once(' ')) {
        address.parse().into_iter().for_each(|address| resolver.remember(host, address));
    }
}

/// Looks up all members regularly, and saves their addresses whenever they change.
pub async fn save(membership: Membership, resolver: Resolver) {
    let (mut changes, mut saved) = (membership.raft.membership_changes(), String::new());
    let mut problem = Tracker::new(Problem::Disk);
    loop {
        let hosts = membership.host_names();
        // Ignore failed lookups, which `mokv doctor` reports.
        join_all(hosts.iter().map(async |host| resolver.resolve_or_recall(&format!("{host}:0")).await)).await;
        let text: String = resolver.recalled().iter().map(|(host, address)| format!("{address} {host}\n")).collect();
        if text != saved {
            let (disk, path, bytes) = (membership.data_dir.disk(), membership.data_dir.path().join(FILE), text.clone());
            let writing = async move { disk::write_atomically(&*disk, &path, bytes.as_bytes()).await };
            let written = membership.tasks.run_disk("addresses", writing).await;
            saved = problem.check("cannot save the members' addresses", written).map_or(saved, |()| text);
        }
        if timeout(LOOKUP_INTERVAL, changes.next()).await == Ok(None) {
            return;
        }
    }
}
