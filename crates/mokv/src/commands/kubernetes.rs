//! The `mokv kubernetes` command, which implements the Helm chart's preStop hook.
//!
//! Scaling down a StatefulSet stops pods that are still cluster members. They would count as failed, and the cluster
//! could lose quorum. The hook therefore reads the desired replica count, and leaves the cluster if this pod is no
//! longer part of the set. A pod remains a member if it is restarted or rescheduled, or if the Helm release is
//! uninstalled.

use std::env;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::fs::OFlags;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

use crate::args::cluster::ClusterArgs;
use crate::exit::Failure;
use crate::output;

/// Directory where Kubernetes mounts the pod's service account credentials.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Standard error of the container's main process. Output written here appears in the container log.
const CONTAINER_LOG: &str = "/proc/1/fd/2";

/// Delay between retries of a failed Kubernetes API request.
const RETRY: Duration = Duration::from_millis(500);

/// Total timeout for querying the Kubernetes API. Kept short so that an API server outage does not hold up pod
/// shutdown.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// Helper commands for the Helm chart
#[derive(Debug, Args)]
pub(crate) struct KubernetesArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    PreStop(PreStopArgs),
}

/// Leave the cluster if this pod is being removed by a scale-down
#[derive(Debug, Args)]
struct PreStopArgs {
    /// Name of the StatefulSet that owns the pod
    #[arg(long, value_name = "NAME")]
    stateful_set: String,

    /// Namespace of the StatefulSet
    #[arg(long, value_name = "NAME")]
    namespace: String,

    /// Name of the pod, including its ordinal suffix
    #[arg(long, env = "MOKV_NODE_NAME", value_name = "NAME")]
    pod: String,

    /// Directory containing the service account token and CA certificate
    #[arg(long, value_name = "DIR", default_value = SERVICE_ACCOUNT, hide = true)]
    service_account: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl KubernetesArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let Command::PreStop(args) = self.command;
        let done = args.run().await;
        done.inspect_err(|failure| log_failure(failure, Path::new(CONTAINER_LOG)))
    }
}

/// Writes the error to the container log, because the kubelet's event only says "PreStopHook failed".
fn log_failure(failure: &Failure, log: &Path) {
    // Use non-blocking mode, so that a full log pipe cannot delay pod shutdown.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let opened = OpenOptions::new().append(true).custom_flags(flags).open(log);
    // Ignore errors, because some container runtimes deny write access to the log. The exit code still reports the
    // failure.
    drop(opened.and_then(|mut log| log.write_all(format!("error: preStop hook failed: {failure}\n").as_bytes())));
}

impl PreStopArgs {
    async fn run(self) -> Result<(), Failure> {
        let ordinal = ordinal(&self.pod).ok_or_else(|| {
            Failure::usage(format!("pod name {} does not end with a StatefulSet ordinal, such as -0", self.pod))
        })?;
        let deadline = Instant::now() + self.cluster.timeout;
        let api = Api::of_pod(Path::new(&self.service_account))?;
        let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{}", self.namespace, self.stateful_set);
        let was_scaled_away = match api.get::<StatefulSet>(&path, deadline.min(Instant::now() + API_TIMEOUT)).await {
            Ok(stateful_set) => stateful_set.was_scaled_away(ordinal),
            // Assume that the Helm release is being uninstalled, not scaled down. Uninstalling often deletes the
            // service account and role before the pods stop.
            Err(ApiError::Refused) => false,
            Err(ApiError::Failed(error)) => {
                return Err(Failure::error(format!(
                    "{error}; {} stays a member. If this was a scale-down, run `mokv member remove` or wait for the remove-failed-after timeout",
                    self.pod
                )));
            }
        };
        if !was_scaled_away {
            return Ok(output::line(format_args!("{} stays a member", self.pod))?);
        }
        let client = self.cluster.client()?;
        let status = client.status().await?;
        // There is nothing to do if an operator has already removed this node from the cluster.
        if status.cluster_id.is_empty() {
            return Ok(output::line(format_args!("{} is in no cluster", self.pod))?);
        }
        client.leave_unless_last(&status.node_id.to_string()).await?;
        Ok(output::line(format_args!("{} was scaled away, and has left", self.pod))?)
    }
}

fn ordinal(pod: &str) -> Option<u32> {
    pod.rsplit_once('-')?.1.parse().ok()
}

/// The subset of a Kubernetes StatefulSet that the preStop hook needs.
#[derive(Debug, Deserialize)]
struct StatefulSet {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    deletion_timestamp: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Spec {
    replicas: Option<u32>,
    ordinals: Option<Ordinals>,
}

#[derive(Debug, Deserialize)]
struct Ordinals {
    #[serde(default)]
    start: u32,
}

impl StatefulSet {
    /// Returns whether a scale-down is removing the pod with this ordinal.
    ///
    /// Returns `false` if the StatefulSet is being deleted or scaled to zero. All nodes then remain members, so that
    /// the cluster can later restart from its volumes.
    fn was_scaled_away(&self, ordinal: u32) -> bool {
        let start = self.spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
        let replicas = self.spec.replicas.unwrap_or(1);
        self.metadata.deletion_timestamp.is_none()
            && replicas > 0
            && !(start..start.saturating_add(replicas)).contains(&ordinal)
    }
}

/// An error from a Kubernetes API request.
#[derive(Debug)]
enum ApiError {
    /// The API server denied access or did not find the resource (HTTP 401, 403 or 404).
    Refused,
    Failed(String),
}

/// A minimal Kubernetes API client that authenticates with the pod's service account.
struct Api {
    host: String,
    port: u16,
    token: String,
    tls: TlsConnector,
}

impl Api {
    fn of_pod(service_account: &Path) -> Result<Self, Failure> {
        let variable = |name| {
            env::var(name).map_err(|_| {
                Failure::error(format!("{name} is not set: this command must run inside a Kubernetes pod"))
            })
        };
        let read = |name: &str| {
            let path = service_account.join(name);
            let hint = "is automountServiceAccountToken enabled?";
            fs::read(&path).map_err(|error| Failure::error(format!("{}: {error}: {hint}", path.display())))
        };
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let port =
            port.parse().map_err(|_| Failure::error(format!("KUBERNETES_SERVICE_PORT is not a valid port: {port}")))?;
        let token = String::from_utf8_lossy(&read("token")?).trim().to_owned();
        let unusable =
            |error: &dyn std::fmt::Display| Failure::error(format!("can't load the service account's ca.crt: {error}"));
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&read("ca.crt")?) {
            roots.add(certificate.map_err(|error| unusable(&error))?).map_err(|error| unusable(&error))?;
        }
        let config = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| unusable(&error))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self { host: variable("KUBERNETES_SERVICE_HOST")?, port, token, tls: TlsConnector::from(Arc::new(config)) })
    }

    /// Fetches and deserializes a resource, retrying until `deadline`. HTTP 401, 403 and 404 responses are not retried.
    async fn get<T: for<'de> Deserialize<'de>>(&self, path: &str, deadline: Instant) -> Result<T, ApiError> {
        loop {
            let asked = timeout_at(deadline, self.ask(path));
            let error = match asked.await {
                Ok(Ok((StatusCode::OK, body))) => {
                    return serde_json::from_slice(&body).map_err(|error| ApiError::Failed(format!("{path}: {error}")));
                }
                Ok(Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND, _))) => {
                    return Err(ApiError::Refused);
                }
                Ok(Ok((status, _))) => format!("the API server returned {status} for GET {path}"),
                Ok(Err(error)) => format!("can't reach the API server at {}:{}: {error}", self.host, self.port),
                Err(_) => format!("the API server at {}:{} did not respond in time", self.host, self.port),
            };
            if Instant::now() + RETRY >= deadline {
                return Err(ApiError::Failed(error));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn ask(&self, path: &str) -> Result<(StatusCode, Bytes), Box<dyn std::error::Error + Send + Sync>> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port)).await?;
        let tls = self.tls.connect(ServerName::try_from(self.host.clone())?, tcp).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls)).await?;
        // Drive the connection in the background. The task exits when `sender` is dropped.
        tokio::spawn(connection);
        let request = Request::get(path)
            .header(HOST, &self.host)
            .header(ACCEPT, "application/json")
            .header(AUTHORIZATION, format!("Bearer {}", self.token))
            .body(Empty::<Bytes>::new())?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        Ok((status, response.into_body().collect().await?.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stateful_set(json: &str) -> StatefulSet {
        serde_json::from_str(json).expect("a StatefulSet")
    }

    #[test]
    fn only_scaled_down_pods_leave() {
        let table = [
            (r#"{"metadata": {}, "spec": {"replicas": 3}}"#, [false, false, false, true, true]),
            (r#"{"metadata": {}, "spec": {}}"#, [false, true, true, true, true]),
            // The pod ordinals start at 1 instead of 0.
            (
                r#"{"metadata": {}, "spec": {"replicas": 2, "ordinals": {"start": 1}}}"#,
                [true, false, false, true, true],
            ),
            // No pod leaves the cluster when the StatefulSet is deleted or scaled to zero.
            (r#"{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 3}}"#, [false; 5]),
            (r#"{"metadata": {}, "spec": {"replicas": 0}}"#, [false; 5]),
        ];
        for (json, expected) in table {
            let set = stateful_set(json);
            assert_eq!([0, 1, 2, 3, 4].map(|ordinal| set.was_scaled_away(ordinal)), expected, "{json}");
        }
    }

    #[test]
    fn hook_failure_is_written_to_container_log() {
        let dir = tempfile::tempdir().expect("directory");
        let log = dir.path().join("log");
        let failure = Failure::error("the API server does not answer");
        log_failure(&failure, &log);
        assert!(!log.exists(), "outside of a container there is no such log");
        fs::write(&log, "before\n").expect("write");
        log_failure(&failure, &log);
        let expected = "before\nerror: preStop hook failed: the API server does not answer\n";
        assert_eq!(fs::read_to_string(&log).expect("read"), expected);
    }

    #[test]
    fn parses_ordinal_from_pod_name() {
        assert_eq!(ordinal("my-mokv-12"), Some(12));
        assert_eq!(ordinal("mokv"), None);
        assert_eq!(ordinal("mokv-a"), None);
    }
}
