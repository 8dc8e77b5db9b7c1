//! The table of server settings. Flags, environment variables, config file keys, defaults and `--help` output are all
//! generated from it.

/// Definition of a server setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// Name of the setting, used as both the config file key and the long flag.
    pub name: &'static str,
    /// Name of the setting in release `ccf250a`, still accepted as an alias.
    pub old_name: Option<&'static str>,
    /// Placeholder for the value in the help text, such as `PORT`.
    pub value_name: &'static str,
    /// The default value. `None` if there is no default, or if it is derived from other settings or the host.
    pub default: Option<&'static str>,
    /// Description shown by `--help`.
    pub help: &'static str,
    /// Whether the setting is a boolean, whose flag may be given without a value.
    pub is_switch: bool,
    /// Whether the value is a list. Lists are comma-separated in flags and environment variables, and YAML sequences in
    /// the config file.
    pub is_list: bool,
    /// Whether the value is the path of a file or directory.
    pub is_path: bool,
}

impl Setting {
    /// Returns the name of the setting's environment variable, such as `MOKV_RPC_PORT` for `rpc-port`.
    pub fn variable(&self) -> String {
        variable(self.name)
    }

    /// Returns the environment variables for the setting's current name and its old name, if any.
    pub(super) fn variables(&self) -> impl Iterator<Item = String> {
        [Some(self.name), self.old_name].into_iter().flatten().map(variable)
    }

    /// Looks up a setting by its current or old name.
    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name || setting.old_name == Some(name))
    }

    /// Looks up a setting by the current or old name of its environment variable.
    pub(super) fn of_variable(name: &str) -> Option<&'static Self> {
        let is_old = |setting: &Self| setting.old_name.is_some_and(|old| variable(old) == name);
        SETTINGS.iter().find(|setting| setting.variable() == name || is_old(setting))
    }

    const fn path(mut self) -> Self {
        self.is_path = true;
        self
    }

    const fn switch(mut self) -> Self {
        self.is_switch = true;
        self
    }

    const fn list(mut self) -> Self {
        self.is_list = true;
        self
    }

    const fn formerly(mut self, old_name: &'static str) -> Self {
        self.old_name = Some(old_name);
        self
    }
}

fn variable(name: &str) -> String {
    format!("MOKV_{}", name.replace('-', "_").to_ascii_uppercase())
}

const fn value(
    name: &'static str,
    value_name: &'static str,
    default: Option<&'static str>,
    help: &'static str,
) -> Setting {
    Setting { name, old_name: None, value_name, default, help, is_switch: false, is_list: false, is_path: false }
}

/// All server settings, in the order that `--help` lists them.
pub const SETTINGS: &[Setting] = &[
    value(
        "data-dir",
        "DIR",
        None,
        "Directory for the log, snapshots and identity. Each node needs its own: never start a copy of another \
         node's [default: $XDG_STATE_HOME/mokv/<node-name>, for root /var/lib/mokv]",
    )
    .path(),
    value("node-name", "NAME", None, "Name of this node, unique in the cluster [default: the host's name]"),
    value(
        "bind-addr",
        "HOST:PORT",
        Some("127.0.0.1:8401"),
        "Address for gossip, by name or number. gRPC and metrics listen on the same host",
    ),
    value("rpc-port", "PORT", Some("8400"), "Port for gRPC, used by clients and other nodes"),
    value("metrics-port", "PORT", Some("4000"), "Port for /metrics, /livez and /readyz"),
    value(
        "advertise-addr",
        "HOST[:PORT]",
        None,
        "Address at which other nodes reach this node: the host for gRPC and gossip, the port for gRPC. Required \
         if bind-addr is a wildcard such as 0.0.0.0 [default: the host of bind-addr and rpc-port]",
    ),
    value(
        "retry-join",
        "HOST:PORT,...",
        None,
        "Gossip addresses of nodes to join through. The node tries all addresses that each name resolves to until one \
         answers. One is enough, and the list may include this node",
    )
    .list()
    .formerly("start-join-addrs"),
    value(
        "bootstrap",
        "BOOL",
        Some("false"),
        "Form a new cluster of this node alone, if its data directory is empty and no node that it can reach belongs \
         to a cluster. Set it on one node only",
    )
    .switch(),
    value(
        "bootstrap-expect",
        "NODES",
        Some("0"),
        "Form a new cluster once this many nodes with empty data directories, all started with the same value, \
         have found each other. 0 disables it",
    ),
    value(
        "bootstrap-nodes",
        "NAME,...",
        None,
        "Only nodes with these names may form a new cluster; others join one, whatever the two settings above say \
         [default: all]",
    )
    .list(),
    value(
        "rejoin-after-leave",
        "BOOL",
        Some("false"),
        "After it has left its cluster or was removed, the node deletes its data and joins again as a new one. \
         Otherwise it refuses to start. For disks that belong to a place, not to a node, as those of a StatefulSet",
    )
    .switch(),
    value(
        "pod-uid",
        "UID",
        None,
        "UID of the Kubernetes pod in which this node runs. With rejoin-after-leave, a node that has left its cluster joins \
         again when its pod was replaced, not when its container restarts",
    ),
    value(
        "max-voters",
        "NODES",
        Some("7"),
        "Maximum number of voters. Further members replicate the data and serve reads",
    )
    .formerly("voters-max"),
    value(
        "remove-failed-after",
        "DURATION",
        Some("10m"),
        "How long a member may be unreachable before it is removed, if enough others are left. 0s: never",
    )
    .formerly("failed-grace"),
    value(
        "encrypt-key",
        "KEY",
        None,
        "Key that encrypts gossip: 16, 24 or 32 random bytes in base64, the same on every node (`serf keygen` \
         makes one). If others can see the command line, use encrypt-key-file",
    ),
    value("encrypt-key-file", "FILE", None, "File that contains the encrypt-key").path(),
    value(
        "tls-dir",
        "DIR",
        None,
        "Directory with tls.crt, tls.key and ca.crt (mokv cert makes them), and optionally gossip.key and crl.pem. Setting it switches \
         TLS on, for clients and between nodes",
    )
    .path(),
    value("tls-cert-file", "FILE", None, "This node's certificate, if it is not tls.crt in tls-dir").path(),
    value("tls-key-file", "FILE", None, "The key of the certificate, if it is not tls.key in tls-dir").path(),
    value("tls-ca-file", "FILE", None, "The certificate authorities to accept, if they are not ca.crt in tls-dir").path(),
    value("tls-crl-file", "FILE", None, "Revoked certificates, if they are not crl.pem in tls-dir").path(),
    value(
        "tls-mode",
        "MODE",
        Some("require"),
        "require: only TLS connections may do anything. prefer: plain connections, too, while a running cluster changes over",
    ),
    value(
        "tls-node-name",
        "NAME",
        Some("node.mokv.internal"),
        "The host name in a certificate that makes it a node's. Give each cluster its own if several share an authority",
    ),
    value(
        "metrics-tls",
        "BOOL",
        Some("false"),
        "The metrics port has TLS, too: probes and Prometheus then need the scheme https. It shows no keys and no \
         values",
    )
    .switch(),
    value(
        "auth",
        "BOOL",
        Some("false"),
        "A new cluster begins with permissions on, and serves no client before. Set it on all nodes, with TLS. An \
         existing cluster keeps what `mokv auth` has set",
    )
    .switch(),
    value(
        "audit-log",
        "FILE|-",
        None,
        "File for log-ins, refusals and changes by operators, as lines of JSON; - is standard output. log-level does not apply to it. Without \
         it, these events are in the log, unless log-level is off",
    )
    .path(),
    value("audit-writes", "BOOL", Some("false"), "The audit log has each write, too: who, and which keys").switch(),
    value(
        "tls-expiry-grace",
        "DURATION",
        Some("7d"),
        "How long nodes still accept each other's certificates when these have expired",
    ),
    value("log-level", "LEVEL", Some("info"), "error, warn, info, debug, trace, or a filter like info,openraft=warn"),
    value(
        "memory-quota",
        "SIZE",
        None,
        "Maximum size of the stored data (512MiB, 2GiB). At the quota, writes that add data are refused. 0: no \
         quota [default: as much as memory-budget allows]",
    ),
    value(
        "memory-budget",
        "SIZE",
        None,
        "Memory that the whole process should not exceed: data, past changes, caches, and a snapshot that is installed. memory-quota \
         and smaller caches follow from it [default: 90 % of the limit that a container or service has; otherwise none]",
    ),
    value(
        "heartbeat-interval",
        "DURATION",
        Some("150ms"),
        "How often the leader sends heartbeats to its followers. Set it above the round trip between nodes, and the election \
         timeouts to ten times the round trip at least",
    ),
    value(
        "election-timeout-min",
        "DURATION",
        Some("600ms"),
        "A follower that hears from no leader waits for election-timeout-max, and a random time between the two, \
         before it starts an election",
    ),
    value("election-timeout-max", "DURATION", Some("1200ms"), "See election-timeout-min"),
    value(
        "lease-reads",
        "BOOL",
        Some("false"),
        "Deprecated, without effect: reads that ask for the leader's lease are answered as linearizable reads",
    )
    .switch(),
    value(
        "snapshot-threshold",
        "SIZE",
        Some("64MiB"),
        "How much the log grows before the next snapshot, at least; a third of the last snapshot if that is more",
    )
    .formerly("snapshot-log-size"),
    value("log-segment-size", "SIZE", Some("16MiB"), "Size of one log file"),
    value(
        "backup-to",
        "DIR|URL",
        None,
        "Directory that all nodes reach, such as an NFS mount, or bucket (s3://, gs://, az://): the leader stores all changes there within seconds, \
         and `mokv snapshot restore` can go back to any moment. Set it on all nodes",
    ),
    value(
        "restore-from",
        "DIR|URL",
        None,
        "A new cluster begins with the last moment of this continuous backup, and serves nobody before. Usually the same as backup-to. An existing \
         cluster ignores it. Set it on all nodes",
    ),
    value(
        "backup-secrets",
        "DIR",
        None,
        "Directory with files named like the variables for the bucket (AWS_ACCESS_KEY_ID and so on), ca.crt for its TLS, and backup.key, which \
         encrypts the backup. Read again every 10 s. Without it, the variables come from the environment",
    )
    .path(),
    value("backup-interval", "DURATION", Some("5s"), "How often the leader stores what is new"),
    value("backup-keep", "DURATION", Some("30d"), "How long every moment can be restored"),
    value(
        "history-size",
        "SIZE",
        None,
        "Memory for past changes, in addition to memory-quota. Reads of older revisions need them, and watches \
         that fall behind or start in the past [default: 64MiB, or less if memory-budget is small]",
    ),
    value(
        "request-timeout",
        "DURATION",
        Some("10s"),
        "Maximum time that a request may wait in the server, whatever timeout the client sets",
    ),
    value(
        "shutdown-delay",
        "DURATION",
        Some("0s"),
        "How long a node that is told to stop reports that it is not ready and still serves, so that load balancers send nothing more",
    ),
    value(
        "shutdown-grace",
        "DURATION",
        Some("10s"),
        "How long a node may take to shut down before it drops the remaining requests",
    ),
    value(
        "max-key-bytes",
        "SIZE",
        None,
        "Maximum size of a key [default: 32KiB, or less if max-request-bytes is that small]",
    ),
    value(
        "max-value-bytes",
        "SIZE",
        None,
        "Maximum size of a value. A key and its value together must be 1KiB smaller than max-request-bytes \
         [default: as large as that allows]",
    ),
    value(
        "max-request-bytes",
        "SIZE",
        Some("4MiB"),
        "Maximum size of a request, up to 8MiB. Above 4MiB, gRPC clients must be configured to accept responses \
         of that size",
    ),
    value("max-txn-ops", "NUMBER", Some("128"), "Maximum number of operations in a transaction"),
    value("ui", "BOOL", Some("true"), "Web console at /ui/ on rpc-port").switch(),
    value(
        "http-origins",
        "URL,...",
        None,
        "Origins of web pages that may use the HTTP API, such as https://mokv.example.com. The nodes also answer to the host \
         names in this list. IP addresses and names of private networks need no entry",
    )
    .list(),
];
