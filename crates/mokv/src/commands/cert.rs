//! The `mokv cert` command, which creates cluster keys, and creates and inspects certificates.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand, ValueEnum};
use mokv_cli::args::cluster::CLUSTER_KEY_VARIABLE;
use mokv_cli::atomic_file::{AtomicFile, write_failure};
use mokv_cli::exit::Failure;
use mokv_cli::output::{self, TableFormat, TableOutput, note};
use mokv_tls::create::{Authority, Created, Life, gossip_key, unused_name};
use mokv_tls::{Certificate, ClusterKey, Files, NODE_NAME, RotationStep};
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  mokv cert create-key cluster.key                 create the --cluster-key-file for all nodes
  mokv cert create-client app --cluster-key-file cluster.key
                                                   create certs/app, the --tls-dir for the user app
  mokv cert show certs/app/tls.crt
  mokv cert show 10.0.0.1:8400                     show a running node's certificate

To keep the signing key off the nodes, use a CA instead of a cluster key:
  mokv cert create-ca                              create certs/ca.crt and the secret signing key certs/ca.key
  mokv cert create-node node-0 10.0.0.1 db-0.lan   create certs/node-0, the --tls-dir for node-0
  mokv cert create-client app

To renew a certificate, create it again. Nodes reload changed files automatically.";

/// Create a cluster key, and create and inspect TLS certificates
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CertArgs {
    #[command(subcommand)]
    command: CertCommand,
}

#[derive(Debug, Subcommand)]
enum CertCommand {
    /// Create the one file that secures a cluster
    CreateKey {
        /// The file to create. It holds a CA, its signing key and a gossip key, and gives root access to the cluster
        file: PathBuf,
    },
    /// Take one of the three steps that replace the key in a cluster key file
    ///
    /// After each step, copy the file to every node and wait 10 s. The nodes need no restart.
    RotateKey {
        /// The cluster key file
        file: PathBuf,

        /// The step to take
        step: Step,
    },
    /// Create the certificate authority (CA) for a cluster
    CreateCa {
        /// Name of the certificate authority
        #[arg(long, default_value = "mokv")]
        name: String,

        /// Rotate the CA. The new CA is added to ca.crt next to the old one and signs all future certificates.
        /// Afterwards, recreate and redistribute all certificates
        #[arg(long)]
        next: bool,

        #[command(flatten)]
        place: CaDir,
    },
    /// Create a directory with the certificate and keys for a node
    CreateNode {
        /// Name of the node
        name: String,

        /// Host names and IP addresses that clients use to connect to the node
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,

        /// Name that identifies a certificate as a node certificate. Must match the tls-node-name setting
        #[arg(long, value_name = "NAME", default_value = NODE_NAME)]
        tls_node_name: String,

        #[command(flatten)]
        place: CaDir,
    },
    /// Create a directory with the certificate and key for a user
    CreateClient {
        /// Name of the user
        user: String,

        /// Sign with this cluster key file instead of the CA in --dir
        #[arg(long, env = CLUSTER_KEY_VARIABLE, value_name = "FILE")]
        cluster_key_file: Option<PathBuf>,

        #[command(flatten)]
        place: CaDir,
    },
    /// Show the details of a certificate
    Show {
        /// Certificate file, or the address of a server to fetch the certificate from
        #[arg(value_name = "FILE|HOST:PORT")]
        what: String,

        #[command(flatten)]
        output: TableOutput,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Step {
    /// Add a new key, which the nodes accept but do not use yet
    Trust,
    /// Make the nodes use the new key
    Use,
    /// Remove the old key. Certificates that it signed stop working
    Drop,
}

/// The `--dir` option, which gives the location of the CA files.
#[derive(Debug, Args)]
struct CaDir {
    /// Directory that contains the CA files. Each node and user gets a subdirectory
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

impl CertArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            CertCommand::CreateKey { file } => create_key(&file),
            CertCommand::RotateKey { file, step } => rotate_key(&file, step),
            CertCommand::CreateCa { name, next, place } => {
                create_authority(&place.dir, &name, next)?;
                let dir = place.dir.display();
                note(format_args!(
                    "{dir}/ca.crt can be shared freely. {dir}/ca.key signs certificates: keep it secret and do not store it on a node"
                ));
                Ok(())
            }
            CertCommand::CreateNode { name, hosts, tls_node_name, place } => {
                let dir = create_node(&place.dir, &name, &hosts, &tls_node_name)?;
                note(format_args!("start {name} with --tls-dir {}", dir.display()));
                Ok(())
            }
            CertCommand::CreateClient { user, cluster_key_file, place } => {
                let dir = match cluster_key_file {
                    Some(file) => create_client_of_key(&file, &place.dir, &user)?,
                    None => create_client(&place.dir, &user)?,
                };
                note(format_args!("export MOKV_TLS_DIR={}", dir.display()));
                Ok(())
            }
            CertCommand::Show { what, output } => show(&what, output.format).await,
        }
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn create_key(path: &Path) -> Result<(), Failure> {
    let (text, file) = (ClusterKey::generate(now()).map_err(Failure::error)?.to_text(), path.display());
    let written = AtomicFile::open(path, 0o600).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.create_new()
    });
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            Failure::error(format!("{file} already exists. To replace a cluster's key, use `mokv cert rotate-key`"))
        }
        _ => write_failure(path, &error),
    })?;
    note(format_args!("copy {file} to every node, and set cluster-key-file. Keep it private: it gives root access"));
    Ok(())
}

fn rotate_key(path: &Path, step: Step) -> Result<(), Failure> {
    let (step, then) = match step {
        Step::Trust => {
            (RotationStep::Trust, ". Then give each client a new directory from create-client, and take the step `use`")
        }
        Step::Use => (RotationStep::Use, ". Then take the step `drop`"),
        Step::Drop => (RotationStep::Drop, ". The old key then no longer works"),
    };
    let key = ClusterKey::read(path).and_then(|key| key.rotate(step, now())).map_err(Failure::error)?;
    // Keep the owner and the mode, because a node that runs as another user may read this very file.
    let written = fs::canonicalize(path).and_then(|path| {
        let (before, mut file) = (fs::metadata(&path)?, AtomicFile::open(&path, 0o600)?);
        file.write_all(key.to_text().as_bytes())?;
        file.share_like(&before)?;
        file.replace()
    });
    written.map_err(|error| write_failure(path, &error))?;
    note(format_args!("copy {} to every node, and wait 10 s{then}", path.display()));
    Ok(())
}

/// Creates a TLS directory for `user` from a cluster key file, and returns its path.
fn create_client_of_key(key_file: &Path, dir: &Path, user: &str) -> Result<PathBuf, Failure> {
    let key = ClusterKey::read(key_file).map_err(Failure::error)?;
    let made = key.client(user, now(), Life::Year).map_err(Failure::error)?;
    folder(dir, user, Owner::User, &made, &key.authorities())
}

/// Creates a certificate authority in `dir`. Also creates a gossip encryption key if none exists.
pub(crate) fn create_authority(dir: &Path, name: &str, is_next: bool) -> Result<(), Failure> {
    let (cert, key) = (dir.join("ca.crt"), dir.join("ca.key"));
    let former = match fs::read_to_string(&cert) {
        Ok(former) if is_next => former,
        Ok(_) => {
            let cert = cert.display();
            return Err(Failure::error(format!(
                "{cert} already exists. To rotate the certificate authority, use --next"
            )));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound && !is_next => String::new(),
        Err(error) => return Err(Failure::error(format!("{}: {error}", cert.display()))),
    };
    make_folder(dir)?;
    let name = if is_next { unused_name(name, &former).map_err(Failure::error)? } else { name.to_owned() };
    let made = Created::authority(&name, now()).map_err(Failure::error)?;
    write(&key, &made.key, true)?;
    write(&cert, &format!("{}{former}", made.cert), false)?;
    let gossip = dir.join("gossip.key");
    if !gossip.exists() {
        write(&gossip, &gossip_key().map_err(Failure::error)?, true)?;
    }
    Ok(())
}

/// Creates a node's TLS directory and returns its path. The directory contains the node's certificate and key, the CA
/// certificate and the gossip key.
pub(crate) fn create_node(dir: &Path, name: &str, hosts: &[String], node_name: &str) -> Result<PathBuf, Failure> {
    let (authority, authorities) = authority(dir)?;
    let made = authority.node(name, hosts, node_name, now()).map_err(Failure::error)?;
    let own = folder(dir, name, Owner::Node, &made, &authorities)?;
    let gossip = dir.join("gossip.key");
    if let Ok(key) = fs::read(gossip) {
        write(&own.join("gossip.key"), &mokv_tls::decode_text(&key), true)?;
    }
    Ok(own)
}

/// Creates a TLS directory with a client certificate for `user` and returns its path.
pub(crate) fn create_client(dir: &Path, user: &str) -> Result<PathBuf, Failure> {
    let (authority, authorities) = authority(dir)?;
    let made = authority.client(user, now()).map_err(Failure::error)?;
    folder(dir, user, Owner::User, &made, &authorities)
}

/// Returns the CA in `dir` that signs, and the certificates of all CAs there.
fn authority(dir: &Path) -> Result<(Authority, String), Failure> {
    let read = |name: &str| {
        let path = dir.join(name);
        fs::read_to_string(&path).map_err(|error| {
            Failure::error(format!(
                "{}: {error}. Create a CA with `mokv cert create-ca`, or use --dir to point to an existing one. For a client of a cluster with a key file, use --cluster-key-file",
                path.display()
            ))
        })
    };
    let authorities = read("ca.crt")?;
    Ok((Authority::read(&authorities, &read("ca.key")?).map_err(Failure::error)?, authorities))
}

/// Whether a certificate directory belongs to a node or a user. Nodes have full access, while users are limited by
/// their roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Node,
    User,
}

/// Creates or updates the TLS directory of a node or user.
///
/// Fails if a user certificate would be replaced by a node certificate, or vice versa. Programs that use the directory
/// would otherwise silently gain or lose full access.
fn folder(dir: &Path, name: &str, owner: Owner, made: &Created, authorities: &str) -> Result<PathBuf, Failure> {
    if name.is_empty() || name.starts_with('.') || name.contains('/') {
        return Err(Failure::usage(format!("{name:?} is not a valid directory name")));
    }
    let own = dir.join(name);
    match (present_owner(&own)?, owner) {
        (Some(Owner::User), Owner::Node) => {
            return Err(Failure::error(format!(
                "{} already contains a certificate for user {name:?}: choose another name for the node, or remove the directory first",
                own.display()
            )));
        }
        (Some(Owner::Node), Owner::User) => {
            return Err(Failure::error(format!(
                "{} already contains a certificate for node {name:?}: choose another name for the user, or remove the directory first",
                own.display()
            )));
        }
        _ => {}
    }
    make_folder(&own)?;
    write(&own.join("tls.key"), &made.key, true)?;
    write(&own.join("tls.crt"), &made.cert, false)?;
    write(&own.join("ca.crt"), authorities, false)?;
    Ok(own)
}

/// Returns whether the certificate in `dir` belongs to a node or a user, or `None` if there is no certificate. Node
/// certificates are recognized by having host names.
fn present_owner(dir: &Path) -> Result<Option<Owner>, Failure> {
    let cert = dir.join("tls.crt");
    if !cert.exists() {
        return Ok(None);
    }
    let certificates = Files::certificates_in(&cert)
        .map_err(|error| Failure::error(format!("{error}. To make a new certificate, remove that file first")))?;
    let has_hosts = certificates.first().is_some_and(|certificate| !certificate.names.is_empty());
    Ok(Some(if has_hosts { Owner::Node } else { Owner::User }))
}

/// Creates `dir` with owner-only permissions. An existing directory is left unchanged.
fn make_folder(dir: &Path) -> Result<(), Failure> {
    let cannot = |error: io::Error| Failure::error(format!("{}: {error}", dir.display()));
    let is_new = !dir.exists();
    fs::create_dir_all(dir).map_err(cannot)?;
    if is_new {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(cannot)?;
    }
    Ok(())
}

/// Writes a file atomically, so that a running node never loads a partial certificate or key.
fn write(path: &Path, text: &str, is_secret: bool) -> Result<(), Failure> {
    let mode = if is_secret { 0o600 } else { 0o644 };
    let written = AtomicFile::open(path, mode).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.replace()
    });
    written.map_err(|error| write_failure(path, &error))
}

/// Certificate details printed by `mokv cert show`.
#[derive(Debug, Serialize)]
struct Shown {
    user: String,
    names: Vec<String>,
    is_ca: bool,
    issuer: String,
    serial: String,
    days_left: i64,
}

impl From<Certificate> for Shown {
    fn from(certificate: Certificate) -> Self {
        let seconds_left = i64::try_from(certificate.not_after).unwrap_or(i64::MAX) - i64::try_from(now()).unwrap_or(0);
        Self {
            user: certificate.user().unwrap_or_default().to_owned(),
            days_left: seconds_left.div_euclid(86_400),
            names: certificate.names,
            is_ca: certificate.is_ca,
            issuer: certificate.issuer,
            serial: certificate.serial,
        }
    }
}

async fn show(what: &str, format: TableFormat) -> Result<(), Failure> {
    let certificates = match Path::new(what).exists() {
        true => Files::certificates_in(Path::new(what)).map_err(Failure::error)?,
        false if what.contains(':') => mokv_tls::presented_by(what).await.map_err(Failure::error)?,
        false => {
            return Err(Failure::usage(format!("{what}: no such file. To show a server's certificate, use HOST:PORT")));
        }
    };
    let shown: Vec<Shown> = certificates.into_iter().map(Shown::from).collect();
    if format == TableFormat::Json {
        return Ok(output::json(&shown)?);
    }
    let rows = shown.into_iter().map(|shown| {
        let names = if shown.is_ca { "(signs others)".to_owned() } else { shown.names.join(" ") };
        [shown.user, names, shown.issuer, shown.days_left.to_string(), shown.serial]
    });
    Ok(output::rows(["NAME", "HOSTS", "SIGNED BY", "DAYS LEFT", "SERIAL"], &rows.collect::<Vec<_>>(), format)?)
}
