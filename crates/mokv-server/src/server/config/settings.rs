//! The table of server settings. Flags, environment variables, config file keys, defaults and `--help` output are all
//! generated from it.

/// Definition of a server setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// Name of the setting, used as both the config file key and the long flag.
    pub name: &'static str,
    /// Another accepted name: the one that the original Go version of mökv uses.
    pub alias: Option<&'static str>,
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

    /// Returns the environment variables for the setting's name and its alias, if any.
    pub(super) fn variables(&self) -> impl Iterator<Item = String> {
        [Some(self.name), self.alias].into_iter().flatten().map(variable)
    }

    /// Looks up a setting by its name or alias.
    pub fn named(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name || setting.alias == Some(name))
    }

    /// Looks up a setting by one of its environment variables.
    pub(super) fn of_variable(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.variables().any(|variable| variable == name))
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

    const fn alias(mut self, alias: &'static str) -> Self {
        self.alias = Some(alias);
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
    Setting { name, alias: None, value_name, default, help, is_switch: false, is_list: false, is_path: false }
}

/// All server settings, in the order that `--help` lists them.
pub const SETTINGS: &[Setting] = &[
    value(
        "data-dir",
        "DIR",
        None,
        "Directory for the node's log, snapshots and identity. Each node needs its own directory. Never start a node \
         from a copy of another node's data [default: $XDG_STATE_HOME/mokv/<node-name>, or /var/lib/mokv for root]",
    )
    .path(),
    value("node-name", "NAME", None, "Name of this node. Must be unique in the cluster [default: the hostname]"),
    value(
        "bind-addr",
        "HOST:PORT",
        Some("127.0.0.1:8401"),
        "Address to listen on for gossip. The host can be a name or an IP address, and is also used for gRPC and \
         metrics",
    ),
    value("rpc-port", "PORT", Some("8400"), "Port for gRPC, used by clients and other nodes"),
    value("metrics-port", "PORT", Some("4000"), "Port for /metrics, /livez and /readyz"),
    value(
        "rpc-listen",
        "HOST:PORT,...",
        None,
        "Addresses to listen on for gRPC [default: the host from bind-addr, with rpc-port]",
    )
    .list(),
    value(
        "metrics-listen",
        "HOST:PORT,...",
        None,
        "Addresses to listen on for metrics and probes, or `none` [default: the host from bind-addr, with metrics-port]",
    )
    .list(),
    value(
        "advertise-addr",
        "HOST[:PORT]",
        None,
        "Address to advertise to other nodes. The host applies to gRPC and gossip, and the port only to gRPC. \
         Required if bind-addr is a wildcard such as 0.0.0.0 [default: the host from bind-addr, with rpc-port]",
    ),
    value(
        "advertise-gossip-addr",
        "HOST:PORT",
        None,
        "Gossip address to advertise to other nodes [default: the host from advertise-addr, with the port from bind-addr]",
    ),
    value(
        "retry-join",
        "HOST:PORT,...",
        None,
        "Gossip addresses of nodes to join. The node retries every address that the names resolve to until one \
         responds. One reachable address is enough, and the list may include this node",
    )
    .list()
    .alias("start-join-addrs"),
    value(
        "bootstrap",
        "BOOL",
        Some("false"),
        "Form a new single-node cluster if the data directory is empty and no existing cluster is found. Set this on \
         only one node",
    )
    .switch(),
    value(
        "bootstrap-expect",
        "NODES",
        Some("0"),
        "Form a new cluster once this many nodes with empty data directories have found each other. Use the same \
         value on all nodes. 0 disables this",
    ),
    value(
        "bootstrap-nodes",
        "NAME,...",
        None,
        "Names of the nodes that may form a new cluster. All other nodes ignore bootstrap and bootstrap-expect and \
         only join [default: all]",
    )
    .list(),
    value(
        "rejoin-after-leave",
        "BOOL",
        Some("false"),
        "If the node has left or been removed from its cluster, delete its data and rejoin as a new node instead of \
         refusing to start. Useful when volumes are reused, as in a StatefulSet",
    )
    .switch(),
    value(
        "pod-uid",
        "UID",
        None,
        "UID of the Kubernetes pod that this node runs in. If set, rejoin-after-leave rejoins the cluster only after \
         the pod is replaced, not after a container restart",
    ),
    value(
        "max-voters",
        "NODES",
        Some("7"),
        "Maximum number of voters. Additional members replicate the data and serve reads but do not vote",
    ),
    value(
        "voter",
        "BOOL",
        Some("true"),
        "Whether this node may vote. With false, it is a read replica: it holds all data and serves clients, but never \
         votes, leads or forms a cluster",
    )
    .switch(),
    value(
        "zone",
        "NAME",
        None,
        "Availability zone of this node, or any other group of machines that can fail together. Voters are spread \
         evenly over the zones",
    ),
    value(
        "leader-zone",
        "NAME",
        None,
        "Move the leadership to a voter in this zone once that voter has been up for a minute. Use the same value on \
         all nodes",
    ),
    value(
        "remove-failed-after",
        "DURATION",
        Some("10m"),
        "Remove a member after it has been unreachable for this long, provided that enough members remain. 0s \
         disables automatic removal",
    ),
    value(
        "cluster-key-file",
        "FILE",
        None,
        "Secure the cluster with this file from `mokv cert create-key`, the same on every node. The node encrypts \
         gossip, requires TLS, and issues and renews its own certificate",
    )
    .path(),
    value(
        "tls-names",
        "HOST,...",
        None,
        "More host names and IP addresses for the certificate from cluster-key-file, such as a load balancer's",
    )
    .list(),
    value(
        "insecure",
        "BOOL",
        Some("false"),
        "Start even if the node listens beyond loopback without TLS, or gossips there without a key. Never turns \
         configured TLS off",
    )
    .switch(),
    value(
        "encrypt-key",
        "KEY",
        None,
        "Gossip encryption key: 16, 24 or 32 random bytes in base64, such as the output of `serf keygen`. Must be the \
         same on every node. Use encrypt-key-file to keep the key off the command line",
    ),
    value("encrypt-key-file", "FILE", None, "File that contains the gossip encryption key").path(),
    value(
        "tls-dir",
        "DIR",
        None,
        "Instead of cluster-key-file, use your own certificates: tls.crt, tls.key and ca.crt from this directory. \
         The directory may also contain gossip.key and crl.pem",
    )
    .path(),
    value("tls-cert-file", "FILE", None, "Path to this node's certificate [default: tls.crt in tls-dir]").path(),
    value("tls-key-file", "FILE", None, "Path to this node's private key [default: tls.key in tls-dir]").path(),
    value("tls-ca-file", "FILE", None, "Path to the trusted CA certificates [default: ca.crt in tls-dir]").path(),
    value("tls-crl-file", "FILE", None, "Path to the certificate revocation lists [default: crl.pem in tls-dir]")
        .path(),
    value(
        "tls-mode",
        "MODE",
        Some("require"),
        "`require` serves only TLS connections. `prefer` also serves plaintext connections, for migrating a running \
         cluster to TLS",
    ),
    value(
        "tls-node-name",
        "NAME",
        Some("node.mokv.internal"),
        "DNS name that marks a certificate as a node certificate. If several clusters share a CA, use a different \
         name for each",
    ),
    value(
        "tls-client-cert",
        "MODE",
        Some("or-password"),
        "`or-password` serves TLS clients that have a certificate or log in. `require` demands a certificate even with \
         a password. `optional` also serves clients with neither while permissions are off, and needs no CA",
    ),
    value(
        "tls-client-cert-user",
        "BOOL",
        Some("true"),
        "Treat a client as the user that its certificate names. With false, the certificate only lets it connect",
    )
    .switch(),
    value(
        "tls-peer-hosts",
        "HOST,...",
        None,
        "Recognize a node by a certificate from the peer CA that is valid for one of these hosts or for a member's \
         host, instead of by tls-node-name",
    )
    .list(),
    value("tls-peer-cert-file", "FILE", None, "Path to a separate certificate for calls between nodes").path(),
    value("tls-peer-key-file", "FILE", None, "Path to the private key of tls-peer-cert-file").path(),
    value("tls-peer-ca-file", "FILE", None, "Path to the CA certificates that tls-peer-cert-file chains to").path(),
    value("tls-peer-crl-file", "FILE", None, "Path to the revocation lists of tls-peer-ca-file").path(),
    value(
        "plain-clients",
        "WHICH",
        Some("none"),
        "Serve clients without TLS, and accept their passwords unencrypted: `all`, `loopback` (both ends are \
         127.0.0.1 or ::1), or those of the listed loopback listen addresses. They can never act as nodes: a cluster still needs TLS between its nodes, and a node \
         without TLS accepts no peers",
    ),
    value(
        "standalone",
        "BOOL",
        Some("false"),
        "Never accept peers, so that any server certificate will do. Needs TLS or plain-clients",
    )
    .switch(),
    value(
        "metrics-tls",
        "BOOL",
        Some("false"),
        "Use TLS on the metrics port. Health probes and Prometheus must then use https. The port never exposes keys \
         or values",
    )
    .switch(),
    value(
        "auth",
        "BOOL",
        Some("false"),
        "Enable permissions in a new cluster before it serves any client. Requires TLS. Set this on all nodes. A \
         cluster that already has data refuses it: use `mokv auth enable` there",
    )
    .switch(),
    value(
        "audit-log",
        "FILE|-",
        None,
        "File to record logins, denied requests and administrative changes in, as JSON lines. Use - for standard \
         output. Not affected by log-level. By default, these events go to the regular log unless log-level is off",
    )
    .path(),
    value("audit-writes", "BOOL", Some("false"), "Also record the user and keys of every write in the audit log")
        .switch(),
    value(
        "tls-expiry-grace",
        "DURATION",
        Some("7d"),
        "How long nodes keep accepting each other's certificates after they expire",
    ),
    value(
        "log-level",
        "LEVEL",
        Some("info"),
        "Log level (error, warn, info, debug or trace), or a filter such as info,openraft=warn",
    ),
    value(
        "memory-quota",
        "SIZE",
        None,
        "Maximum size of the stored data, such as 512MiB or 2GiB. Once the quota is reached, writes that add data are \
         rejected. 0 means no quota [default: derived from memory-budget, or else 40% of the machine's memory]",
    ),
    value(
        "memory-budget",
        "SIZE",
        None,
        "Total memory for the process, including data, history, caches and incoming snapshots. Used to derive \
         memory-quota and the cache sizes [default: 90% of the container's or service's memory limit, if any]",
    ),
    value(
        "heartbeat-interval",
        "DURATION",
        Some("150ms"),
        "Interval between leader heartbeats. It should exceed the round-trip time between nodes. The election \
         timeouts should be at least ten times the round-trip time",
    ),
    value(
        "election-timeout-min",
        "DURATION",
        Some("600ms"),
        "Minimum random election delay. A follower that loses contact with the leader waits for election-timeout-max \
         plus this random delay, then starts an election",
    ),
    value(
        "election-timeout-max",
        "DURATION",
        Some("1200ms"),
        "Maximum random election delay. See election-timeout-min",
    ),
    value(
        "read-lease",
        "DURATION",
        Some("0s"),
        "Let the leader answer lease reads without a round trip for this long after a majority has confirmed it. Such \
         reads rely on the nodes' clocks. Choose at least four round-trip times, up to 200ms, and set it on all \
         voters. 0s disables leases",
    ),
    value(
        "read-lease-reads",
        "WHICH",
        Some("requested"),
        "`requested` uses the read lease only for reads that ask for it. `all` also uses it for the default \
         consistency level and for etcd's Range, which then rely on the nodes' clocks too",
    ),
    value(
        "snapshot-threshold",
        "SIZE",
        Some("64MiB"),
        "Take a snapshot once the log has grown by this size or by a quarter of the store's size, whichever is \
         larger. With large values, it is half of the store's size",
    ),
    value("log-segment-size", "SIZE", Some("16MiB"), "Size of each Raft log segment file"),
    value(
        "backup-to",
        "DIR|URL",
        None,
        "Continuously back up all changes to this shared directory (such as an NFS mount) or bucket (s3://, gs://, \
         az://). `mokv snapshot restore` can then restore any point in time. Set this on all nodes",
    ),
    value(
        "restore-from",
        "DIR|URL",
        None,
        "Restore the latest state of this continuous backup into a new cluster before serving clients. Usually the \
         same as backup-to. Ignored by an existing cluster. Set this on all nodes",
    ),
    value(
        "restore-unencrypted",
        "BOOL",
        Some("false"),
        "Let restore-from accept unencrypted objects although backup.key is set. Anyone who can write to the backup \
         could have forged them",
    )
    .switch(),
    value(
        "backup-secrets",
        "DIR",
        None,
        "Directory with backup secrets, reloaded every 10 s. It may contain one file per credential variable (such as \
         AWS_ACCESS_KEY_ID), ca.crt to verify the bucket's server, and backup.key to encrypt the backup. By default, \
         credentials come from the environment",
    )
    .path(),
    value("backup-interval", "DURATION", Some("5s"), "Interval at which the leader uploads new changes to the backup"),
    value(
        "backup-keep",
        "DURATION",
        Some("30d"),
        "Backup retention period. Any point in time within this period can be restored",
    ),
    value(
        "history-size",
        "SIZE",
        None,
        "Memory for the change history, in addition to memory-quota. The history serves reads at older revisions and \
         watches that lag or start in the past [default: 64MiB or less, and beyond that the last five minutes as far \
         as memory allows]",
    ),
    value(
        "request-timeout",
        "DURATION",
        Some("10s"),
        "Maximum time that a request may wait in the server, regardless of the client's timeout",
    ),
    value(
        "shutdown-delay",
        "DURATION",
        Some("0s"),
        "How long to keep serving after a shutdown signal. The node reports not ready during this time, so that load \
         balancers stop routing to it",
    ),
    value(
        "shutdown-grace",
        "DURATION",
        Some("10s"),
        "Timeout for a graceful shutdown, after which remaining requests are dropped",
    ),
    value(
        "max-key-bytes",
        "SIZE",
        None,
        "Maximum size of a key [default: 32KiB, or less if limited by max-request-bytes]",
    ),
    value(
        "max-value-bytes",
        "SIZE",
        None,
        "Maximum size of a value. A key and its value together must be at least 1KiB smaller than max-request-bytes \
         [default: max-request-bytes minus 1KiB]",
    ),
    value(
        "max-request-bytes",
        "SIZE",
        Some("4MiB"),
        "Maximum size of a request, up to 8MiB. Above 4MiB, gRPC clients must be configured to accept responses \
         of that size",
    ),
    value("max-txn-ops", "NUMBER", Some("128"), "Maximum number of operations in a transaction"),
    value("redis-port", "PORT", None, "Port for Redis clients, on the host from bind-addr. Usually 6379 [default: off]"),
    value(
        "redis-advertise-addr",
        "HOST[:PORT]",
        None,
        "Address at which Redis clients reach this node. Sentinel clients are told it. Set it behind NAT [default: the \
         host from advertise-addr, with redis-port]",
    ),
    value(
        "redis-master-names",
        "NAME,...",
        Some("mymaster"),
        "Master names that SENTINEL MASTERS lists. redis-py needs its name here. Most other clients may use any name",
    )
    .list(),
    value("redis-scripts", "BOOL", Some("true"), "Let Redis clients run Lua scripts. Most locks and rate limiters need them").switch(),
    value(
        "redis-flush-all",
        "BOOL",
        Some("false"),
        "Allow FLUSHALL, and FLUSHDB in database 0. They also delete the keys that were written through other APIs",
    )
    .switch(),
    value(
        "etcd-metrics",
        "BOOL",
        Some("false"),
        "Also export the metrics that etcd's alerts read. Like etcd, serve /metrics on rpc-port without a login",
    )
    .switch(),
    value(
        "etcd-peer-urls",
        "BOOL",
        Some("false"),
        "Use gossip addresses as the peer URLs in etcd's member calls",
    )
    .switch(),
    value(
        "etcd-flags",
        "FLAGS",
        None,
        "etcd's flags for URLs and membership, as `mokv etcd --print` shows them. With them, Raft runs on the peer URLs, \
         and the node does not gossip",
    ),
    value("ui", "BOOL", Some("true"), "Serve the web console at /ui/ on rpc-port").switch(),
    value(
        "http-origins",
        "URL,...",
        None,
        "Web origins that may use the HTTP API, such as https://mokv.example.com. Nodes also accept requests \
         addressed to these hostnames. IP addresses and private network names do not need to be listed",
    )
    .list(),
];
