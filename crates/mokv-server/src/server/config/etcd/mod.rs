//! Translates etcd's flags into mökv's settings, for `mokv etcd`.
//!
//! The client URL's port carries clients and Raft. The peer URL's port carries gossip, over TCP and UDP.

mod flags;
mod known;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;

pub use self::flags::EtcdFlags;
use super::layer::{Value, split_list};
use super::{ConfigError, Host, Layer, MAX_REQUEST_BYTES_MAX, Setting, TXN_OPERATIONS_MAX, is_wildcard};
use crate::types::units::HostPort;

/// etcd's default quota. It applies unless the process has a memory limit, from which a safer quota is derived.
const QUOTA_BYTES: u64 = 2 << 30;

/// One of etcd's URLs.
#[derive(Debug, Clone)]
struct Url {
    is_tls: bool,
    address: HostPort,
}

impl Url {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once("://") {
            Some((scheme @ ("http" | "https"), address)) => {
                Ok(Self { is_tls: scheme == "https", address: address.trim_end_matches('/').parse()? })
            }
            _ => Err(format!("{text:?} is not supported: expected http://HOST:PORT or https://HOST:PORT")),
        }
    }

    fn local(port: u16) -> Self {
        Self { is_tls: false, address: HostPort { host: "localhost".into(), port } }
    }

    fn is_loopback(&self) -> bool {
        self.address.host == "localhost" || self.address.host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    fn is_wildcard(&self) -> bool {
        is_wildcard(&self.address.host)
    }
}

fn addresses(urls: &[Url]) -> String {
    urls.iter().map(|url| url.address.to_string()).collect::<Vec<_>>().join(",")
}

/// What the flags say about this member and the others.
struct Network {
    /// The URLs to listen on for clients.
    clients: Vec<Url>,
    /// This member's advertised peer URL.
    own: Url,
    /// The peer URLs of the other members.
    others: Vec<Url>,
    /// Whether any peer URL uses https.
    has_peer_tls: bool,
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
        let name = to.identity()?;
        let network = to.network(&name)?;
        to.security(&network)?;
        to.limits(host)?;
        for setting in ["etcd-metrics", "etcd-peer-urls"] {
            to.set(setting, true, "");
        }
        // etcd never removes a member by itself.
        to.set("remove-failed-after", "0s", "");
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
        Ok(self.parse(flag, |text| split_list(text).map(Url::parse).collect())?.unwrap_or_default())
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

    fn network(&mut self, name: &str) -> Result<Network, ConfigError> {
        let listen = self.urls("listen-peer-urls")?;
        let bound =
            listen.iter().find(|url| !url.is_loopback()).or(listen.first()).cloned().unwrap_or(Url::local(2380));
        self.set("bind-addr", &bound.address, "listen-peer-urls");
        if listen.len() > 1 {
            self.layer.warn(format!("{}: gossip listens only on {}", self.place("listen-peer-urls"), bound.address));
        }
        let (listed, others) = self.members(name)?;
        let mut own = self.urls("initial-advertise-peer-urls")?.into_iter().next().or(listed).unwrap_or(bound);
        if own.is_wildcard() && others.is_empty() {
            own.address.host = "localhost".into();
        }
        self.set("advertise-gossip-addr", &own.address, "initial-advertise-peer-urls");

        let mut clients = self.urls("listen-client-urls")?;
        clients.extend(clients.is_empty().then(|| Url::local(2379)));
        clients.extend(self.urls("listen-client-http-urls")?);
        self.set("rpc-listen", addresses(&clients), "listen-client-urls");
        let has_remote_peers = others.iter().any(|other| !other.is_loopback());
        if has_remote_peers && clients.iter().all(Url::is_loopback) {
            let reason =
                "the client URL also carries Raft, so it must have an address that the other members can reach";
            return Err(self.invalid("listen-client-urls", reason));
        }
        let advertised = self.urls("advertise-client-urls")?;
        let is_reachable = |url: &&Url| !(url.is_wildcard() || has_remote_peers && url.is_loopback());
        let address = advertised.iter().chain(&clients).find(is_reachable).map_or_else(
            || HostPort { host: own.address.host.clone(), port: clients[0].address.port },
            |url| url.address.clone(),
        );
        self.set("advertise-addr", &address, "advertise-client-urls");
        if !others.is_empty() {
            let peer = &own.address;
            self.layer.warn(format!(
                "unlike with etcd, the other members must reach {address} over TCP for Raft, and {peer} over TCP and UDP \
                 for gossip"
            ));
        }
        let has_peer_tls = listen.iter().chain(&others).chain([&own]).any(|url| url.is_tls);
        Ok(Network { clients, own, others, has_peer_tls })
    }

    /// Sets how the cluster forms. Returns this member's URL in `--initial-cluster`, and those of the others.
    fn members(&mut self, name: &str) -> Result<(Option<Url>, Vec<Url>), ConfigError> {
        let member = |entry: &str| match entry.split_once('=') {
            Some((name, url)) => Ok((name.to_owned(), Url::parse(url)?)),
            None => Err(format!("{entry:?} is not valid: expected NAME=URL")),
        };
        // etcd treats its own default as unset, whatever the member's name is.
        self.flags.retain(|flag, value| flag != "initial-cluster" || value.text != "default=http://localhost:2380");
        let members: Vec<_> =
            self.parse("initial-cluster", |text| split_list(text).map(member).collect())?.unwrap_or_default();
        let names: BTreeSet<&String> = members.iter().map(|(name, _)| name).collect();
        let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|(member, _)| member == name);
        if own.is_empty() && !others.is_empty() {
            return Err(self.invalid("initial-cluster", &format!("no member is named {name:?}: check --name")));
        }
        let others: Vec<Url> = others.into_iter().map(|(_, url)| url.clone()).collect();
        self.set("retry-join", addresses(&others), "initial-cluster");
        match self.take("initial-cluster-state").as_deref() {
            None | Some("new") => self.set("bootstrap-expect", names.len().max(1), "initial-cluster"),
            Some("existing") => {}
            Some(_) => return Err(self.invalid("initial-cluster-state", "expected new or existing")),
        }
        Ok((own.first().map(|(_, url)| url.clone()), others))
    }

    fn security(&mut self, Network { clients, own, others, has_peer_tls }: &Network) -> Result<(), ConfigError> {
        let has_tls = clients.iter().any(|url| url.is_tls);
        let needs_certificate = has_tls && self.client_tls(clients)?;
        let peer_files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
        if peer_files.iter().all(|flag| self.flags.contains_key(*flag)) {
            self.copy("peer-cert-file", "tls-peer-cert-file");
            self.copy("peer-key-file", "tls-peer-key-file");
            self.copy("peer-trusted-ca-file", "tls-peer-ca-file");
            self.copy("peer-crl-file", "tls-peer-crl-file");
            // Nodes always check each other's certificates.
            self.take("peer-client-cert-auth");
            let hosts: BTreeSet<&str> = others.iter().chain([own]).map(|url| url.address.host.as_str()).collect();
            self.set("tls-peer-hosts", Vec::from_iter(hosts).join(","), "initial-cluster");
        } else if !has_tls && !has_peer_tls {
            return self.metrics(false);
        } else if others.is_empty() {
            self.set("standalone", true, "initial-cluster");
        } else {
            let reason = "the members must verify each other, because clients and Raft share a port: set \
                          --peer-cert-file, --peer-key-file and --peer-trusted-ca-file";
            return Err(self.invalid("initial-cluster", reason));
        }
        if !has_tls {
            self.set("plain-clients", "all", "listen-client-urls");
        }
        self.metrics(needs_certificate)
    }

    /// Sets up TLS for clients. Returns whether they need a certificate.
    fn client_tls(&mut self, clients: &[Url]) -> Result<bool, ConfigError> {
        if !(self.copy("cert-file", "tls-cert-file") && self.copy("key-file", "tls-key-file")) {
            return Err(self.invalid("listen-client-urls", "https needs --cert-file and --key-file"));
        }
        let plain: Vec<Url> = clients.iter().filter(|url| !url.is_tls).cloned().collect();
        if !plain.iter().all(Url::is_loopback) {
            let reason = "beside an https URL, http is served only on loopback: use https for the other addresses";
            return Err(self.invalid("listen-client-urls", reason));
        }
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
