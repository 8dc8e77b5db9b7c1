//! Implements the `mokv snapshot save` command.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::atomic_file::{AtomicFile, exists, is_stream, write_failure};
use mokv_cli::exit::Failure;
use mokv_cli::output::facts::Facts;
use mokv_cli::output::{self, TableOutput};
use mokv_cli::process::signals::until_interrupted;
use mokv_client::SnapshotStream;
use mokv_raft::snapshot::codec::{Block, Decoder};

const EXAMPLES: &str = "\
The backup includes every write acknowledged before the command started. It is downloaded from the first reachable endpoint, \
which can be a follower, and does not block writes. The cluster must have a quorum.

Examples:
  mokv snapshot save backup.snap
  mokv snapshot save nightly.snap --force --endpoints 10.0.0.2:8400,10.0.0.3:8400
  kubectl exec mokv-0 -- /mokv snapshot save - > backup.snap";

/// Permissions for a backup file. Only the owner has access, because the file contains all of the cluster's data.
const FILE_MODE: u32 = 0o600;

/// Save a backup of a running cluster to a file
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SaveArgs {
    /// Output file, or - for standard output. The file appears only once the backup is complete and synced to disk
    #[arg(value_name = "FILE|-")]
    file: PathBuf,

    /// Replace an existing file
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl SaveArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if self.file == Path::new("-") {
            if output::is_terminal() {
                return Err(Failure::usage("a snapshot is binary data: name a file, or redirect the output"));
            }
            let mut snapshot = self.cluster.client()?.save_snapshot().await?;
            let write = |bytes: &[u8]| Ok(io::stdout().write_all(bytes)?);
            let facts = receive(&mut snapshot, write).await?;
            io::stdout().flush()?;
            // Print the summary to standard error, because standard output carries the snapshot data.
            output::note(format_args!("saved {facts}"));
            return Ok(());
        }
        self.check_free()?;
        let mut snapshot = self.cluster.client()?.save_snapshot().await?;
        let failed = |error: io::Error| write_failure(&self.file, &error);
        let save = async {
            let mut file = AtomicFile::open(&self.file, FILE_MODE).map_err(failed)?;
            let facts = receive(&mut snapshot, |bytes: &[u8]| file.write_all(bytes).map_err(failed)).await?;
            Ok((file, facts))
        };
        let (file, facts) = until_interrupted("interrupted: no file was written", save).await?;
        if self.force { file.replace() } else { file.create_new() }.map_err(failed)?;
        Ok(facts.fact("file", self.file.display()).print(self.output.format)?)
    }

    /// Fails early if the output file exists and `--force` was not given, to avoid a wasted download.
    fn check_free(&self) -> Result<(), Failure> {
        match !self.force && exists(&self.file) && !is_stream(&self.file) {
            true => Err(Failure::error(format!(
                "{} already exists: choose a different file name, or use --force to overwrite it",
                self.file.display()
            ))),
            false => Ok(()),
        }
    }
}

/// Downloads and validates a snapshot, passing each chunk to `write`. Returns a summary of the snapshot.
async fn receive(
    snapshot: &mut SnapshotStream,
    mut write: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<Facts, Failure> {
    let mut decoder = Decoder::new();
    let mut facts = None;
    let mut size = 0;
    let broken = |error| {
        Failure::error(format!("the download is incomplete or damaged: {error}. No file was written; try again"))
    };
    while let Some(piece) = snapshot.next().await? {
        decoder.push(&piece);
        while let Some(block) = decoder.next_block().map_err(broken)? {
            if let Block::Head(head) = block {
                let state_hash = const_hex::encode(&head.state_hash);
                let known = Facts::default().fact("cluster_id", head.cluster_id).number("revision", head.revision);
                facts = Some(known.number("keys", head.keys).fact("state_hash", state_hash));
            }
        }
        write(&piece)?;
        size += piece.len() as u64;
    }
    decoder.finish().map_err(broken)?;
    // `facts` cannot be `None` here. It is read from the snapshot's header, and `finish` fails if the header is
    // missing.
    Ok(facts.unwrap_or_default().bytes("size", size))
}
