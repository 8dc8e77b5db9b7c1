//! Loads the server's TLS certificates at startup and reloads them when the files change.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use mokv_api::Tls;
use mokv_api::peer::GrpcNetwork;
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_base::problems::{self, Problem, Trackers};
use mokv_base::types::url::host_of;
use mokv_net::Resolver;
use mokv_node::Node;
use mokv_tls::{Audience, Contents, Files, ServerTls, ServerTlsOptions, TlsError};
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::pki_types::UnixTime;

use super::RunError;
use super::cluster_key::{LOOK_AGAIN, OwnCertificate, expiry_warning};
use super::config::{Config, PeerTlsConfig, TlsConfig};

/// Interval at which the hosts of the members are added to the peer hosts.
const HOSTS_INTERVAL: Duration = Duration::from_millis(500);

/// How long TLS still accepts a host as a peer after the host has disappeared from the membership.
///
/// This bridges a short gap when a node joins. `etcdctl member add` creates a membership entry before the node starts.
/// The joining node replaces that entry, and its host is briefly missing in between.
const HOST_GRACE: Duration = Duration::from_secs(30);

const ONE_PEER_CERTIFICATE: &str = "--peer-cert-file lacks the usage clientAuth, so the other members would refuse this one. \
                                    mökv has no --peer-client-cert-file: issue one certificate for serverAuth and clientAuth";

/// One set of TLS files, and whom it is for.
#[derive(Clone)]
struct Source {
    files: Files,
    /// Replaces `files` if the node has a cluster key file.
    own: Option<OwnCertificate>,
    options: ServerTlsOptions,
    audience: Audience,
}

impl Source {
    /// Returns the files for clients, if any, followed by the separate files for nodes, if any.
    fn all(config: &Config) -> Vec<Self> {
        let audience = if is_only_for_clients(config) { Audience::Clients } else { Audience::Everyone };
        let own = OwnCertificate::of(config);
        let main = config.tls.clone().map(|TlsConfig { files, options, .. }| Self { files, own, options, audience });
        let of_nodes = config.peer_tls.clone().map(|PeerTlsConfig { files, hosts, options }| Self {
            files,
            own: None,
            options,
            audience: Audience::Nodes { hosts },
        });
        main.into_iter().chain(of_nodes).collect()
    }

    /// Performs blocking I/O.
    fn load(&self) -> Result<ServerTls, TlsError> {
        let contents = match &self.own {
            Some(own) => own.read(None),
            None if self.audience == Audience::Clients => self.files.read_with_optional_ca(),
            None => self.files.read(),
        };
        ServerTls::for_audience(contents?, self.options.clone(), self.audience.clone())
    }

    /// See [`Files::read_again`]. Performs blocking I/O.
    fn read_again(&self, in_use: &Contents) -> Result<(Contents, Option<TlsError>), TlsError> {
        match &self.own {
            Some(own) => Ok((own.read(Some(in_use))?, None)),
            None => self.files.read_again(in_use),
        }
    }
}

/// Returns whether the settings in `config.tls` apply only to clients, and are never used to authenticate a node.
pub(super) fn is_only_for_clients(config: &Config) -> bool {
    config.standalone || config.peer_tls.is_some() || follows_schemes(config)
}

/// Returns whether each URL's scheme (`http` or `https`) determines whether it uses TLS.
pub(super) fn follows_schemes(config: &Config) -> bool {
    config.etcd.as_ref().is_some_and(|etcd| !etcd.is_tls_overridden(config))
}

/// Loads the certificates and spawns tasks that reload them periodically. Returns `None` if TLS is off.
pub(super) async fn start(tasks: &Tasks, config: &Config) -> Result<Option<Tls>, RunError> {
    let mut servers = Vec::new();
    let has_other_members = config
        .etcd
        .as_ref()
        .is_some_and(|etcd| etcd.initial_cluster.members().len() > 1 && etcd.peer_urls.iter().any(|url| url.is_tls));
    for source in Source::all(config) {
        let loading = source.clone();
        let server = tasks.run_disk("certificates", async move { loading.load().map_err(io::Error::other) }).await;
        let server = Arc::new(server.map_err(|error| RunError::Tls(error.to_string()))?);
        if has_other_members && server.audience() != Audience::Clients && !server.may_dial() {
            return Err(RunError::Tls(ONE_PEER_CERTIFICATE.into()));
        }
        tasks.spawn(keep_current(tasks.clone(), server.clone(), source));
        servers.push(server);
    }
    let (mut servers, takes_plain) = (servers.into_iter(), config.tls.as_ref().is_some_and(|tls| tls.takes_plain));
    let tls = servers.next().map(|server| Tls::new(server, takes_plain).with_nodes(servers.next()));
    Ok(tls.map(|tls| tls.needing_common_name(follows_schemes(config))))
}

/// Creates the gRPC transport for calls to other nodes, using TLS if it is configured.
pub(super) fn network(tasks: Tasks, resolver: Resolver, tls: Option<&Tls>, config: &Config) -> GrpcNetwork {
    match follows_schemes(config) {
        true => GrpcNetwork::new(tasks, resolver, tls.filter(|_| config.peer_tls.is_some()).cloned()).by_scheme(),
        false => GrpcNetwork::new(tasks, resolver, tls.cloned()),
    }
}

/// Keeps adding the members' hosts to `tls-peer-hosts`, if that setting is in use. A member that `etcdctl member add`
/// has announced can then join without a restart of the others.
pub(super) async fn follow_members(node: Node, server: Arc<ServerTls>) {
    let Audience::Nodes { hosts: listed } = server.audience() else { return };
    let mut last_seen = BTreeMap::new();
    let mut changes = node.raft().membership_changes();
    while !listed.is_empty() {
        let hosts = node.membership().peer_addresses().into_iter().filter_map(|address| host_of(&address));
        last_seen.extend(hosts.map(|host| (host, Instant::now())));
        last_seen.retain(|_, seen| seen.elapsed() < HOST_GRACE);
        let hosts: BTreeSet<String> = last_seen.keys().chain(&listed).cloned().collect();
        if let Err(error) = server.set_node_hosts(hosts.into_iter().collect()) {
            problems::report(Problem::Certificate, format_args!("failed to update the peer hosts: {error}"));
        }
        tokio::select! {
            biased;
            Some(()) = changes.next() => {}
            () = sleep(HOSTS_INTERVAL) => {}
        }
    }
}

/// Validates all TLS files as a node would at startup, and returns any warnings. Performs blocking I/O.
///
/// # Errors
///
/// Returns an error if the files would prevent a node from starting.
pub fn check_all(config: &Config) -> Result<Vec<String>, TlsError> {
    let servers = Source::all(config).iter().map(Source::load).collect::<Result<Vec<_>, _>>()?;
    Ok(servers.iter().flat_map(warnings).collect())
}

fn warnings(server: &ServerTls) -> Vec<String> {
    let now = WallClock::System.now();
    let warnings = [server.refusal(UnixTime::since_unix_epoch(now)), server.certificate().warning(now.as_secs())];
    warnings.into_iter().flatten().chain(server.expired_lists(UnixTime::since_unix_epoch(now))).collect()
}

async fn keep_current(tasks: Tasks, server: Arc<ServerTls>, source: Source) {
    let (began, mut problems) = (Instant::now(), Trackers::new(Problem::Certificate));
    loop {
        let now = WallClock::System.now();
        let mut errors = Vec::new();
        let in_use = server.contents();
        let had_node_ca = in_use.node_authorities.is_some();
        let reading = source.clone();
        let read = tasks.run_disk("certificates", async move { reading.read_again(&in_use).map_err(io::Error::other) });
        let reloaded = read.await.and_then(|(contents, problem)| {
            errors.extend(problem.map(|problem| problem.to_string()));
            let reloaded = match source.own {
                Some(_) => server.replace(contents),
                None => server.reload(contents, began.elapsed(), UnixTime::since_unix_epoch(now)),
            };
            reloaded.map_err(io::Error::other)
        });
        let certificate = server.certificate();
        match reloaded {
            Ok(true) => {
                match server.is_waiting() {
                    true => {
                        tracing::info!("a new CA is trusted; its certificate waits until the other nodes have it too")
                    }
                    false => tracing::info!(%certificate, "new certificates are in use"),
                }
                if had_node_ca && server.contents().node_authorities.is_none() {
                    tracing::warn!(
                        "node-ca.crt was removed; the CAs in ca.crt are now trusted to issue node certificates"
                    );
                }
            }
            Ok(false) => {}
            Err(error) => {
                errors.push(format!("failed to load the new certificates, so the old ones stay in use: {error}"));
            }
        }
        errors.extend(warnings(&server));
        errors.extend(source.own.as_ref().and_then(|_| expiry_warning(&server.contents(), now.as_secs())));
        problems.set(errors);
        sleep(LOOK_AGAIN).await;
    }
}
