//! The flags of etcd 3.4 to 3.7, and what happens to those that have no equal setting.

use mokv_base::types::units::parse_duration;

/// The flag name that we give to `ALLOW_NONE_AUTHENTICATION`, a variable of Bitnami's etcd image.
pub(super) const BITNAMI_IS_OPEN: &str = "allow-none-authentication";

/// The flags that become settings, or that the command itself handles.
const TRANSLATED: &str = "\
    name data-dir listen-client-urls listen-client-http-urls advertise-client-urls listen-peer-urls \
    initial-advertise-peer-urls initial-cluster initial-cluster-state listen-metrics-urls cert-file key-file \
    trusted-ca-file client-cert-auth client-crl-file peer-cert-file peer-key-file peer-trusted-ca-file \
    peer-client-cert-auth peer-crl-file quota-backend-bytes heartbeat-interval election-timeout max-txn-ops \
    max-request-bytes log-level debug cors config-file version print allow-none-authentication initial-cluster-token \
    max-learners strict-reconfig-check enable-grpc-gateway bcrypt-cost auth-token-ttl";

/// The flags that take no separate value.
const SWITCHES: &str = "\
    client-cert-auth peer-client-cert-auth auto-tls peer-auto-tls debug version print force-new-cluster enable-v2 \
    enable-pprof enable-grpc-gateway enable-log-rotation enable-distributed-tracing pre-vote strict-reconfig-check \
    initial-election-tick-advance unsafe-no-fsync socket-reuse-port socket-reuse-address memory-mlock \
    peer-skip-client-san-verification discovery-insecure-transport discovery-insecure-skip-tls-verify";

/// Groups of flags that can be ignored, each with the reason.
const IGNORED: [(&str, &str); 7] = [
    (
        "auto-compaction-mode auto-compaction-retention",
        "mökv keeps at least five minutes of history if memory allows: set MOKV_HISTORY_SIZE for a fixed size",
    ),
    ("enable-v2", "etcd's v2 API is not served"),
    ("wal-dir", "the log is kept in the data directory"),
    ("log-outputs log-output log-format logger log-package-levels", "mökv logs to standard error, in its own format"),
    ("auto-tls peer-auto-tls self-signed-cert-validity", "mökv generates no certificates at startup"),
    (
        "client-cert-file client-key-file peer-client-cert-file peer-client-key-file",
        "a node also dials with --peer-cert-file, which therefore needs the usages serverAuth and clientAuth",
    ),
    (
        "snapshot-count snapshot-catchup-entries max-snapshots max-wals backend-batch-interval backend-batch-limit \
         backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes compaction-batch-limit \
         compaction-sleep-interval compact-hash-check-time corrupt-check-time downgrade-check-time memory-mlock \
         unsafe-no-fsync initial-election-tick-advance pre-vote \
         max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout \
         raft-read-timeout raft-write-timeout socket-reuse-port socket-reuse-address enable-pprof \
         metrics enable-log-rotation log-rotation-config-json enable-distributed-tracing distributed-tracing-address \
         distributed-tracing-service-name distributed-tracing-instance-id distributed-tracing-sampling-rate \
         feature-gates v2-deprecation watch-progress-notify-interval warning-apply-duration \
         warning-unary-request-duration auth-token cipher-suites tls-min-version \
         tls-max-version host-whitelist peer-skip-client-san-verification force-new-cluster proxy proxy-failure-wait \
         proxy-refresh-interval proxy-dial-timeout proxy-write-timeout proxy-read-timeout client-cert-allowed-cn \
         client-cert-allowed-hostname peer-cert-allowed-cn peer-cert-allowed-hostname root-password root-password-file \
         discovery discovery-srv discovery-srv-name discovery-fallback discovery-proxy discovery-token \
         discovery-endpoints discovery-dial-timeout discovery-request-timeout discovery-keepalive-time \
         discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify discovery-cert \
         discovery-key discovery-cacert discovery-user discovery-password",
        NO_MEANING,
    ),
];

const NO_MEANING: &str = "it has no meaning in mökv";

/// The TLS 1.2 cipher suites that a node offers. etcd also accepts the last two with the suffix `_SHA256`.
const CIPHER_SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
];

/// Default lifetime of mökv's unused tokens in seconds.
const TOKEN_SECONDS: u64 = 12 * 3600;

fn has(names: &str, name: &str) -> bool {
    names.split_whitespace().any(|known| known == name)
}

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    IGNORED.iter().map(|(names, _)| *names).chain([TRANSLATED]).flat_map(str::split_whitespace)
}

pub(super) fn is_flag(name: &str) -> bool {
    is_experimental(name) || names().any(|known| known == name)
}

pub(super) fn is_experimental(name: &str) -> bool {
    name.starts_with("experimental-")
}

pub(super) fn is_switch(name: &str) -> bool {
    has(SWITCHES, name)
}

/// Returns whether a switch's value means false. Any other value counts as true, so that a typo never turns a check off.
pub(super) fn is_off(text: &str) -> bool {
    ["", "0", "f", "false", "no"].contains(&text.to_ascii_lowercase().as_str())
}

/// Parses a boolean flag. Rejects unknown values, so that a typo is not treated as true.
pub(super) fn parse_switch(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "yes" => Ok(true),
        _ if is_off(text) => Ok(false),
        _ => Err(format!("{text:?} is not valid: expected true or false")),
    }
}

/// Returns whether an option of `--auth-token` sets a lifetime that is not known to be as long as that of mökv's tokens.
fn is_short_lifetime(option: &str) -> bool {
    option.strip_prefix("ttl=").is_some_and(|ttl| !parse_duration(ttl).is_ok_and(|ttl| ttl.as_secs() >= TOKEN_SECONDS))
}

/// Returns why a flag can be ignored.
///
/// # Errors
///
/// Says what to do instead if ignoring the flag would weaken security, or form the wrong cluster.
pub(super) fn ignore(name: &str, text: &str) -> Result<&'static str, &'static str> {
    match name {
        "client-cert-allowed-cn" | "client-cert-allowed-hostname" => {
            Err("mökv cannot refuse certificates by name: enable permissions, and add a user for each common name")
        }
        "peer-cert-allowed-cn" | "peer-cert-allowed-hostname" => Err(
            "mökv accepts a peer whose certificate names a host in --initial-cluster. If that suffices, remove this flag",
        ),
        "cipher-suites" if !CIPHER_SUITES.iter().all(|suite| text.contains(suite)) => Err(
            "mökv always offers ECDHE with AES-GCM and with ChaCha20-Poly1305, and nothing else. If you accept that, \
             remove this flag",
        ),
        "tls-min-version" if text != "TLS1.2" => Err("mökv also accepts TLS 1.2. If you accept that, remove this flag"),
        "auth-token" if text.split(',').any(is_short_lifetime) => Err(
            "mökv's tokens expire once they are unused for 12 hours, or for --auth-token-ttl. If you accept that, remove \
             the option ttl",
        ),
        "host-whitelist" if text != "*" => {
            Err("mökv checks the host name only in requests from browsers: set MOKV_HTTP_ORIGINS, and remove this flag")
        }
        "root-password" | "root-password-file" => Err(
            "mökv creates no user at startup: replace this by ETCD_DATA_DIR=/bitnami/etcd/data. Then restore etcd's \
             snapshot, or run `etcdctl user add root` and `etcdctl auth enable`",
        ),
        "cert-file" | "key-file" | "trusted-ca-file" | "client-cert-auth" | "client-crl-file" => {
            Ok("no client URL uses https")
        }
        "peer-cert-file" | "peer-key-file" | "peer-trusted-ca-file" | "peer-client-cert-auth" | "peer-crl-file" => {
            Ok("TLS between members needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
        }
        "force-new-cluster" if !is_off(text) => Err("use `mokv recover` to rebuild a cluster from one member"),
        "proxy" if text != "off" => Err("mökv has no proxy mode: point the clients at the members"),
        "discovery" | "discovery-srv" | "discovery-token" | "discovery-endpoints" => {
            Err("each member would form its own cluster: list the members in --initial-cluster instead")
        }
        _ => Ok(IGNORED.iter().find(|(names, _)| has(names, name)).map_or(NO_MEANING, |(_, reason)| reason)),
    }
}
