//! Implements the `mokv config` command.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use clap::Args;
use mokv_cli::exit::Failure;
use mokv_cli::output::{self, TableFormat, TableOutput, note};
use mokv_server::server::config::{Config, Effective, KeySource};
use mokv_server::server::{RunError, check_all_tls, check_protection};
use serde::Serialize;

use crate::commands::serve::NodeArgs;

const EXAMPLES: &str = "\
Examples:
  mokv config --config-file /etc/mokv/mokv.yaml    show each setting's effective value and source
  mokv config -o json --config-file mokv.yaml      print JSON. Exits with code 2 if the configuration is invalid,
                                                   or 1 if a file it refers to is missing or invalid";

/// Validate and print a node's configuration without starting the node
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConfigArgs {
    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, Serialize)]
struct Shown {
    name: &'static str,
    value: String,
    source: String,
}

impl From<Effective> for Shown {
    fn from(setting: Effective) -> Self {
        Self { name: setting.name, value: setting.value, source: setting.source }
    }
}

impl ConfigArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let (config, settings) = self.node.load()?;
        mokv_cli::logging::check(&config.log_level)?;
        config.warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
        let files = check_files(&config).await;
        let settings: Vec<Shown> = settings.into_iter().map(Shown::from).collect();
        if self.output.format == TableFormat::Json {
            output::json(&settings)?;
            return files;
        }
        let rows = settings.into_iter().map(|setting| [setting.name.to_owned(), setting.value, setting.source]);
        output::rows(["SETTING", "VALUE", "FROM"], &rows.collect::<Vec<_>>(), self.output.format)?;
        files
    }
}

/// Validates the files referenced by the configuration, as a node does at startup. A permission error is only a
/// warning, because the node may run as a different user.
async fn check_files(config: &Config) -> Result<(), Failure> {
    let refused = |reason: &dyn fmt::Display| {
        Failure::error(format!("a node would fail to start with this configuration: {reason}"))
            .and("if this configuration is for another machine, run the check on that machine")
    };
    if let Some((path, error)) = out_of_reach(config) {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return Err(refused(&format_args!("{}: {error}", path.display())));
        }
        note(format_args!("warning: the certificates and keys were not checked: {}: {error}", path.display()));
        return Ok(());
    }
    let warnings = check_all_tls(config).map_err(|error| refused(&error))?;
    warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
    let insecure = check_protection(config).await.map_err(|error| match error {
        RunError::Unprotected(reason) => Failure::usage(reason),
        error => refused(&error),
    })?;
    insecure.iter().for_each(|how| note(format_args!("insecure: {how}")));
    Ok(())
}

/// Returns the first configured path that is missing or unreadable, together with the error.
fn out_of_reach(config: &Config) -> Option<(PathBuf, io::Error)> {
    let tls = config.tls.iter().map(|tls| &tls.files).chain(config.peer_tls.iter().map(|tls| &tls.files));
    let tls = tls.flat_map(|files| [&files.dir, &files.cert, &files.key, &files.ca, &files.crl]);
    let key =
        config.encrypt_key.iter().filter_map(|key| if let KeySource::File(path) = key { Some(path) } else { None });
    // Check only the audit log's parent directory, because the node creates the file itself.
    let audit_dir = config.audit_log.iter().filter_map(|log| log.parent()).filter(|dir| !dir.as_os_str().is_empty());
    let secrets = config.tls.iter().flat_map(|tls| &tls.cluster_key_file).chain(&config.backup_secrets);
    let named: Vec<&Path> = tls.flatten().chain(key).chain(secrets).map(PathBuf::as_path).chain(audit_dir).collect();
    let missing = named.iter().find_map(|path| Some((path.to_path_buf(), fs::metadata(path).err()?)));
    let secret = config.tls.iter().filter_map(|tls| tls.files.dir.as_ref()).map(|dir| dir.join("tls.key"));
    missing.or_else(|| {
        named.iter().map(|path| path.to_path_buf()).chain(secret).find_map(|path| {
            let error = fs::File::open(&path).err().filter(|error| error.kind() == io::ErrorKind::PermissionDenied)?;
            Some((path, error))
        })
    })
}
