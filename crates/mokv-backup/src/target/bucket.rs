//! Object storage backends for backups: S3 and compatible services, Google Cloud Storage, and Azure.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};

use crate::target::http::Connector;
use crate::target::{Listed, Target, TargetError, TargetFuture};

/// Default timeout for one HTTP request, including the response body. It must allow for objects of several megabytes.
const REQUEST_MAX: Duration = Duration::from_secs(60);

/// Default timeout for connecting. It includes the lookup, which takes 5 s for each name server that is down.
const CONNECT_MAX: Duration = Duration::from_secs(15);

/// Maximum time to spend retrying a failed request. After that, the operation fails and the next backup cycle tries
/// again.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// URL schemes of the supported object stores.
pub(crate) const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// Returns whether the environment variable `name` is meant for the provider of the bucket at `url`.
///
/// `object_store` also accepts general names such as `ENDPOINT` and `TOKEN`, which are often set for other programs.
pub(crate) fn is_provider_variable(url: &str, name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    match url.split_once("://").map(|(scheme, _)| scheme) {
        Some("s3") => name.starts_with("AWS_"),
        Some("gs") => name.starts_with("GOOGLE_"),
        // Azure itself sets IDENTITY_ENDPOINT, for a managed identity.
        Some("az") => name.starts_with("AZURE_") || name == "IDENTITY_ENDPOINT",
        _ => false,
    }
}

/// Returns whether `name` looks like that of a saved snapshot.
pub(crate) fn is_snapshot_file(name: &str) -> bool {
    [".snap", ".db", ".gz"].iter().any(|suffix| name.ends_with(suffix))
}

/// A backup target that stores objects under a path prefix in a bucket.
pub(crate) struct Bucket {
    url: String,
    store: Arc<dyn ObjectStore>,
    /// The same S3 bucket, with a checksum on each upload. Object Lock requires one, but some servers reject it.
    with_checksum: Option<Arc<dyn ObjectStore>>,
    /// Whether the bucket has refused an upload without a checksum.
    needs_checksum: AtomicBool,
    /// Whether the bucket lists objects in ascending order. S3 directory buckets do not.
    is_sorted: bool,
    folder: Path,
    /// The percent-encoded folder name. Older releases wrote their backups there, and those backups must stay readable.
    encoded_folder: Path,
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
    pub(crate) fn open(url: &str, variables: &BTreeMap<String, String>, ca: Option<&[u8]>) -> Result<Self, String> {
        let failed = |error: object_store::Error| format!("{url}: {error}");
        let (scheme, rest) = url.split_once("://").ok_or_else(|| format!("{url} is not a valid URL"))?;
        let (bucket, folder) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(format!("{url} has no bucket name: expected {scheme}://BUCKET/FOLDER"));
        }
        let connector = Connector::new(bucket, variables, ca)?;
        let retry = RetryConfig { retry_timeout: RETRY_MAX, max_retries: 5, backoff: BackoffConfig::default() };
        let client =
            ClientOptions::new().with_timeout(REQUEST_MAX).with_connect_timeout(CONNECT_MAX).with_allow_http(true);
        let variables = || variables.iter().map(|(name, value)| (name.to_ascii_lowercase(), value));
        let (mut with_checksum, mut is_sorted) = (None, true);
        // Set the bucket last, so that no variable can replace it.
        let store: Arc<dyn ObjectStore> = match scheme {
            "s3" => {
                let mut builder = AmazonS3Builder::new().with_client_options(client);
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<AmazonS3ConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                is_sorted = !bucket.ends_with("--x-s3");
                let builder = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(connector);
                let checked = builder.clone().with_checksum_algorithm(Checksum::SHA256).build().map_err(failed)?;
                with_checksum = Some(Arc::new(checked) as _);
                Arc::new(builder.build().map_err(failed)?)
            }
            "gs" => {
                let mut builder = GoogleCloudStorageBuilder::new().with_client_options(client);
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<GoogleConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                let builder = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(connector);
                Arc::new(builder.build().map_err(failed)?)
            }
            "az" => {
                let mut builder = MicrosoftAzureBuilder::new().with_client_options(client);
                for (name, value) in variables() {
                    if let Ok(key) = name.parse::<AzureConfigKey>() {
                        builder = builder.with_config(key, value);
                    }
                }
                let builder = builder.with_container_name(bucket).with_retry(retry).with_http_connector(connector);
                Arc::new(builder.build().map_err(failed)?)
            }
            _ => {
                return Err(format!(
                    "unsupported backup URL scheme {scheme}://, expected one of {}",
                    SCHEMES.join(", ")
                ));
            }
        };
        let encoded_folder = Path::from(folder);
        // Use the folder name as it was typed, as `aws s3` does. Encode it only if it is not a valid object name.
        let folder = Path::parse(folder).unwrap_or_else(|_| encoded_folder.clone());
        let needs_checksum = AtomicBool::new(false);
        Ok(Self { url: url.to_owned(), store, with_checksum, needs_checksum, is_sorted, folder, encoded_folder })
    }

    /// Switches to the folder with the encoded name if release `15c221b` has left a backup there.
    pub(crate) async fn find_folder(self) -> Result<Self, TargetError> {
        if self.folder == self.encoded_folder {
            return Ok(self);
        }
        let first = self.store.list(Some(&self.encoded_folder)).next().await;
        match first {
            Some(Ok(_)) => Ok(Self { folder: self.encoded_folder.clone(), ..self }),
            // Ignore a 403 error. If these credentials cannot list the encoded folder, they never wrote a backup there.
            Some(Err(error)) if !in_full(&error).contains("403 Forbidden") => Err(self.failed("", &error)),
            _ => Ok(self),
        }
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.folder.clone(), |path, part| path.join(part))
    }

    fn failed(&self, name: &str, error: &object_store::Error) -> TargetError {
        let mut problem = in_full(error);
        if problem.contains("status code: 30") {
            problem.push_str(". Redirects are not followed: check the bucket's region and endpoint");
        }
        TargetError {
            target: format!("{}/{name}", self.url.trim_end_matches('/')),
            problem,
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
            Ok(self.page(folder, after, usize::MAX).await?.into_iter().map(|object| object.name).collect())
        })
    }

    fn page<'a>(&'a self, folder: &'a str, after: &'a str, limit: usize) -> TargetFuture<'a, Vec<Listed>> {
        Box::pin(async move {
            let path = self.path(folder);
            let objects = match after {
                "" => self.store.list(Some(&path)),
                after => self.store.list_with_offset(Some(&path), &path.clone().join(after)),
            };
            let listed = |object: ObjectMeta| Listed {
                name: object.location.filename().unwrap_or_default().to_owned(),
                size: Some(object.size),
                modified_ms: u64::try_from(object.last_modified.timestamp_millis()).ok(),
            };
            // A bucket also lists the objects in subfolders, which are not part of this backup.
            let depth = path.parts().count() + 1;
            let objects = objects.try_filter(|object| future::ready(object.location.parts().count() == depth));
            let objects = objects.map_ok(listed).take(if self.is_sorted { limit } else { usize::MAX });
            let mut page: Vec<Listed> = objects.try_collect().await.map_err(|error| self.failed(folder, &error))?;
            page.sort_by(|one, other| one.name.cmp(&other.name));
            page.truncate(limit);
            Ok(page)
        })
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        Box::pin(async move {
            let root = Some(&self.folder).filter(|folder| !folder.as_ref().is_empty());
            let listed = self.store.list_with_delimiter(root).await.map_err(|error| self.failed("", &error))?;
            // Include saved snapshots, so that a bucket with one does not count as empty.
            let snapshots =
                listed.objects.iter().map(|object| &object.location).filter(|path| is_snapshot_file(path.as_ref()));
            let names =
                listed.common_prefixes.iter().chain(snapshots).filter_map(|path| path.filename().map(str::to_owned));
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
            let path = self.path(name);
            let checked = self.with_checksum.as_ref();
            let store = checked.filter(|_| self.needs_checksum.load(Ordering::Relaxed)).unwrap_or(&self.store);
            let stored = match (store.put(&path, bytes.clone().into()).await, checked) {
                (Err(error), Some(checked)) if in_full(&error).contains("Content-MD5") => {
                    self.needs_checksum.store(true, Ordering::Relaxed);
                    checked.put(&path, bytes.into()).await
                }
                (stored, _) => stored,
            };
            stored.map(drop).map_err(|error| self.failed(name, &error))
        })
    }

    fn delete_all<'a>(&'a self, names: &'a [String]) -> TargetFuture<'a, ()> {
        Box::pin(async move {
            let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
            let mut deleted = self.store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = deleted.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.failed("", &error)),
                }
            }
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Opens `url` with credentials, a loopback endpoint and `more` variables.
    fn open(url: &str, more: &[(&str, &str)]) -> Result<Bucket, String> {
        let usual =
            [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_ENDPOINT", "http://127.0.0.2:9")];
        let variables = usual.iter().chain(more).map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Bucket::open(url, &variables.collect(), None)
    }

    async fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = format!("http://{}", listener.local_addr().expect("an address"));
        (listener, address)
    }

    /// Uploads an empty object to `url`. A server on loopback, whose address the variable `via` holds, gives the
    /// `answers` in turn. Returns the result and the requests.
    async fn upload(url: &str, via: &str, answers: &[&str]) -> (Result<(), String>, Vec<String>) {
        let (listener, address) = listen().await;
        let bucket = open(url, &[(via, &address)]).expect("a bucket");
        let mut requests = Vec::new();
        let serve = async {
            for answer in answers {
                let (mut stream, mut request) = (listener.accept().await.expect("a client").0, Vec::new());
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.expect("a request"));
                }
                requests.push(String::from_utf8(request).expect("text"));
                let answer = format!("HTTP/1.1 {}", answer.replacen("\n", "\r\nETag: 1\r\nConnection: close\r\n", 1));
                stream.write_all(answer.as_bytes()).await.expect("an answer");
            }
            drop(listener);
            std::future::pending().await
        };
        let stored = tokio::select! {
            stored = async { bucket.find_folder().await?.put("x", Bytes::new()).await } => stored,
            never = serve => never,
        };
        (stored.map_err(|error| error.problem), requests)
    }

    const OK: &str = "200 OK\n\r\n";
    const NOTHING_LISTED: &str = "200 OK\n\r\n<ListBucketResult></ListBucketResult>";

    #[tokio::test]
    async fn an_upload_goes_through_the_proxy_to_the_folder_as_it_was_typed() {
        let (stored, requests) = upload("s3://b/m\u{f6}kv 100%", "http_proxy", &[NOTHING_LISTED, OK]).await;
        assert_eq!(stored, Ok(()));
        assert!(requests[1].starts_with("PUT http://127.0.0.2:9/b/m%C3%B6kv%20100%25/x "), "{requests:?}");
    }

    #[tokio::test]
    async fn a_backup_under_the_encoded_name_of_the_previous_release_is_continued() {
        let listed = "200 OK\n\r\n<ListBucketResult><Contents><Key>m%C3%B6kv/a</Key><Size>1</Size>\
                      <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
        let (stored, requests) = upload("s3://b/m\u{f6}kv", "AWS_ENDPOINT", &[listed, OK]).await;
        assert_eq!(stored, Ok(()));
        assert!(requests[1].starts_with("PUT /b/m%25C3%25B6kv/x "), "{requests:?}");
    }

    #[tokio::test]
    async fn the_timeout_variables_count() {
        let (_silent, address) = listen().await;
        let gives_up = async |name| {
            let bucket = open("s3://b/f", &[("AWS_ENDPOINT", &address), (name, "20ms")]).expect("a bucket");
            let stored = tokio::time::timeout(REQUEST_MAX / 2, bucket.put("x", Bytes::new())).await;
            assert!(
                stored.is_ok_and(|stored| stored.is_err_and(|error| error.problem.contains("timed out"))),
                "{name}"
            );
        };
        tokio::join!(gives_up("AWS_TIMEOUT"), gives_up("AWS_READ_TIMEOUT"));
        let refused = open("s3://b/f", &[("AWS_CONNECT_TIMEOUT", "soon")]).expect_err("not a duration");
        assert!(refused.contains("invalid connect_timeout"), "{refused}");
    }

    #[tokio::test]
    async fn a_checksum_is_added_once_object_lock_asks_for_it() {
        let refusal = "400 Bad Request\n\r\nContent-MD5 OR x-amz-checksum- HTTP header is required";
        let (stored, requests) = upload("s3://b/f", "AWS_ENDPOINT", &[refusal, OK]).await;
        let checksums: Vec<bool> = requests.iter().map(|request| request.contains("x-amz-checksum-sha256")).collect();
        assert_eq!((stored, checksums), (Ok(()), vec![false, true]));
    }

    #[tokio::test]
    async fn a_redirected_upload_fails_with_advice() {
        for redirect in ["303 See Other\nLocation: /login\r\n\r\n", "307 Moved\nLocation: /there\r\n\r\n"] {
            let (stored, _) = upload("s3://b/f", "AWS_ENDPOINT", &[redirect, OK]).await;
            assert!(stored.as_ref().is_err_and(|problem| problem.contains("check the bucket's region")), "{stored:?}");
        }
    }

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
