//! Validates three decisions: how nodes recognize each other, whether clients must encrypt, and whether clients need a
//! certificate. No combination of the settings here lets a client act as a node, except no TLS at all and `tls-mode:
//! prefer`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use mokv_base::types::units::{self, parse_bool};
use mokv_node::{ClientCert, ClientPolicy, PlainClients};
use mokv_tls::{Files, ServerTlsOptions};

use super::HostPort;
use super::error::ConfigError;
use super::layer::split_list;
use super::merged::Layers;

const NO_TLS: &str = "no TLS certificates are configured: set cluster-key-file or tls-dir";

/// The settings that `cluster-key-file` replaces.
const REPLACED_BY_CLUSTER_KEY: [&str; 13] = [
    "tls-dir",
    "tls-cert-file",
    "tls-key-file",
    "tls-ca-file",
    "tls-crl-file",
    "tls-node-name",
    "tls-peer-hosts",
    "tls-peer-cert-file",
    "tls-peer-key-file",
    "tls-peer-ca-file",
    "tls-peer-crl-file",
    "encrypt-key",
    "encrypt-key-file",
];

/// The TLS settings of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// Paths of the certificate and key files. Empty if the node issues its own certificate.
    pub files: Files,
    /// Path of the cluster key file, from which the node issues its own certificate.
    pub cluster_key_file: Option<PathBuf>,
    /// Further hosts that the node's own certificate is valid for.
    pub names: Vec<String>,
    /// Whether the server accepts plaintext connections as well as TLS (`tls-mode: prefer`). Plaintext clients are
    /// served as if TLS were disabled.
    pub takes_plain: bool,
    /// Options for verifying the certificates of other nodes.
    pub options: ServerTlsOptions,
}

impl TlsConfig {
    fn is_on(&self) -> bool {
        !self.files.is_empty() || self.cluster_key_file.is_some()
    }

    /// Returns whether the node can verify certificates.
    pub(super) fn has_ca(&self) -> bool {
        self.files.dir.is_some() || self.files.ca.is_some() || self.cluster_key_file.is_some()
    }
}

/// The TLS settings for calls between nodes, if they differ from those for clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTlsConfig {
    /// Paths of the certificate and key files.
    pub files: Files,
    /// The host names that identify a certificate as a node certificate. If the list is empty, `tls-node-name` is used
    /// instead.
    pub hosts: Vec<String>,
    /// Options for verifying the certificates of other nodes.
    pub options: ServerTlsOptions,
}

/// The fields of [`Config`](super::Config) that protect a node.
pub(super) struct Security {
    pub(super) tls: Option<TlsConfig>,
    pub(super) peer_tls: Option<PeerTlsConfig>,
    pub(super) clients: ClientPolicy,
    pub(super) plain_listen: Vec<SocketAddr>,
    pub(super) standalone: bool,
    pub(super) auth: bool,
    pub(super) metrics_tls: bool,
    /// True if plaintext access comes from `http` client URLs rather than from the `plain-clients` setting.
    pub(super) is_plain_by_scheme: bool,
}

impl Security {
    pub(super) fn read(settings: &Layers<'_>) -> Result<Self, ConfigError> {
        let has_peer_port = settings.get("etcd-flags").is_some();
        let (plain, plain_listen) = settings.required("plain-clients", |text| plain_clients(text, has_peer_port))?;
        let tls = tls(settings)?;
        // A node with etcd's flags and no TLS accepts plaintext clients, and lets them log in. They cannot bypass
        // permissions by sending Raft messages to the client port, because Raft has its own port on such a node.
        let is_plain_by_scheme = has_peer_port && !tls.is_on() && plain == PlainClients::None;
        let clients = clients(settings, if is_plain_by_scheme { PlainClients::All } else { plain })?;
        let peer_tls = peer_tls(settings, &tls)?;
        let has_no_ca = !tls.has_ca();
        // Without a CA, no other node could be verified.
        let has_no_node_ca = peer_tls.is_none() && has_no_ca;
        let is_open = clients.plain == PlainClients::All || clients.certificate == ClientCert::Optional;
        let security = Self {
            tls: Some(tls).filter(TlsConfig::is_on),
            standalone: settings.required("standalone", parse_bool)? || (has_no_node_ca && is_open && !has_peer_port),
            is_plain_by_scheme,
            auth: settings.required("auth", parse_bool)?,
            metrics_tls: settings.required("metrics-tls", parse_bool)?,
            peer_tls,
            clients,
            plain_listen,
        };
        match security.conflict(has_no_ca) {
            Some((setting, reason)) => Err(settings.invalid(setting, reason.to_owned())),
            None => Ok(security),
        }
    }

    /// Returns the first setting that does not fit the others, and why.
    fn conflict(&self, has_no_ca: bool) -> Option<(&'static str, &'static str)> {
        let (has_tls, has_peer_tls, clients) = (self.tls.is_some(), self.peer_tls.is_some(), self.clients);
        let (is_migrating, is_plain) =
            (self.tls.as_ref().is_some_and(|tls| tls.takes_plain), clients.plain == PlainClients::All);
        let is_usual = !has_peer_tls && !self.standalone;
        let conflicts = [
            (
                has_tls && has_no_ca && clients.certificate != ClientCert::Optional,
                "tls-ca-file",
                "this file is required for TLS: set its path, or set tls-dir. To serve clients without a certificate, set \
                 tls-client-cert to optional",
            ),
            (!has_tls && clients.certificate != ClientCert::OrPassword, "tls-client-cert", NO_TLS),
            (
                !has_tls && matches!(clients.plain, PlainClients::Loopback | PlainClients::Listed),
                "plain-clients",
                NO_TLS,
            ),
            (!has_tls && self.metrics_tls, "metrics-tls", NO_TLS),
            (
                is_plain && clients.certificate == ClientCert::Require,
                "tls-client-cert",
                "a client could avoid the certificate by connecting without TLS: set plain-clients to none or loopback",
            ),
            (
                self.standalone && has_peer_tls,
                "standalone",
                "a node without peers needs no tls-peer- settings: remove them",
            ),
            (
                !has_tls && !is_plain && !is_usual,
                if has_peer_tls { "tls-peer-cert-file" } else { "standalone" },
                "clients have no way in: set tls-cert-file and tls-key-file, or set plain-clients to all",
            ),
            (
                is_migrating && !(is_usual && clients == ClientPolicy::default()),
                "tls-mode",
                "prefer lets any client act as a node, so it cannot be combined with standalone, plain-clients, \
                 tls-client-cert or the tls-peer- settings",
            ),
            (
                self.auth && !is_usual,
                "auth",
                "only a client with a node certificate could add the first user, and this node takes none from clients: \
                 remove auth, add a user with the root role, and run `mokv auth enable`",
            ),
            (
                self.auth && (!has_tls || is_migrating),
                "auth",
                "permissions need TLS for all connections: set cluster-key-file or tls-dir, and set tls-mode to require",
            ),
        ];
        conflicts.into_iter().find_map(|(applies, setting, reason)| applies.then_some((setting, reason)))
    }
}

/// Parses the `plain-clients` setting. Also returns the listen addresses that the setting lists, if any. They must be
/// loopback addresses, unless the node was started with etcd's flags.
fn plain_clients(text: &str, has_etcd_flags: bool) -> Result<(PlainClients, Vec<SocketAddr>), String> {
    let invalid = || match has_etcd_flags {
        true => format!("{text:?} is not valid: beside https, a listener without TLS needs an IP address and a port"),
        false => format!("{text:?} is not valid: expected none, loopback, all, or loopback addresses with their ports"),
    };
    let addresses_of = |item: &str| {
        let HostPort { host, port } = item.parse().ok()?;
        let hosts = match &*host {
            "localhost" => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
            _ => vec![host.parse().ok().filter(|host: &IpAddr| host.is_loopback() || has_etcd_flags)?],
        };
        Some(hosts.into_iter().map(move |host| SocketAddr::new(host, port)))
    };
    match text {
        "none" => Ok((PlainClients::None, Vec::new())),
        "loopback" => Ok((PlainClients::Loopback, Vec::new())),
        "all" => Ok((PlainClients::All, Vec::new())),
        _ => {
            let listed: Option<Vec<_>> = split_list(text).map(addresses_of).collect();
            let listed = listed.filter(|listed| !listed.is_empty()).ok_or_else(invalid)?;
            let listed: Vec<SocketAddr> = listed.into_iter().flatten().collect();
            let is_loopback = listed.iter().all(|address| address.ip().is_loopback());
            Ok((if is_loopback { PlainClients::Loopback } else { PlainClients::Listed }, listed))
        }
    }
}

fn clients(settings: &Layers<'_>, plain: PlainClients) -> Result<ClientPolicy, ConfigError> {
    Ok(ClientPolicy {
        plain,
        certificate: settings.required("tls-client-cert", |text| match text {
            "or-password" => Ok(ClientCert::OrPassword),
            "require" => Ok(ClientCert::Require),
            "optional" => Ok(ClientCert::Optional),
            _ => Err(format!("{text:?} is not valid: expected or-password, require or optional")),
        })?,
        ignores_common_name: !settings.required("tls-client-cert-user", parse_bool)?,
    })
}

fn path(settings: &Layers<'_>, name: &str) -> Result<Option<PathBuf>, ConfigError> {
    settings.optional(name, |text| Ok(PathBuf::from(text)))
}

/// Reads the main TLS settings. The files are empty if TLS is off.
fn tls(settings: &Layers<'_>) -> Result<TlsConfig, ConfigError> {
    let files = Files {
        dir: path(settings, "tls-dir")?,
        cert: path(settings, "tls-cert-file")?,
        key: path(settings, "tls-key-file")?,
        ca: path(settings, "tls-ca-file")?,
        crl: path(settings, "tls-crl-file")?,
    };
    let takes_plain = settings.required("tls-mode", |mode| match mode {
        "require" => Ok(false),
        "prefer" => Ok(true),
        _ => Err(format!("{mode:?} is not a valid TLS mode: expected require or prefer")),
    })?;
    let options = ServerTlsOptions {
        node_name: settings.required("tls-node-name", |text| {
            let is_host = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c);
            if text.chars().all(is_host) {
                Ok(text.to_owned())
            } else {
                Err(format!("{text:?} is not a valid hostname"))
            }
        })?,
        expiry_grace: settings.duration_with_unit("tls-expiry-grace", Duration::ZERO, Duration::MAX)?,
    };
    let (cluster_key_file, names) = (path(settings, "cluster-key-file")?, hosts(settings, "tls-names")?);
    let tls = TlsConfig { takes_plain, options, files, cluster_key_file, names };
    if tls.cluster_key_file.is_some() {
        if let Some(name) = REPLACED_BY_CLUSTER_KEY.iter().find(|name| settings.is_given(name)) {
            let reason = "conflicts with cluster-key-file, which provides the certificates and the gossip key: set only \
                          one of the two";
            return Err(settings.invalid(name, reason.into()));
        }
    } else if !tls.names.is_empty() {
        return Err(settings.invalid("tls-names", "applies only to the certificate from cluster-key-file".into()));
    } else if !tls.is_on() && settings.is_given("tls-mode") {
        return Err(settings.invalid("tls-mode", NO_TLS.into()));
    }
    let files = &tls.files;
    for (name, given) in [("tls-cert-file", &files.cert), ("tls-key-file", &files.key)] {
        if files.dir.is_none() && given.is_none() && !files.is_empty() {
            return Err(
                settings.invalid(name, "this file is required for TLS: set its path, or set tls-dir".to_owned())
            );
        }
    }
    Ok(tls)
}

/// Reads a list of host names and IP addresses. A name may begin with `*.`.
fn hosts(settings: &Layers<'_>, name: &str) -> Result<Vec<String>, ConfigError> {
    let host = |item: &str| match units::parse_host(item).filter(|host| !super::values::is_wildcard(host)) {
        Some(host) => Ok(host.to_owned()),
        None if item.strip_prefix("*.").and_then(units::parse_host).is_some() => Ok(item.to_owned()),
        None if item.parse::<Ipv6Addr>().is_ok_and(|address| !address.is_unspecified()) => Ok(item.to_owned()),
        None => Err(format!("{item:?} is not a host: expected a name or an IP address, without a port")),
    };
    Ok(settings.optional(name, |text| split_list(text).map(host).collect())?.unwrap_or_default())
}

fn peer_tls(settings: &Layers<'_>, tls: &TlsConfig) -> Result<Option<PeerTlsConfig>, ConfigError> {
    let hosts = hosts(settings, "tls-peer-hosts")?;
    let own = Files {
        dir: None,
        cert: path(settings, "tls-peer-cert-file")?,
        key: path(settings, "tls-peer-key-file")?,
        ca: path(settings, "tls-peer-ca-file")?,
        crl: path(settings, "tls-peer-crl-file")?,
    };
    if own.is_empty() && hosts.is_empty() {
        return Ok(None);
    }
    let files = if own.is_empty() { tls.files.clone() } else { own };
    let needed =
        [("tls-peer-cert-file", &files.cert), ("tls-peer-key-file", &files.key), ("tls-peer-ca-file", &files.ca)];
    match needed.iter().find(|(_, given)| files.dir.is_none() && given.is_none()) {
        Some((name, _)) => {
            Err(settings.invalid(name, "this file is required for TLS between nodes: set its path".into()))
        }
        None => Ok(Some(PeerTlsConfig { files, hosts, options: tls.options.clone() })),
    }
}
