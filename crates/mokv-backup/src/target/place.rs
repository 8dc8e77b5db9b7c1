//! Opens the configured backup directory or bucket, and reopens it when its secrets change.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, io};

use bytes::Bytes;
use mokv_base::environment::disk::{self, Disk};
use mokv_base::environment::runtime::Tasks;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::format::names::is_cluster_id;
use crate::target::bucket::{Bucket, SCHEMES, is_provider_variable, is_snapshot_file};
use crate::target::http::is_proxy_variable;
use crate::target::sealed::{Keys, Sealed};
use crate::target::{Folder, KeyIds, Listed, Object, Target, TargetError, TargetFuture};

/// Interval for reloading the secrets directory. Cloud credentials may be rotated as often as every hour.
const SECRETS_INTERVAL: Duration = Duration::from_secs(10);

/// Names of the CA certificate and encryption key files in the secrets directory. All other files are treated as
/// environment variables.
const CA: &str = "ca.crt";
const KEY: &str = "backup.key";

/// Location and credentials of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlaceOptions {
    /// Path of the backup directory, or URL of the bucket.
    pub to: String,
    /// Directory with secrets. It may contain `ca.crt`, `backup.key`, and files named after the cloud provider's
    /// environment variables, such as `AWS_ACCESS_KEY_ID`.
    pub secrets: Option<PathBuf>,
    /// Environment variables for the cloud provider. Files in the secrets directory take precedence.
    pub variables: BTreeMap<String, String>,
}

/// A backup directory or bucket that is opened on first use and picks up changed secrets automatically.
pub struct Place {
    tasks: Tasks,
    disk: Arc<dyn Disk>,
    options: PlaceOptions,
    allows_unencrypted: bool,
    opened: Mutex<Option<Opened>>,
}

struct Opened {
    at: Instant,
    secrets: BTreeMap<String, Vec<u8>>,
    target: Arc<dyn Target>,
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Place").field(&self.options.to).finish()
    }
}

/// Returns the environment variables of this process.
pub fn variables() -> BTreeMap<String, String> {
    // Skip variables that are not valid UTF-8, because no cloud provider uses them.
    env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?))).collect()
}

/// Validates a backup location.
///
/// # Errors
///
/// Fails unless `to` is an absolute path or a URL with a supported scheme.
pub fn check(to: &str) -> Result<String, String> {
    match to.split_once("://") {
        None if PathBuf::from(to).is_absolute() => Ok(to.to_owned()),
        None => Err(format!(
            "{to} is not an absolute path or a URL: expected a location such as /mnt/backups or s3://BUCKET/FOLDER"
        )),
        Some((scheme, _)) if SCHEMES.contains(&scheme) => Ok(to.to_owned()),
        Some((scheme, _)) => Err(format!(
            "unsupported backup URL scheme {scheme}://, expected a directory or one of {}",
            SCHEMES.join(", ")
        )),
    }
}

/// Checks that the directory `secrets` has a valid encryption key.
pub async fn check_key(disk: &dyn Disk, secrets: &Path) -> Result<(), String> {
    let text = disk::read(disk, &secrets.join(KEY)).await.map_err(|error| format!("{KEY}: {error}"))?;
    Keys::parse(&String::from_utf8_lossy(&text)).map(drop)
}

/// Returns why the URL of a bucket looks mistyped, or `None` if it looks right. Such a URL is still valid, because folder
/// names are taken literally and may hold a backup.
pub(crate) fn doubt(url: &str) -> Option<&'static str> {
    let path = url.split_once("://")?.1;
    let parts: Vec<&str> = path.trim_end_matches('/').split('/').collect();
    let is_invisible = |c: char| c.is_control() || matches!(c, '\u{200b}'..='\u{200f}' | '\u{feff}');
    let doubts = [
        (path.contains(['?', '#']), "has a query or a fragment, which counts as part of the folder's name"),
        (parts.iter().any(|part| part.trim() != *part), "has a name that begins or ends with white space"),
        (path.contains(is_invisible), "has an invisible character"),
        (
            path.contains(['$', '{', '<', '*', '%', '"', '\'', '\\']),
            "has a placeholder, a percent sign, a quote or a backslash",
        ),
        (path.ends_with([',', ';']), "ends in a comma or a semicolon"),
        (parts.iter().any(|part| matches!(*part, "" | "." | "..")), "has an empty or relative folder name"),
        (parts[1..].iter().any(|part| is_cluster_id(part)), "names the folder of one cluster"),
        (is_snapshot_file(path), "names a file"),
    ];
    doubts.into_iter().find_map(|(applies, doubt)| applies.then_some(doubt))
}

impl Place {
    /// Creates a backup target without doing any I/O. The directory or bucket is opened on first use.
    pub fn new(tasks: Tasks, disk: Arc<dyn Disk>, options: PlaceOptions) -> Self {
        Self { tasks, disk, options, allows_unencrypted: false, opened: Mutex::default() }
    }

    /// Sets whether a restore accepts unencrypted objects when an encryption key is configured. By default, it accepts
    /// them only if a later encrypted object authenticates them.
    #[must_use]
    pub fn allow_unencrypted(self, allows_unencrypted: bool) -> Self {
        Self { allows_unencrypted, ..self }
    }

    fn failed(&self, problem: String) -> TargetError {
        TargetError { target: self.options.to.clone(), problem, is_missing: false }
    }

    /// Returns the underlying target, reopening it if the secrets have changed.
    async fn target(&self) -> Result<Arc<dyn Target>, TargetError> {
        let mut opened = self.opened.lock().await;
        if let Some(opened) = opened.as_ref().filter(|opened| opened.at.elapsed() < SECRETS_INTERVAL) {
            return Ok(opened.target.clone());
        }
        let secrets = self.read_secrets().await?;
        if opened.as_ref().is_some_and(|opened| opened.secrets.contains_key(KEY)) && !secrets.contains_key(KEY) {
            return Err(self.failed(
                "backup.key was removed from the backup-secrets directory: restore the file to resume backups".into(),
            ));
        }
        let target = match &*opened {
            Some(opened) if opened.secrets == secrets => opened.target.clone(),
            _ => self.open(&secrets).await?,
        };
        *opened = Some(Opened { at: Instant::now(), secrets, target: target.clone() });
        Ok(target)
    }

    async fn open(&self, secrets: &BTreeMap<String, Vec<u8>>) -> Result<Arc<dyn Target>, TargetError> {
        let PlaceOptions { to, variables, .. } = &self.options;
        let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).trim().to_owned();
        let keys = secrets.get(KEY).map(|key| Keys::parse(&text(key))).transpose().map_err(|why| self.failed(why))?;
        let target: Arc<dyn Target> = if to.contains("://") {
            let mut variables = variables.clone();
            variables.retain(|name, _| is_provider_variable(to, name) || is_proxy_variable(name));
            variables.extend(secrets.iter().map(|(name, value)| (name.clone(), text(value))));
            let ca = secrets.get(CA).map(Vec::as_slice);
            let bucket = Bucket::open(to, &variables, ca).map_err(|why| self.failed(why))?;
            Arc::new(bucket.find_folder().await?)
        } else {
            Arc::new(Folder::new(self.tasks.clone(), self.disk.clone(), to.into()))
        };
        Ok(Arc::new(Sealed { target, keys, allows_unencrypted: self.allows_unencrypted }))
    }

    async fn read_secrets(&self) -> Result<BTreeMap<String, Vec<u8>>, TargetError> {
        let Some(dir) = self.options.secrets.clone() else { return Ok(BTreeMap::new()) };
        let (disk, shown) = (self.disk.clone(), dir.display().to_string());
        let read = async move {
            let mut secrets = BTreeMap::new();
            for name in disk.list(&dir).await? {
                // Skip hidden entries, such as the `..data` symlink that Kubernetes creates in a mounted Secret.
                if name.starts_with('.') {
                    continue;
                }
                match disk::read(&*disk, &dir.join(&name)).await {
                    Ok(value) => drop(secrets.insert(name, value)),
                    Err(error) if error.kind() == io::ErrorKind::IsADirectory => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(secrets)
        };
        let read = self.tasks.run_disk("backup-secrets", read).await;
        read.map_err(|error| self.failed(format!("backup-secrets {shown}: {error}")))
    }
}

impl Target for Place {
    fn name(&self) -> String {
        self.options.to.clone()
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> TargetFuture<'a, Vec<String>> {
        Box::pin(async move { self.target().await?.list(folder, after).await })
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        Box::pin(async move { self.target().await?.folders().await })
    }

    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes> {
        Box::pin(async move { self.target().await?.get(name).await })
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> TargetFuture<'a, ()> {
        Box::pin(async move { self.target().await?.put(name, bytes).await })
    }

    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()> {
        Box::pin(async move { self.target().await?.delete(name).await })
    }

    fn page<'a>(&'a self, folder: &'a str, after: &'a str, limit: usize) -> TargetFuture<'a, Vec<Listed>> {
        Box::pin(async move { self.target().await?.page(folder, after, limit).await })
    }

    fn read<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Object> {
        Box::pin(async move { self.target().await?.read(name).await })
    }

    fn delete_all<'a>(&'a self, names: &'a [String]) -> TargetFuture<'a, ()> {
        Box::pin(async move { self.target().await?.delete_all(names).await })
    }

    fn key_ids(&self) -> TargetFuture<'_, Option<KeyIds>> {
        Box::pin(async move { self.target().await?.key_ids().await })
    }

    fn is_directory(&self) -> bool {
        !self.options.to.contains("://")
    }

    fn parent(&self) -> Option<Arc<dyn Target>> {
        let path = self.options.to.trim_end_matches('/');
        let (parent, folder) = path.rsplit_once('/').unwrap_or((".", path));
        let options = PlaceOptions { to: format!("{parent}/"), ..self.options.clone() };
        is_cluster_id(folder).then(|| Arc::new(Self::new(self.tasks.clone(), self.disk.clone(), options)) as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_url_is_doubted() {
        let cluster = "0".repeat(32);
        for folder in ["prod?region=eu", "prod ", "prod\r", "prod/ ", "${ENV}", "/prod", "../prod", "a.snap", &cluster]
        {
            assert!(doubt(&format!("s3://b/{folder}")).is_some(), "{folder:?}");
        }
        for folder in ["prod%20", "%i", "prod,"] {
            assert!(doubt(&format!("s3://b/{folder}")).is_some(), "{folder:?}");
        }
        for url in ["s3://b", "s3://b/prod/", "gs://b/my m\u{f6}kv/v1.2", "/mnt/a?b"] {
            assert_eq!(doubt(url), None, "{url}");
        }
    }
}
