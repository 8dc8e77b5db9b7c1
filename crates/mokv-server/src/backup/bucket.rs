//! Object storage backends for backups: S3 and compatible services, Google Cloud Storage, and Azure.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector as TcpConnector;
use hyper_util::rt::TokioExecutor;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::target::{Target, TargetError, TargetFuture};

/// Timeout for one HTTP request, including the response body. It must allow for objects of several megabytes.
const REQUEST_MAX: Duration = Duration::from_secs(60);

/// Maximum time to spend retrying a failed request. After that, the operation fails and the next backup cycle tries
/// again.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// URL schemes of the supported object stores.
pub(super) const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// Returns whether the environment variable `name` is meant for the provider of the bucket at `url`.
///
/// `object_store` also accepts general names such as `ENDPOINT` and `TOKEN`, which are often set for other programs.
pub(super) fn is_provider_variable(url: &str, name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    match url.split_once("://").map(|(scheme, _)| scheme) {
        Some("s3") => name.starts_with("AWS_"),
        Some("gs") => name.starts_with("GOOGLE_"),
        // Azure itself sets IDENTITY_ENDPOINT, for a managed identity.
        Some("az") => name.starts_with("AZURE_") || name == "IDENTITY_ENDPOINT",
        _ => false,
    }
}

/// A backup target that stores objects under a path prefix in a bucket.
pub(super) struct Bucket {
    url: String,
    store: Arc<dyn ObjectStore>,
    folder: Path,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bucket").field(&self.url).finish()
    }
}

impl Bucket {
    /// Opens the bucket at `url`. `variables` holds the provider's standard environment variables, such as
    /// `AWS_ACCESS_KEY_ID`. `ca` holds additional CA certificates in PEM format.
    ///
    /// If no credentials are given, they are fetched from the cloud's instance metadata service.
    pub(super) fn open(url: &str, variables: &BTreeMap<String, String>, ca: Option<&[u8]>) -> Result<Self, String> {
        let failed = |error: object_store::Error| format!("{url}: {error}");
        let (scheme, rest) = url.split_once("://").ok_or_else(|| format!("{url} is not a valid URL"))?;
        let (bucket, folder) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(format!("{url} has no bucket name: expected {scheme}://BUCKET/FOLDER"));
        }
        let connector = Connector { tls: Arc::new(tls(ca)?) };
        let retry = RetryConfig { retry_timeout: RETRY_MAX, max_retries: 5, backoff: BackoffConfig::default() };
        let variables = || variables.iter().map(|(name, value)| (name.to_ascii_lowercase(), value));
        // Set the bucket last, so that no variable can replace it.
        let store: Arc<dyn ObjectStore> = match scheme {
            "s3" => {
                let mut builder = AmazonS3Builder::new();
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<AmazonS3ConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                let built = builder
                    .with_bucket_name(bucket)
                    .with_allow_http(true)
                    .with_retry(retry)
                    .with_http_connector(connector)
                    .build();
                Arc::new(built.map_err(failed)?)
            }
            "gs" => {
                let mut builder = GoogleCloudStorageBuilder::new();
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<GoogleConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                Arc::new(
                    builder
                        .with_bucket_name(bucket)
                        .with_retry(retry)
                        .with_http_connector(connector)
                        .build()
                        .map_err(failed)?,
                )
            }
            "az" => {
                let mut builder = MicrosoftAzureBuilder::new();
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<AzureConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                let built = builder
                    .with_container_name(bucket)
                    .with_allow_http(true)
                    .with_retry(retry)
                    .with_http_connector(connector)
                    .build();
                Arc::new(built.map_err(failed)?)
            }
            _ => {
                return Err(format!(
                    "unsupported backup URL scheme {scheme}://, expected one of {}",
                    SCHEMES.join(", ")
                ));
            }
        };
        Ok(Self { url: url.to_owned(), store, folder: Path::from(folder) })
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.folder.clone(), |path, part| path.join(part))
    }

    fn failed(&self, name: &str, error: &object_store::Error) -> TargetError {
        TargetError {
            target: format!("{}/{name}", self.url.trim_end_matches('/')),
            problem: in_full(error),
            is_missing: matches!(error, object_store::Error::NotFound { .. }),
        }
    }
}

/// Formats an error with its chain of causes, skipping causes that are already part of the message.
fn in_full(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.contains(&more) {
            text.push_str(&format!(": {more}"));
        }
        cause = next.source();
    }
    text
}

impl Target for Bucket {
    fn name(&self) -> String {
        self.url.clone()
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> TargetFuture<'a, Vec<String>> {
        Box::pin(async move {
            let path = self.path(folder);
            let objects = match after {
                "" => self.store.list(Some(&path)),
                after => self.store.list_with_offset(Some(&path), &path.clone().join(after)),
            };
            let names = objects.map_ok(|object| object.location.filename().unwrap_or_default().to_owned());
            let mut names: Vec<String> = names.try_collect().await.map_err(|error| self.failed(folder, &error))?;
            names.sort();
            Ok(names)
        })
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        Box::pin(async move {
            let root = Some(&self.folder).filter(|folder| !folder.as_ref().is_empty());
            let listed = self.store.list_with_delimiter(root).await.map_err(|error| self.failed("", &error))?;
            let names = listed.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned));
            Ok(names.collect())
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes> {
        Box::pin(async move {
            let found = async { self.store.get(&self.path(name)).await?.bytes().await };
            found.await.map_err(|error| self.failed(name, &error))
        })
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> TargetFuture<'a, ()> {
        Box::pin(async move {
            self.store.put(&self.path(name), bytes.into()).await.map_err(|error| self.failed(name, &error))?;
            Ok(())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()> {
        Box::pin(async move {
            match self.store.delete(&self.path(name)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(self.failed(name, &error)),
            }
        })
    }
}

/// Builds a TLS configuration that trusts the system's root certificates and the certificates in `ca`.
fn tls(ca: Option<&[u8]>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    // Skip system certificates that cannot be parsed. If no trusted roots remain, HTTPS requests fail later with an
    // error.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    for certificate in ca.into_iter().flat_map(CertificateDer::pem_slice_iter) {
        let added = certificate
            .map_err(|error| error.to_string())
            .and_then(|certificate| roots.add(certificate).map_err(|error| error.to_string()));
        added.map_err(|error| format!("invalid ca.crt in backup-secrets: {error}"))?;
    }
    Ok(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
}

/// Creates HTTP clients with our TLS configuration for the `object_store` crate.
#[derive(Debug)]
struct Connector {
    tls: Arc<ClientConfig>,
}

#[derive(Debug)]
struct Http(legacy::Client<HttpsConnector<TcpConnector>, HttpRequestBody>);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let tls = (*self.tls).clone();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        Ok(HttpClient::new(Http(legacy::Client::builder(TokioExecutor::new()).build(connector))))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answered = async {
            let answer = self.0.request(request).await.map_err(|error| {
                let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
                HttpError::new(kind, error)
            })?;
            let (parts, body) = answer.into_parts();
            let body = body.collect().await.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
            Ok(HttpResponse::from_parts(parts, body.to_bytes().into()))
        };
        let timed_out = |_| HttpError::new(HttpErrorKind::Timeout, std::io::Error::from(ErrorKind::TimedOut));
        timeout(REQUEST_MAX, answered).await.map_err(timed_out)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_url_names_the_bucket() {
        let variables = [
            ("AWS_BUCKET", "stray"),
            ("GOOGLE_BUCKET", "stray"),
            ("AZURE_CONTAINER_NAME", "stray"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT", "http://127.0.0.1:1"),
            (
                "GOOGLE_SERVICE_ACCOUNT_KEY",
                r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true, "gcs_base_url": "http://127.0.0.1:1"}"#,
            ),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "a2V5"),
            ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1:1"),
        ];
        let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        for scheme in SCHEMES {
            let opened =
                Bucket::open(&format!("{scheme}://named/folder"), &variables, None).expect(scheme).store.to_string();
            assert!(opened.contains("named") && !opened.contains("stray"), "{opened}");
        }
    }

    #[test]
    fn only_variables_of_the_provider_count() {
        let counts = |name| SCHEMES.map(|scheme| is_provider_variable(&format!("{scheme}://bucket"), name));
        assert_eq!(counts("AWS_REGION"), [true, false, false]);
        assert_eq!(counts("GOOGLE_SERVICE_ACCOUNT_PATH"), [false, true, false]);
        assert_eq!(counts("AZURE_STORAGE_ACCOUNT_KEY"), [false, false, true]);
        for stray in ["BUCKET_NAME", "CONTAINER_NAME", "ENDPOINT", "TOKEN", "REGION"] {
            assert_eq!(counts(stray), [false; 3], "{stray}");
        }
    }
}
