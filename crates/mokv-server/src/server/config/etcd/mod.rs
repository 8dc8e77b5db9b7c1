//! Translates etcd's flags into mökv's settings, for `mokv etcd`.
//!
//! As in etcd, the client URLs carry clients, and the peer URLs carry Raft.

mod flags;
mod free_ports;
mod known;
mod member;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mokv_base::types::initial_cluster::InitialCluster;
use mokv_base::types::units::HostPort;
use mokv_base::types::url::Url;

pub use self::flags::EtcdFlags;
pub use self::member::EtcdMember;
use super::error::ConfigError;
use super::host::Host;
use super::layer::Value;
use super::values::MAX_REQUEST_BYTES_MAX;
use super::values::{TXN_OPERATIONS_MAX, is_wildcard};
use super::{Config, Layer, Setting};

/// etcd's default quota. It applies unless the process has a memory limit, from which a safer quota is derived.
const QUOTA_BYTES: u64 = 2 << 30;

/// The settings that need gossip.
const GOSSIP_SETTINGS: [&str; 10] = [
    "bind-addr",
    "advertise-gossip-addr",
    "retry-join",
    "encrypt-key",
    "encrypt-key-file",
    "remove-failed-after",
    "rejoin-after-leave",
    "max-voters",
    "zone",
    "leader-zone",
];

/// Returns the warnings for a node started with etcd's flags.
pub(super) fn warnings(config: &Config, layers: &[Layer]) -> Vec<String> {
    if config.etcd.is_none() {
        return Vec::new();
    }
    // Warn only about gossip settings from the operator. The flag translation sets some too, and so do
    // the files that `mokv etcd --print` has written.
    let of_operator = layers.iter().filter(|layer| layer.get("etcd-flags").is_none());
    let given = of_operator.flat_map(|layer| GOSSIP_SETTINGS.iter().filter_map(|name| layer.get(name)));
    let unused =
        given.map(|Value { place, .. }| format!("{place} needs gossip, which etcd's flags turn off: remove it"));
    unused.collect()
}

fn local_url(port: u16) -> Url {
    Url { is_tls: false, address: HostPort { host: "localhost".into(), port } }
}

fn addresses(urls: &[Url]) -> String {
    urls.iter().map(|url| url.address.to_string()).collect::<Vec<_>>().join(",")
}

/// Returns the peer URLs of all members but `name`.
fn urls_of_others(cluster: &InitialCluster, name: &str) -> Vec<Url> {
    let others = cluster.members().iter().filter(|(other, _)| *other != name);
    others.flat_map(|(_, urls)| urls).filter_map(|url| url.parse().ok()).collect()
}

/// A translation in progress. Each step takes the flags that it uses, so the rest have no equal setting.
struct Translation {
    flags: BTreeMap<String, Value>,
    /// Where each flag was set, including those that have been taken.
    places: BTreeMap<String, String>,
    layer: Layer,
}

impl EtcdFlags {
    /// Returns the equal settings. Each flag that has no meaning here becomes a warning.
    ///
    /// # Errors
    ///
    /// Fails if a flag is invalid, or if it cannot be honoured and is not safe to ignore.
    pub fn translate(self, host: &Host) -> Result<Layer, ConfigError> {
        let places = self.given.iter().map(|(name, value)| (name.clone(), value.place.clone())).collect();
        let mut to = Translation { flags: self.given, places, layer: Layer::default() };
        to.flags
            .retain(|name, value| !value.text.is_empty() && !["print", "version", "config-file"].contains(&&**name));
        to.choose_free_ports()?;
        let name = to.identity()?;
        let member = to.member(&name)?;
        to.security(&member, &name)?;
        to.set("etcd-flags", member, "");
        to.limits(host)?;
        to.set("etcd-metrics", true, "");
        for (name, Value { text, place }) in std::mem::take(&mut to.flags) {
            let reason = known::ignore(&name, &text).map_err(|reason| to.invalid(&name, reason))?;
            to.layer.warn(format!("{place} is ignored: {reason}"));
        }
        for variable in self.other_variables {
            to.layer.warn(format!("{variable} is ignored: it is not one of etcd's flags"));
        }
        Ok(to.layer)
    }
}

impl Translation {
    fn take(&mut self, flag: &str) -> Option<String> {
        self.flags.remove(flag).map(|value| value.text)
    }

    fn parse<T>(&mut self, flag: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, ConfigError> {
        self.take(flag).map(|text| parse(&text).map_err(|reason| self.invalid(flag, &reason))).transpose()
    }

    fn number(&mut self, flag: &str) -> Result<Option<u64>, ConfigError> {
        self.parse(flag, |text| text.parse().map_err(|_| format!("{text:?} is not a whole number")))
    }

    fn urls(&mut self, flag: &str) -> Result<Vec<Url>, ConfigError> {
        Ok(self.parse(flag, Url::parse_list)?.unwrap_or_default())
    }

    fn urls_or(&mut self, flag: &str, default: Vec<Url>) -> Result<Vec<Url>, ConfigError> {
        Ok(Some(self.urls(flag)?).filter(|urls| !urls.is_empty()).unwrap_or(default))
    }

    fn place(&self, flag: &str) -> String {
        self.places.get(flag).cloned().unwrap_or_else(|| format!("--{flag}"))
    }

    fn invalid(&self, flag: &str, reason: &str) -> ConfigError {
        ConfigError::Invalid { place: self.place(flag), reason: reason.into() }
    }

    /// Sets a setting because of `flag`, or because this is `mokv etcd` if `flag` is empty.
    fn set(&mut self, setting: &str, value: impl Display, flag: &str) {
        let place = if flag.is_empty() { "mokv etcd".into() } else { self.place(flag) };
        self.layer.insert(Setting::named(setting).expect("a known setting"), value.to_string(), place);
    }

    /// Gives a setting the value of `flag`. Returns whether the flag was given.
    fn copy(&mut self, flag: &str, setting: &str) -> bool {
        self.take(flag).map(|text| self.set(setting, text, flag)).is_some()
    }

    /// Sets the name and the data directory, and returns the name.
    fn identity(&mut self) -> Result<String, ConfigError> {
        let name = self.take("name").unwrap_or_else(|| "default".into());
        self.set("node-name", &name, "name");
        let default_dir = match self.take(known::BITNAMI_IS_OPEN) {
            None => format!("{name}.etcd"),
            Some(text) if known::is_off(&text) => {
                let reason = "mökv starts with permissions off: set this to yes, and run `etcdctl auth enable`";
                return Err(self.invalid(known::BITNAMI_IS_OPEN, reason));
            }
            // Bitnami's image sets this directory itself. Any other would leave the volume with etcd's data unnoticed.
            Some(_) => "/bitnami/etcd/data".into(),
        };
        let dir = self.take("data-dir").unwrap_or(default_dir);
        self.set("data-dir", dir, "data-dir");
        Ok(name)
    }

    /// Reads the URLs and the rules of the membership.
    fn member(&mut self, name: &str) -> Result<EtcdMember, ConfigError> {
        let listen_peer_urls = self.urls_or("listen-peer-urls", vec![local_url(2380)])?;
        // Choose the bind address. It is used for the Redis port.
        let bound = listen_peer_urls.iter().find(|url| !url.is_loopback()).unwrap_or(&listen_peer_urls[0]);
        self.set("bind-addr", &bound.address, "listen-peer-urls");
        let (initial_cluster, peer_urls) = self.cluster(name, bound)?;
        let others = urls_of_others(&initial_cluster, name);
        // Nothing gossips, but this setting refuses a wildcard as the advertised peer URL.
        self.set("advertise-gossip-addr", &peer_urls[0].address, "initial-advertise-peer-urls");
        let has_remote_peers = others.iter().any(|other| !other.is_loopback());
        let (listen_client_urls, client_urls) = self.clients(&peer_urls[0], has_remote_peers)?;
        let max_learners = self.number("max-learners")?.or(self.number("experimental-max-learners")?);
        Ok(EtcdMember {
            initial_cluster,
            listen_peer_urls,
            peer_urls,
            listen_client_urls,
            client_urls,
            max_learners: max_learners.map_or(1, |max| usize::try_from(max).unwrap_or(usize::MAX)),
            is_strict: self.parse("strict-reconfig-check", known::parse_switch)?.unwrap_or(true),
            has_gateway: self.parse("enable-grpc-gateway", known::parse_switch)?.unwrap_or(true),
            bcrypt_cost: self.parse("bcrypt-cost", member::parse_bcrypt_cost)?.unwrap_or(EtcdMember::BCRYPT_COST),
            token_ttl: self.parse("auth-token-ttl", member::parse_token_ttl)?.flatten(),
        })
    }

    /// Sets how the cluster forms. Returns its initial members, and this member's advertised peer URLs.
    fn cluster(&mut self, name: &str, bound: &Url) -> Result<(InitialCluster, Vec<Url>), ConfigError> {
        // etcd treats its own default as unset, whatever the member's name is.
        self.flags.retain(|flag, value| flag != "initial-cluster" || value.text != "default=http://localhost:2380");
        let token = self.take("initial-cluster-token").unwrap_or_else(|| InitialCluster::DEFAULT_TOKEN.into());
        let listed = self.parse("initial-cluster", |list| InitialCluster::parse(list, &token))?;
        let listed = listed.filter(|cluster| !cluster.members().is_empty());
        let default = match listed.as_ref().map(|cluster| cluster.members().get(name)) {
            Some(Some(urls)) => urls.iter().filter_map(|url| url.parse().ok()).collect(),
            Some(None) => {
                return Err(self.invalid("initial-cluster", &format!("no member is named {name:?}: check --name")));
            }
            None => vec![bound.clone()],
        };
        let mut own = self.urls_or("initial-advertise-peer-urls", default)?;
        if listed.as_ref().is_none_or(|cluster| cluster.members().len() == 1) {
            own.iter_mut()
                .filter(|url| is_wildcard(&url.address.host))
                .for_each(|url| url.address.host = "localhost".into());
        }
        let cluster = listed.unwrap_or_else(|| InitialCluster::of_one(name, &own, &token));
        match self.take("initial-cluster-state").as_deref() {
            None | Some("new") => self.set("bootstrap-expect", cluster.members().len(), "initial-cluster"),
            Some("existing") => {}
            Some(_) => return Err(self.invalid("initial-cluster-state", "expected new or existing")),
        }
        Ok((cluster, own))
    }

    /// Sets where clients connect. Returns the URLs to listen on, and those to advertise.
    fn clients(&mut self, peer_url: &Url, has_remote_peers: bool) -> Result<(Vec<Url>, Vec<Url>), ConfigError> {
        let mut listen = self.urls_or("listen-client-urls", vec![local_url(2379)])?;
        listen.extend(self.urls("listen-client-http-urls")?);
        self.set("rpc-listen", addresses(&listen), "listen-client-urls");
        let advertised = self.urls("advertise-client-urls")?;
        let is_reachable = |url: &&Url| !(is_wildcard(&url.address.host) || has_remote_peers && url.is_loopback());
        let reachable = advertised.iter().chain(&listen).find(is_reachable).cloned().unwrap_or_else(|| Url {
            address: HostPort { host: peer_url.address.host.clone(), port: listen[0].address.port },
            is_tls: listen[0].is_tls,
        });
        self.set("advertise-addr", &reachable.address, "advertise-client-urls");
        Ok((listen, if advertised.is_empty() { vec![reachable] } else { advertised }))
    }

    fn security(&mut self, member: &EtcdMember, name: &str) -> Result<(), ConfigError> {
        let has_tls = member.listen_client_urls.iter().any(|url| url.is_tls);
        let needs_certificate = has_tls && self.client_tls(&member.listen_client_urls)?;
        let others = urls_of_others(&member.initial_cluster, name);
        let has_peer_tls = member.listen_peer_urls.iter().chain(&member.peer_urls).chain(&others).any(|url| url.is_tls);
        let peer_files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
        if peer_files.iter().all(|flag| self.flags.contains_key(*flag)) {
            self.copy("peer-cert-file", "tls-peer-cert-file");
            self.copy("peer-key-file", "tls-peer-key-file");
            self.copy("peer-trusted-ca-file", "tls-peer-ca-file");
            self.copy("peer-crl-file", "tls-peer-crl-file");
            // Nodes always check each other's certificates.
            self.take("peer-client-cert-auth");
            let hosts: BTreeSet<&str> =
                others.iter().chain(&member.peer_urls).map(|url| url.address.host.as_str()).collect();
            self.set("tls-peer-hosts", Vec::from_iter(hosts).join(","), "initial-cluster");
        } else if has_peer_tls && !others.is_empty() {
            let reason = "over https, the members must verify each other: set --peer-cert-file, --peer-key-file and \
                          --peer-trusted-ca-file";
            return Err(self.invalid("initial-cluster", reason));
        } else if has_peer_tls || (has_tls && others.is_empty() && !self.places.contains_key("listen-peer-urls")) {
            // The client ports are protected, so do not open an unprotected peer port by default.
            self.set("standalone", true, "initial-cluster");
        } else if !has_tls {
            for flag in ["cipher-suites", "tls-min-version"] {
                if self.take(flag).is_some() {
                    self.layer.warn(format!("{} is ignored: no URL uses https", self.place(flag)));
                }
            }
        }
        self.metrics(needs_certificate)
    }

    /// Sets up TLS for clients. Returns whether they need a certificate.
    fn client_tls(&mut self, clients: &[Url]) -> Result<bool, ConfigError> {
        if !(self.copy("cert-file", "tls-cert-file") && self.copy("key-file", "tls-key-file")) {
            return Err(self.invalid("listen-client-urls", "https needs --cert-file and --key-file"));
        }
        let plain: Vec<Url> = clients.iter().filter(|url| !url.is_tls).cloned().collect();
        if !plain.is_empty() {
            self.set("plain-clients", addresses(&plain), "listen-client-urls");
        }
        let names_user = self.take("client-cert-auth").is_some_and(|text| !known::is_off(&text));
        // As in etcd, a CA alone makes certificates necessary.
        let has_ca = self.copy("trusted-ca-file", "tls-ca-file");
        if names_user && !has_ca {
            return Err(self.invalid("client-cert-auth", "also set --trusted-ca-file"));
        }
        self.copy("client-crl-file", "tls-crl-file");
        self.set("tls-client-cert", if has_ca { "require" } else { "optional" }, "trusted-ca-file");
        self.set("tls-client-cert-user", names_user, "client-cert-auth");
        Ok(has_ca)
    }

    fn metrics(&mut self, needs_certificate: bool) -> Result<(), ConfigError> {
        let (flag, urls) = ("listen-metrics-urls", self.urls("listen-metrics-urls")?);
        self.set("metrics-listen", if urls.is_empty() { "none".into() } else { addresses(&urls) }, flag);
        if !urls.iter().any(|url| url.is_tls) {
            return Ok(());
        }
        if needs_certificate {
            let reason = "the metrics port cannot require a certificate: scrape the client URL instead, or use http";
            return Err(self.invalid(flag, reason));
        }
        if !urls.iter().all(|url| url.is_tls) {
            return Err(self.invalid(flag, "use either http or https for all of these URLs"));
        }
        self.set("metrics-tls", true, flag);
        Ok(())
    }

    fn limits(&mut self, host: &Host) -> Result<(), ConfigError> {
        let (has_room, flag) = (host.memory_limit.is_none(), "quota-backend-bytes");
        // A negative quota turns etcd's quota off, and 0 means its default.
        match self.parse(flag, |text| text.parse::<i64>().map_err(|_| format!("{text:?} is not a number of bytes")))? {
            Some(bytes) if bytes != 0 => self.set("memory-quota", bytes.max(0), flag),
            _ if has_room => self.set("memory-quota", QUOTA_BYTES, flag),
            _ => {}
        }

        for (flag, max) in [("max-request-bytes", MAX_REQUEST_BYTES_MAX), ("max-txn-ops", TXN_OPERATIONS_MAX as u64)] {
            let Some(limit) = self.number(flag)? else { continue };
            if limit > max {
                self.layer.warn(format!("{} is lowered to {max}, the most that mökv allows", self.place(flag)));
            }
            self.set(flag, limit.min(max), flag);
        }
        let (heartbeat, election) = (self.number("heartbeat-interval")?, self.number("election-timeout")?);
        if heartbeat.or(election).is_some() {
            let (heartbeat, election) = (heartbeat.unwrap_or(100), election.unwrap_or(1000));
            self.set("heartbeat-interval", format_args!("{heartbeat}ms"), "heartbeat-interval");
            self.set("election-timeout-min", format_args!("{}ms", election / 2), "election-timeout");
            self.set("election-timeout-max", format_args!("{election}ms"), "election-timeout");
        }
        if self.take("debug").is_some_and(|text| !known::is_off(&text)) {
            self.set("log-level", "debug", "debug");
        }
        if let Some(level) = self.take("log-level") {
            self.set("log-level", if ["panic", "fatal"].contains(&&*level) { "error" } else { &level }, "log-level");
        }
        if self.flags.get("cors").is_some_and(|origins| origins.text != "*") {
            self.copy("cors", "http-origins");
        }
        Ok(())
    }
}
