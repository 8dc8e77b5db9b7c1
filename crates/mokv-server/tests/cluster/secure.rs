//! Test harness for a TLS cluster with its own certificate authority and users.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mokv_client::messages::{AccessChange, AccessMode, AddUser, Permission, RolePermission};
use mokv_client::{Client, ClientTls, Error};
use mokv_node::NodeOptions;
use mokv_tls::create::{Authority, Created};
use mokv_tls::{Certificate, Fallback, Files, NODE_NAME, ServerTls, ServerTlsOptions};
use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams};
use tempfile::TempDir;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tonic::transport::{Channel, Endpoint};

use crate::harness::Cluster;

/// A three-node TLS cluster and the CA that signs its certificates.
pub(crate) struct Secure {
    pub(crate) cluster: Cluster,
    pub(crate) authority: Authority,
    ca: Created,
    pub(crate) tls: Arc<ServerTls>,
    pub(crate) dir: TempDir,
}

pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs()
}

impl Secure {
    pub(crate) async fn start() -> Self {
        Self::start_with(now(), |_| {}).await
    }

    /// Starts a TLS cluster with custom options and a node certificate issued at Unix time `made`.
    pub(crate) async fn start_with(made: u64, options: fn(&mut NodeOptions)) -> Self {
        let mut secure = Self::without_nodes(made, options);
        secure.cluster = Cluster::start_secure(3, options, Some(secure.tls.clone())).await;
        secure
    }

    /// Creates the certificates, and leaves it to the caller to add nodes.
    pub(crate) fn without_nodes(made: u64, options: fn(&mut NodeOptions)) -> Self {
        let dir = TempDir::new().expect("a folder");
        let ca = Created::authority("test", now()).expect("an authority");
        fs::write(dir.path().join("ca.crt"), &ca.cert).expect("written");
        let authority = Authority::read(&ca.cert, &ca.key).expect("the same");
        let node = authority.node("node", &[], NODE_NAME, made).expect("a node's");
        let files = folder(&dir, "node", &node);
        let tls_options = ServerTlsOptions { node_name: NODE_NAME.into(), expiry_grace: Duration::from_secs(60) };
        let tls = Arc::new(ServerTls::new(Files::in_dir(files).read().expect("files"), tls_options).expect("TLS"));
        let cluster = Cluster::without_nodes(options, Some(tls.clone()));
        Self { cluster, authority, ca, tls, dir }
    }

    /// Starts a TLS cluster with access control enabled. User `app` can read and write `app/`, and read `shared/`.
    pub(crate) async fn with_permissions() -> Self {
        Self::start().await.permit_app().await
    }

    pub(crate) async fn permit_app(self) -> Self {
        let secure = self;
        let node = secure.node();
        let grant = |prefix: &'static str, write| {
            let mut end = prefix.as_bytes().to_vec();
            *end.last_mut().expect("a prefix") += 1;
            let permission = Permission { start: prefix.into(), end: end.into(), read: true, write };
            AccessChange::GrantPermission(RolePermission { role: "app".into(), permission: Some(permission) })
        };
        secure.change(&node, AccessChange::AddRole("app".into())).await;
        secure.change(&node, grant("app/", true)).await;
        secure.change(&node, grant("shared/", false)).await;
        let user = AddUser { name: "app".into(), password: "secret".into(), roles: vec!["app".into()] };
        secure.change(&node, AccessChange::AddUser(user)).await;
        secure.change(&node, AccessChange::SetMode(AccessMode::On.into())).await;
        secure
    }

    /// Applies an access control change, which must succeed.
    pub(crate) async fn change(&self, client: &Client, change: AccessChange) {
        client.change_access(change.clone()).await.unwrap_or_else(|error| panic!("{change:?}: {error}"));
    }

    pub(crate) fn endpoints(&self) -> String {
        let addresses: Vec<_> = self.cluster.nodes.iter().map(|node| node.addr.to_string()).collect();
        addresses.join(",")
    }

    pub(crate) fn tls(&self, name: &str) -> ClientTls {
        ClientTls::in_dir(self.dir.path().join(name)).expect("certificates")
    }

    /// Returns a client that authenticates with the node certificate.
    pub(crate) fn node(&self) -> Client {
        Client::connect_with_tls(&self.endpoints(), self.tls("node")).expect("a client")
    }

    /// Issues a certificate for user `name` and returns a client that uses it.
    pub(crate) fn user(&self, name: &str) -> Client {
        folder(&self.dir, name, &self.authority.client(name, now()).expect("a user's"));
        Client::connect_with_tls(&self.endpoints(), self.tls(name)).expect("a client")
    }

    /// Returns one client per node, each authenticated as user `name`.
    pub(crate) fn user_of_each(&self, name: &str) -> Vec<Client> {
        self.user(name);
        let one = |addr| Client::connect_with_tls(&format!("{addr}?routing=single"), self.tls(name)).expect("a client");
        self.cluster.nodes.iter().map(|node| one(node.addr)).collect()
    }

    /// Returns a raw gRPC channel to the first node as user `name`, for requests that the client library cannot send.
    pub(crate) fn channel_of(&self, name: &str) -> Channel {
        self.user(name);
        self.channel(self.tls(name))
    }

    /// Returns a gRPC channel to the first node with the given TLS configuration.
    pub(crate) fn channel(&self, tls: ClientTls) -> Channel {
        self.channel_to(0, tls)
    }

    /// Returns a gRPC channel to node `index` with the given TLS configuration.
    pub(crate) fn channel_to(&self, index: usize, tls: ClientTls) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.cluster.nodes[index].addr)).expect("an address");
        mokv_tls::connector(Arc::new(tls), Fallback::None).channel(&endpoint)
    }

    /// Replaces the CA and the node certificate on disk at the same time, as when a mounted secret is updated.
    pub(crate) fn change_authority(&self) -> Authority {
        let next = Created::authority("next", now()).expect("an authority");
        fs::write(self.dir.path().join("ca.crt"), &next.cert).expect("written");
        let next = Authority::read(&next.cert, &next.key).expect("the same");
        folder(&self.dir, "node", &next.node("node", &[], NODE_NAME, now()).expect("a node's"));
        next
    }

    /// Reloads the nodes' certificate files as if `minutes` had passed since startup.
    pub(crate) fn reload(&self, minutes: u64) -> bool {
        let contents = Files::in_dir(self.dir.path().join("node")).read().expect("files");
        self.tls.reload(contents, Duration::from_secs(60 * minutes), UnixTime::now()).expect("a whole")
    }

    /// Returns a revocation list that names the certificate in the folder `name`.
    pub(crate) fn revocation_of(&self, name: &str) -> String {
        let der = CertificateDer::from_pem_file(self.dir.path().join(name).join("tls.crt")).expect("a certificate");
        let serial = Certificate::read(&der).expect("a certificate").serial;
        let serial: Vec<u8> = serial.split(':').map(|byte| u8::from_str_radix(byte, 16).expect("a byte")).collect();
        let past = rcgen::date_time_ymd(2020, 1, 1);
        let revoked = RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: past,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: past,
            next_update: rcgen::date_time_ymd(2200, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer()).expect("a list").pem().expect("text")
    }

    pub(crate) fn issuer(&self) -> Issuer<'static, KeyPair> {
        Issuer::from_ca_cert_pem(&self.ca.cert, KeyPair::from_pem(&self.ca.key).expect("a key")).expect("an authority")
    }

    /// Returns a client that logs in with a password instead of a certificate.
    pub(crate) fn with_password(&self, name: &str, password: &str) -> Client {
        let ca = Files { ca: Some(self.dir.path().join("ca.crt")), ..Files::default() };
        Client::connect_as(&self.endpoints(), ClientTls::new(ca, NODE_NAME).expect("TLS"), name, password)
            .expect("a client")
    }
}

/// Writes a certificate directory with the same layout as `mokv cert`.
pub(crate) fn folder(dir: &TempDir, name: &str, own: &Created) -> PathBuf {
    let folder = dir.path().join(name);
    fs::create_dir_all(&folder).expect("a folder");
    fs::write(folder.join("tls.crt"), &own.cert).expect("written");
    fs::write(folder.join("tls.key"), &own.key).expect("written");
    fs::copy(dir.path().join("ca.crt"), folder.join("ca.crt")).expect("copied");
    folder
}

#[track_caller]
pub(crate) fn denied<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    match result {
        Err(Error::PermissionDenied(reason)) => reason,
        other => panic!("not refused: {other:?}"),
    }
}
