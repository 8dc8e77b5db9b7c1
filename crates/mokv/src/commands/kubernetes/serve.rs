//! Starts a node with the chart's cluster key, unless that would close an open release without the operator's choice.
//!
//! `helm template` cannot see the running release, so it cannot refuse that upgrade. The first pod does instead, which
//! stops the rollout. A file on the pod's volume records that the node has been started with the key.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::atomic_file::AtomicFile;
use mokv_cli::exit::Failure;
use mokv_cli::process::program::own_command;
use mokv_raft::identity;

/// Name of the empty file that marks a volume whose node has been started with the cluster key.
const MARK: &str = "cluster-key-used";

const CHOICES: &str = "\
this release has run without the cluster key, and the chart requires it by default. Its clients would be locked out. Choose one:
  To keep the release as it was, set the chart's value insecure=true.
  To close it without downtime, set tls.mode=prefer. Once all pods are replaced and all clients use TLS, set tls.mode=require.
If several pods have stopped with this error, delete those pods after you have changed the value.";

/// Run a node like `mokv serve`, but refuse to lock out the clients of a release that ran without the cluster key
#[derive(Debug, Args)]
pub(super) struct ServeArgs {
    /// Directory where the pod's volume is mounted
    #[arg(long, value_name = "DIR")]
    volume: PathBuf,

    /// The node's data directory
    #[arg(long, env = "MOKV_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,

    /// The node's TLS mode. With prefer, no client is locked out
    #[arg(long, env = "MOKV_TLS_MODE", value_name = "MODE", default_value = "require")]
    tls_mode: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ServeArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let mark = self.volume.join(MARK);
        if !mark.exists() {
            let would_close = self.tls_mode != "prefer" && self.data_dir.join(identity::FILE).exists();
            // A volume that was unused while the release was closed has no mark, but the other pods accept the key.
            if would_close && self.cluster.client()?.status().await.is_err() {
                return Err(Failure::usage(CHOICES));
            }
            AtomicFile::open(&mark, 0o600)
                .and_then(AtomicFile::replace)
                .map_err(|error| Failure::error(format!("can't create {}: {error}", mark.display())))?;
        }
        Err(Failure::error(format!("can't start the node: {}", own_command()?.arg("serve").exec())))
    }
}
