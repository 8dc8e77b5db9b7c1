//! The setting `etcd-flags`, which holds the etcd flags that have no equivalent mökv setting.
//!
//! Its value is a list of words such as `--max-learners=2`. Spaces and `%` in a flag's value are percent-encoded.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use itertools::Itertools;
use mokv_base::types::initial_cluster::InitialCluster;
use mokv_base::types::units::{HostPort, parse_bool};
use mokv_base::types::url::Url;
use mokv_cluster::etcd_mode::EtcdOptions;
use mokv_proto::internal::ClientAddresses;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::server::config::{Config, TlsConfig, is_wildcard};

const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// A member's URLs and cluster options, taken from etcd's flags. The URL lists are never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EtcdMember {
    pub(in crate::server) initial_cluster: InitialCluster,
    pub(in crate::server) listen_peer_urls: Vec<Url>,
    pub(in crate::server) peer_urls: Vec<Url>,
    pub(in crate::server) listen_client_urls: Vec<Url>,
    pub(in crate::server) client_urls: Vec<Url>,
    pub(in crate::server) max_learners: usize,
    pub(in crate::server) is_strict: bool,
    pub(in crate::server) has_gateway: bool,
    pub(in crate::server) bcrypt_cost: u32,
    pub(in crate::server) token_ttl: Option<Duration>,
}

impl EtcdMember {
    /// etcd's default for `--bcrypt-cost`.
    pub(super) const BCRYPT_COST: u32 = 10;

    /// Returns whether TLS for clients and nodes is turned on by a mökv setting such as `tls-dir`, rather than by
    /// etcd's flags. If so, every URL uses TLS, even an `http` one.
    pub(in crate::server) fn is_tls_overridden(&self, config: &Config) -> bool {
        config.tls.as_ref().is_some_and(TlsConfig::has_ca)
            && config.peer_tls.is_none()
            && !config.standalone
            && !self.listen_client_urls.iter().any(|url| url.is_tls)
    }

    /// Returns `urls`, changed to `https` if mökv's own settings have turned on TLS.
    fn effective_urls(&self, urls: &[Url], config: &Config) -> Vec<Url> {
        urls.iter().map(|url| Url { is_tls: url.is_tls || self.is_tls_overridden(config), ..url.clone() }).collect()
    }

    /// Returns the peer URLs to listen on. A standalone node has none.
    pub(in crate::server) fn peer_listeners(&self, config: &Config) -> Vec<Url> {
        if config.standalone { Vec::new() } else { self.effective_urls(&self.listen_peer_urls, config) }
    }

    pub(in crate::server) fn options(&self, config: &Config) -> EtcdOptions {
        let urls = Url::sorted(&self.effective_urls(&self.client_urls, config));
        EtcdOptions {
            initial_cluster: self.initial_cluster.clone(),
            peer_urls: Url::sorted(&self.peer_urls),
            clients: ClientAddresses { urls, advertised: config.advertise_addr.clone(), direct: self.direct_addr() },
            max_learners: self.max_learners,
            is_strict: self.is_strict,
            has_peer_certificate: config.peer_tls.is_some() || self.is_tls_overridden(config),
            has_plain_peer_port: self.peer_listeners(config).iter().any(|url| !url.is_tls),
        }
    }

    /// Returns a client address that leads directly to this member, and is not shared with other members.
    fn direct_addr(&self) -> String {
        let (peer_host, urls) = (&self.peer_urls[0].address.host, &self.listen_client_urls);
        let on_peer_host = urls.iter().find(|url| is_wildcard(&url.address.host) || url.address.host == *peer_host);
        match on_peer_host {
            Some(url) => HostPort { host: peer_host.clone(), port: url.address.port }.to_string(),
            None => urls.iter().find(|url| !url.is_loopback()).unwrap_or(&urls[0]).address.to_string(),
        }
    }
}

pub(super) fn parse_bcrypt_cost(text: &str) -> Result<u32, String> {
    // In etcd's configuration file, 0 selects the default.
    if text == "0" {
        return Ok(EtcdMember::BCRYPT_COST);
    }
    let cost = text.parse().ok().filter(|cost| (4..=31).contains(cost));
    cost.ok_or_else(|| format!("{text:?} is not a valid bcrypt cost: expected a number from 4 to 31"))
}

/// Parses `--auth-token-ttl`. As in etcd, 0 selects the default.
pub(super) fn parse_token_ttl(text: &str) -> Result<Option<Duration>, String> {
    let seconds: u64 = text.parse().map_err(|_| format!("{text:?} is not a whole number of seconds"))?;
    Ok((seconds > 0).then(|| Duration::from_secs(seconds)))
}

impl fmt::Display for EtcdMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [
            ("initial-cluster", self.initial_cluster.to_string()),
            ("initial-cluster-token", self.initial_cluster.token().to_owned()),
            ("listen-peer-urls", self.listen_peer_urls.iter().join(",")),
            ("initial-advertise-peer-urls", self.peer_urls.iter().join(",")),
            ("listen-client-urls", self.listen_client_urls.iter().join(",")),
            ("advertise-client-urls", self.client_urls.iter().join(",")),
            ("max-learners", self.max_learners.to_string()),
            ("strict-reconfig-check", self.is_strict.to_string()),
            ("enable-grpc-gateway", self.has_gateway.to_string()),
            ("bcrypt-cost", self.bcrypt_cost.to_string()),
        ];
        let flags = flags.into_iter().chain(self.token_ttl.map(|ttl| ("auth-token-ttl", ttl.as_secs().to_string())));
        f.write_str(&flags.map(|(name, text)| format!("--{name}={}", utf8_percent_encode(&text, ENCODED))).join(" "))
    }
}

impl FromStr for EtcdMember {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = |flag: &str, problem: &str| format!("{flag} is {problem}: take the value from `mokv etcd --print`");
        let mut flags: BTreeMap<_, _> =
            text.split_whitespace().map(|word| word.split_once('=').unwrap_or((word, ""))).collect();
        let mut take = |flag: &str| {
            let text = flags.remove(flag).filter(|text| !text.trim_matches(',').is_empty());
            text.map(|text| percent_decode_str(text).decode_utf8_lossy()).ok_or_else(|| wrong(flag, "missing"))
        };
        let member = Self {
            initial_cluster: InitialCluster::parse(&take("--initial-cluster")?, &take("--initial-cluster-token")?)?,
            listen_peer_urls: Url::parse_list(&take("--listen-peer-urls")?)?,
            peer_urls: Url::parse_list(&take("--initial-advertise-peer-urls")?)?,
            listen_client_urls: Url::parse_list(&take("--listen-client-urls")?)?,
            client_urls: Url::parse_list(&take("--advertise-client-urls")?)?,
            max_learners: take("--max-learners")?.parse().map_err(|_| wrong("--max-learners", "not a number"))?,
            is_strict: parse_bool(&take("--strict-reconfig-check")?)?,
            has_gateway: parse_bool(&take("--enable-grpc-gateway")?)?,
            bcrypt_cost: parse_bcrypt_cost(&take("--bcrypt-cost")?)?,
            token_ttl: flags.remove("--auth-token-ttl").map_or(Ok(None), parse_token_ttl)?,
        };
        flags.keys().next().map_or(Ok(member), |flag| Err(wrong(flag, "unknown")))
    }
}
