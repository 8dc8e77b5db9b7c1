//! Refuses to run a node that is less protected than its operator has chosen.

use std::fmt;
use std::time::Duration;

use mokv_backup::place;
use mokv_base::environment::disk::OsDisk;
use mokv_base::types::units::is_loopback;
use mokv_base::types::url::host_of;
use mokv_node::{Node, PlainClients, Readiness};
use tokio::time::Instant;

use super::RunError;
use super::config::Config;
use super::gossip::gossip_key;
use super::tls::follows_schemes;

/// Timeout for one attempt to read the cluster's latest access rules.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(5);

const OPEN_ON_PURPOSE: &str = "to run it like this: set `insecure: true` (--insecure, MOKV_INSECURE=true)";

/// A way in which a node is open to other machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Opening {
    NoTls,
    Prefer,
    PlainClients,
    PlainClientUrl,
    PlainPeerUrl,
    PlainGossip,
}

impl Opening {
    /// Returns whether the opening needs a setting or URL that asks for it. The others need `insecure`.
    fn is_chosen(self) -> bool {
        !matches!(self, Self::NoTls | Self::PlainGossip)
    }
}

impl fmt::Display for Opening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoTls => "TLS is off, so any machine that can connect can read and change all data",
            Self::Prefer => "tls-mode is prefer, so a connection without TLS can read and change all data",
            Self::PlainClients => "plain-clients is all, so passwords and data cross the network unencrypted",
            Self::PlainClientUrl => "a client URL uses http, so passwords and data cross the network unencrypted",
            Self::PlainPeerUrl => "a peer URL uses http, so any machine that can connect can act as a member",
            Self::PlainGossip => "gossip has no key, so forged messages can get members removed",
        })
    }
}

/// Returns the ways in which a node is open. A host name other than `localhost` counts as beyond loopback, because its
/// address can change.
///
/// The metrics port does not count, because it shows no keys or values.
fn openings(config: &Config, has_gossip_key: bool) -> Vec<Opening> {
    let is_remote = |address: &String| !host_of(address).is_some_and(|host| is_loopback(&host));
    let is_reachable = config.rpc_listen.iter().chain(&config.redis_listen_addr()).any(is_remote);
    let has_plain_client_url = config.etcd.as_ref().is_some_and(|etcd| {
        follows_schemes(config) && etcd.listen_client_urls.iter().any(|url| !url.is_tls && !url.is_loopback())
    });
    let of_clients = match (&config.tls, config.clients.plain) {
        (Some(tls), _) if tls.takes_plain => Some(Opening::Prefer),
        _ if has_plain_client_url => Some(Opening::PlainClientUrl),
        (_, PlainClients::All) if !config.is_plain_by_scheme => Some(Opening::PlainClients),
        (_, PlainClients::Listed) => Some(Opening::PlainClientUrl),
        (None, _) if is_reachable => Some(Opening::NoTls),
        _ => None,
    };
    let of_nodes = match &config.etcd {
        Some(etcd) => {
            let is_open = etcd.peer_listeners(config).iter().any(|url| !url.is_tls && !url.is_loopback());
            is_open.then_some(Opening::PlainPeerUrl)
        }
        None => {
            (!has_gossip_key && !config.standalone && !is_loopback(&config.bind_host)).then_some(Opening::PlainGossip)
        }
    };
    of_clients.into_iter().chain(of_nodes).collect()
}

/// Returns the message that refuses a node with these `openings`, unless the operator has chosen them.
fn refusal(config: &Config, openings: &[Opening]) -> Option<String> {
    if config.insecure || openings.contains(&Opening::Prefer) {
        return None;
    }
    let opening = openings.iter().find(|opening| !opening.is_chosen())?;
    let secure = match config.tls.is_some() || config.peer_tls.is_some() {
        true => "give every node the same gossip key, as gossip.key in `tls-dir` or in `encrypt-key-file`",
        false => "run `mokv cert create-key FILE`, copy FILE to every node, and set `cluster-key-file: FILE`",
    };
    Some(format!(
        "this node would listen beyond loopback, and {opening}\n  to secure it: {secure}\n  {OPEN_ON_PURPOSE}"
    ))
}

/// Checks that a node with this configuration is protected, or open by choice. Returns how it is open, or `None` if it
/// is not.
///
/// # Errors
///
/// Returns [`RunError::Unprotected`] if it is neither, and [`RunError::Gossip`] if its gossip key cannot be read.
pub async fn check(config: &Config) -> Result<Option<String>, RunError> {
    let openings = openings(config, gossip_key(config).await?.is_some());
    if let Some(refusal) = refusal(config, &openings) {
        return Err(RunError::Unprotected(refusal));
    }
    check_backup_key(config).await?;
    let texts: Vec<String> = openings.iter().map(Opening::to_string).collect();
    Ok(Some(texts.join("; ")).filter(|text| !text.is_empty()))
}

/// Refuses `backup-secrets` without a valid `backup.key` if no bucket needs credentials. The key is then the only possible purpose
/// of that setting.
async fn check_backup_key(config: &Config) -> Result<(), RunError> {
    let has_bucket = config.backup_to.iter().chain(&config.restore_from).any(|place| place.contains("://"));
    let Some(dir) = config.backup_secrets.as_ref().filter(|_| !has_bucket) else { return Ok(()) };
    let Err(problem) = place::check_key(&OsDisk, dir).await else { return Ok(()) };
    Err(RunError::Unprotected(format!(
        "backup-secrets {} cannot encrypt the backup: {problem}. Put a key there, or remove the setting",
        dir.display()
    )))
}

/// Completes if the node has `auth: true`, but its cluster already had data without permissions. Enabling them now would
/// lock out every client, and serving on would leave the cluster open.
pub(super) async fn auth_comes_too_late(node: &Node) -> RunError {
    let mut readiness = node.readiness();
    while node.options().begins_with_permissions && readiness.wait_for(|now| *now == Readiness::Ready).await.is_ok() {
        let deadline = Instant::now() + ACCESS_TIMEOUT;
        match node.newest_access(deadline).await {
            Ok(access) if access.rules().is_off_by_default() && node.store().stats().is_taken() => {
                return RunError::Unprotected(
                    "`auth: true` protects only a new cluster, and this one already has data without permissions. \
                     Remove the setting, add your users, and run `mokv auth enable`"
                        .into(),
                );
            }
            Ok(_) => break,
            Err(_) => tokio::time::sleep_until(deadline).await,
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::Opening::{NoTls, PlainClientUrl, PlainClients, PlainGossip, PlainPeerUrl, Prefer};
    use super::*;
    use crate::server::config::{EtcdFlags, Host, Layer};

    fn host() -> Host {
        Host { hostname: "box".into(), is_root: true, ..Host::default() }
    }

    fn config(yaml: &str) -> Config {
        Config::from_layers(&[Layer::from_yaml(&format!("{{{yaml}}}"), "f").expect(yaml)], &host()).expect(yaml)
    }

    #[test]
    fn a_node_is_open_only_by_choice() {
        let table: [(&str, bool, &[Opening], bool); 14] = [
            ("", false, &[], true),
            ("bind-addr: '[::1]:1', metrics-listen: '0.0.0.0:2'", false, &[], true),
            ("bind-addr: 'localhost:1', insecure: true", false, &[], true),
            ("bind-addr: '10.0.0.1:1'", false, &[NoTls, PlainGossip], false),
            ("bind-addr: 'box:1'", true, &[NoTls], false),
            ("rpc-listen: ['127.0.0.1:1', ':2']", false, &[NoTls], false),
            ("bind-addr: '10.0.0.1:1', rpc-listen: '127.0.0.1:2', redis-port: 3", true, &[NoTls], false),
            ("bind-addr: '10.0.0.1:1', insecure: true", false, &[NoTls, PlainGossip], true),
            ("bind-addr: '10.0.0.1:1', tls-dir: d", false, &[PlainGossip], false),
            ("bind-addr: '10.0.0.1:1', tls-dir: d, standalone: true", false, &[], true),
            ("bind-addr: '10.0.0.1:1', tls-dir: d, tls-mode: prefer", false, &[Prefer, PlainGossip], true),
            ("bind-addr: '10.0.0.1:1', cluster-key-file: k, insecure: true", true, &[], true),
            ("bind-addr: '10.0.0.1:1', cluster-key-file: k, plain-clients: loopback", true, &[], true),
            ("bind-addr: '10.0.0.1:1', plain-clients: all", false, &[PlainClients], true),
        ];
        for (yaml, has_gossip_key, expected, starts) in table {
            let config = config(yaml);
            assert_eq!(openings(&config, has_gossip_key), expected, "{yaml}");
            assert_eq!(refusal(&config, expected).is_none(), starts, "{yaml}");
        }
    }

    #[test]
    fn an_http_url_of_etcd_is_a_choice() {
        let table: [(&str, &[Opening]); 3] = [
            ("listen-peer-urls: http://127.0.0.1:1", &[]),
            ("listen-peer-urls: http://10.0.0.1:1", &[PlainPeerUrl]),
            ("listen-client-urls: http://0.0.0.0:1", &[PlainClientUrl]),
        ];
        for (yaml, expected) in table {
            let layer = EtcdFlags::from_yaml(yaml, "f").and_then(|flags| flags.translate(&host())).expect(yaml);
            let config = Config::from_layers(&[layer], &host()).expect(yaml);
            assert_eq!((openings(&config, false).as_slice(), refusal(&config, expected)), (expected, None), "{yaml}");
        }
    }
}
