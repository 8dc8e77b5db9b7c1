//! A minimal client for the Kubernetes API, which authenticates with the pod's service account.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs, iter};

use bytes::Bytes;
use clap::Args;
use mokv_base::types::units::HostPort;
use mokv_cli::exit::Failure;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};

/// Directory where Kubernetes mounts the pod's service account credentials.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Delay between retries of a failed request.
const RETRY: Duration = Duration::from_millis(500);

/// Timeout of a request, including its retries. Kept short so that an API server outage does not hold up pod shutdown.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The statuses after which a request is not repeated.
const REFUSALS: [StatusCode; 5] = [
    StatusCode::UNAUTHORIZED,
    StatusCode::FORBIDDEN,
    StatusCode::NOT_FOUND,
    StatusCode::CONFLICT,
    StatusCode::UNPROCESSABLE_ENTITY,
];

/// Options for calling the Kubernetes API from a pod.
#[derive(Debug, Args)]
pub(super) struct ApiArgs {
    /// Namespace of the Helm release
    #[arg(long, value_name = "NAME")]
    pub(super) namespace: String,

    /// Directory containing the service account token and CA certificate
    #[arg(long, value_name = "DIR", default_value = SERVICE_ACCOUNT, hide = true)]
    service_account: PathBuf,
}

/// An error from a Kubernetes API request.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    /// The API server rejected the request, and a retry would not help.
    #[error("the API server returned {0}: {1}")]
    Refused(StatusCode, String),
    #[error("{0}")]
    Failed(String),
}

pub(super) struct Api {
    address: HostPort,
    token: String,
    client: Client,
}

impl ApiArgs {
    pub(super) fn connect(&self) -> Result<Api, Failure> {
        let variable = |name| {
            env::var(name).map_err(|_| {
                Failure::error(format!("{name} is not set: this command must run inside a Kubernetes pod"))
            })
        };
        let read = |name: &str| {
            let path = self.service_account.join(name);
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
        // The token must reach only the API server, whatever proxy the pod has for its backup.
        let client = Client::builder().tls_backend_preconfigured(config).no_proxy().redirect(Policy::none()).build();
        let address = HostPort { host: variable("KUBERNETES_SERVICE_HOST")?, port };
        Ok(Api { address, token, client: client.map_err(Failure::error)? })
    }
}

impl Api {
    /// Fetches a resource.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.request(Method::GET, path, Bytes::new()).await
    }

    /// Creates or changes a resource with server-side apply, and returns the result. `path` must name a `fieldManager`.
    pub(super) async fn apply<T: DeserializeOwned>(&self, path: &str, resource: &Value) -> Result<T, ApiError> {
        self.request(Method::PATCH, path, resource.to_string().into()).await
    }

    /// Sends an idempotent request, and repeats it after a temporary error until [`TIMEOUT`].
    async fn request<T: DeserializeOwned>(&self, method: Method, path: &str, body: Bytes) -> Result<T, ApiError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let error = match timeout_at(deadline, self.send(&method, path, body.clone())).await {
                Ok(Ok((status, body))) if status.is_success() => {
                    return serde_json::from_slice(&body).map_err(|error| ApiError::Failed(format!("{path}: {error}")));
                }
                Ok(Ok((status, body))) if REFUSALS.contains(&status) => {
                    let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
                    return Err(ApiError::Refused(status, answer["message"].as_str().unwrap_or(path).to_owned()));
                }
                Ok(Ok((status, _))) => format!("the API server returned {status} for {method} {path}"),
                Ok(Err(error)) => {
                    // reqwest's own message names only the URL.
                    let cause = iter::successors(error.source(), |cause| (*cause).source()).last().unwrap_or(&error);
                    format!("can't reach the API server at {}: {cause}", self.address)
                }
                Err(_) => format!("the API server at {} did not respond in time", self.address),
            };
            if Instant::now() + RETRY >= deadline {
                return Err(ApiError::Failed(error));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn send(&self, method: &Method, path: &str, body: Bytes) -> reqwest::Result<(StatusCode, Bytes)> {
        let request = self.client.request(method.clone(), format!("https://{}{path}", self.address));
        let request = request.header(ACCEPT, "application/json").header(CONTENT_TYPE, "application/apply-patch+yaml");
        let response = request.bearer_auth(&self.token).body(body).send().await?;
        Ok((response.status(), response.bytes().await?))
    }
}
