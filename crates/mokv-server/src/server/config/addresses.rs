//! Parses the settings for a node's listen addresses and advertised addresses.

use std::net::Ipv6Addr;

use mokv_base::types::units::{self, HostPort};

use super::error::ConfigError;
use super::layer;
use super::merged::Layers;
use super::values::is_wildcard;

/// The fields of [`Config`](super::Config) that hold addresses and ports.
pub(super) struct Addresses {
    pub(super) bind_host: String,
    pub(super) gossip_port: u16,
    pub(super) rpc_port: u16,
    pub(super) metrics_port: u16,
    pub(super) advertise: String,
    pub(super) advertise_gossip: String,
    pub(super) redis_port: Option<u16>,
    pub(super) advertise_redis: Option<HostPort>,
    pub(super) rpc_listen: Vec<String>,
    pub(super) metrics_listen: Vec<String>,
}

impl Addresses {
    pub(super) fn read(settings: &Layers<'_>) -> Result<Self, ConfigError> {
        let bind: HostPort = settings.required("bind-addr", str::parse)?;
        let rpc_port = settings.required("rpc-port", units::parse_port)?;
        let metrics_port = settings.required("metrics-port", units::parse_port)?;
        let advertise = advertise_addr(settings, &bind, rpc_port)?;
        let advertise_gossip = settings.optional("advertise-gossip-addr", advertise_gossip_addr)?;
        let advertise_gossip = advertise_gossip.unwrap_or(HostPort { host: advertise.host.clone(), port: bind.port });
        let redis_port = settings.optional("redis-port", units::parse_port)?;
        let advertise_redis = advertise_redis_addr(settings, &advertise, redis_port)?;
        let bind_host = if bind.host.is_empty() { "0.0.0.0".into() } else { bind.host };
        let at_bind_host = |port| vec![HostPort { host: bind_host.clone(), port }.to_string()];
        let metrics_listen = |text: &str| if text == "none" { Ok(Vec::new()) } else { listen_addrs(text) };
        Ok(Self {
            advertise: advertise.to_string(),
            advertise_gossip: advertise_gossip.to_string(),
            rpc_listen: settings.optional("rpc-listen", listen_addrs)?.unwrap_or_else(|| at_bind_host(rpc_port)),
            metrics_listen: settings
                .optional("metrics-listen", metrics_listen)?
                .unwrap_or_else(|| at_bind_host(metrics_port)),
            redis_port,
            advertise_redis,
            bind_host,
            gossip_port: bind.port,
            rpc_port,
            metrics_port,
        })
    }
}

/// Parses a list of listen addresses. An empty host means all interfaces.
fn listen_addrs(text: &str) -> Result<Vec<String>, String> {
    let parse = |item: &str| {
        let HostPort { host, port } = item.parse()?;
        Ok(HostPort { host: if host.is_empty() { "0.0.0.0".into() } else { host }, port }.to_string())
    };
    let addresses = layer::split_list(text).map(parse).collect::<Result<Vec<_>, String>>()?;
    if addresses.is_empty() { Err("expected at least one HOST:PORT address".into()) } else { Ok(addresses) }
}

fn advertise_gossip_addr(text: &str) -> Result<HostPort, String> {
    let address: HostPort = text.parse()?;
    match is_wildcard(&address.host) {
        true => Err(format!("{text:?} is a wildcard address: use an address that other nodes can connect to")),
        false => Ok(address),
    }
}

/// Parses an advertised address. `port` is the default port.
fn reachable_addr(text: &str, port: u16) -> Result<HostPort, String> {
    // An IPv6 address without a port needs no brackets, so that it can come from a variable such as a pod's address.
    let bare_ipv6 = text.parse::<Ipv6Addr>().is_ok().then_some(text);
    let address = match bare_ipv6.or(units::parse_host(text)).filter(|host| !host.is_empty()) {
        Some(host) => HostPort { host: host.to_owned(), port },
        None => text.parse()?,
    };
    match is_wildcard(&address.host) {
        true => Err(format!("{text:?} is a wildcard address: use an address that others can connect to")),
        false => Ok(address),
    }
}

fn advertise_redis_addr(
    settings: &Layers<'_>,
    advertise: &HostPort,
    redis_port: Option<u16>,
) -> Result<Option<HostPort>, ConfigError> {
    let given = settings.optional("redis-advertise-addr", |text| {
        reachable_addr(text, redis_port.ok_or("the Redis port is off: set redis-port too")?)
    })?;
    Ok(given.or_else(|| Some(HostPort { host: advertise.host.clone(), port: redis_port? })))
}

fn advertise_addr(settings: &Layers<'_>, bind: &HostPort, rpc_port: u16) -> Result<HostPort, ConfigError> {
    let given = settings.optional("advertise-addr", |text| reachable_addr(text, rpc_port))?;
    match given {
        Some(address) => Ok(address),
        None if is_wildcard(&bind.host) => {
            let reason = format!(
                "{:?} listens on every address, so other nodes can't know which one to use: set advertise-addr to this \
                 machine's address or name",
                bind.to_string()
            );
            Err(settings.invalid("bind-addr", reason))
        }
        None => Ok(HostPort { host: bind.host.clone(), port: rpc_port }),
    }
}
