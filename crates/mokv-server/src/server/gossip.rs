//! Converts the gossip settings to options for the gossip agent and the autopilot.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use mokv_base::environment::disk::{self, OsDisk};
use mokv_cluster::discovery::NodeRole;
use mokv_cluster::gossip::GossipOptions;
use mokv_cluster::policy::Policy;
use mokv_net::Resolver;
use mokv_serf::wire::keyring::Keyring;

use super::config::{Config, EncryptKey, KeySource};
use super::{RunError, cluster_key, own_address};

/// Name of the file in `tls-dir` that holds the gossip encryption key.
const GOSSIP_KEY: &str = "gossip.key";

pub(super) fn policy(config: &Config) -> Policy {
    Policy {
        max_voters: config.max_voters,
        failed_grace: config.failed_grace,
        leader_zone: config.leader_zone.clone(),
        ..Policy::default()
    }
}

pub(super) async fn gossip_options(
    config: &Config,
    resolver: &Resolver,
    listening: IpAddr,
) -> Result<GossipOptions, RunError> {
    let name = &config.advertise_gossip_addr;
    let advertise = own_address::look_up_patiently(resolver, name, listening).await;
    if advertise.is_ipv6() && listening == Ipv4Addr::UNSPECIFIED {
        return Err(RunError::Gossip(format!(
            "{name} has only an IPv6 address, but 0.0.0.0 listens only on IPv4: set bind-addr to [::]:{}",
            config.gossip_port
        )));
    }
    Ok(GossipOptions {
        name: config.node_name.clone(),
        advertise,
        rpc_addr: config.advertise_addr.clone(),
        join_addrs: config.retry_join.clone(),
        role: NodeRole {
            zone: config.zone.clone(),
            never_votes: !config.voter,
            declines_to_lead: config.leader_zone.is_some() && config.leader_zone != config.zone,
        },
        keyring: gossip_key(config).await?,
        takes_plain: config.tls.as_ref().is_some_and(|tls| tls.takes_plain),
    })
}

/// Loads the gossip encryption keys. Returns `None` if gossip is not encrypted.
pub(super) async fn gossip_key(config: &Config) -> Result<Option<Keyring>, RunError> {
    if let Some(path) = config.tls.as_ref().and_then(|tls| tls.cluster_key_file.as_ref()) {
        let keyring =
            cluster_key::keyring(path).map_err(|error| RunError::Tls(format!("cluster-key-file: {error}")))?;
        return Ok(Some(keyring));
    }
    match &config.encrypt_key {
        None => match config.tls.as_ref().and_then(|tls| tls.files.dir.as_ref()) {
            Some(dir) => read_key(&dir.join(GOSSIP_KEY)).await,
            None => Ok(None),
        },
        Some(KeySource::Given(key)) => Ok(Some(key.clone().into_keyring())),
        Some(KeySource::File(path)) => {
            let missing = || RunError::Gossip(format!("{}: no such file", path.display()));
            read_key(path).await?.ok_or_else(missing).map(Some)
        }
    }
}

/// Reads the gossip encryption key from `path`. Returns `None` if the file does not exist.
async fn read_key(path: &Path) -> Result<Option<Keyring>, RunError> {
    let failed = |reason: String| RunError::Gossip(format!("{}: {reason}", path.display()));
    match disk::read(&OsDisk, path).await {
        Ok(text) => {
            mokv_tls::decode_text(&text).parse().map(|key: EncryptKey| Some(key.into_keyring())).map_err(failed)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(error.to_string())),
    }
}
