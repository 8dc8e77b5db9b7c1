//! Implements the `mokv export` command.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use mokv_client::{KeyRange, List};

use crate::args::cluster::ClusterArgs;
use crate::atomic_file::{AtomicFile, write_failure};
use crate::exit::Failure;
use crate::input::confirm::{confirm, is_interactive};
use crate::output;
use crate::output::escape::Escaping;
use crate::process::signals::until_interrupted;
use crate::transfer::etcd::{self, CopyOptions, EtcdArgs};
use crate::transfer::exported;

const EXAMPLES: &str = "\
Examples:
  mokv export everything.jsonl
  mokv export --prefix users/ | gzip > users.jsonl.gz
  mokv export --to-etcd 10.0.0.9:2379

Each line has the form {\"key\": ..., \"value\": ...}. Binary values use \"value_base64\" instead. \"ttl_ms\" is the \
remaining TTL, \"expires_at_ms\" is an absolute end in Unix milliseconds, and \"lease_id\" is set if the key has a lease. \
`mokv import` reads this format but skips keys with a lease.

To import the file with an older release, export it with --plain.";

/// Permissions for a new export file, before the umask is applied. Shell redirection uses the same mode.
const FILE_MODE: u32 = 0o666;

/// Export a consistent snapshot of all key-value pairs as JSON Lines
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExportArgs {
    /// Output file, or - for standard output. The file appears only once the export is complete
    #[arg(value_name = "FILE|-", default_value = "-", value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,

    /// Copy all keys and leases to a running etcd cluster. Keys that exist only in etcd are kept
    #[arg(
        id = "etcd",
        long = "to-etcd",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with_all = ["file", "force", "plain"]
    )]
    to_etcd: Vec<String>,

    #[command(flatten)]
    etcd: EtcdArgs,

    /// Overwrite an existing file without asking
    #[arg(long)]
    force: bool,

    /// Export only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    /// Write only keys and values, for compatibility with other tools and older releases. Skips keys that have a lease
    /// or are not valid UTF-8
    #[arg(long)]
    plain: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ExportArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        if !self.to_etcd.is_empty() {
            let to = self.etcd.connect(&self.to_etcd).await?;
            let ttls_from = Some(self.cluster.patient_client()?);
            let options = CopyOptions { prefix: self.prefix, overwrites: true, ttls_from, ..CopyOptions::default() };
            let mut copy = etcd::Copy::new(etcd::cluster(&self.cluster).await?, to, options).await?;
            copy.copy("exported").await?;
            return copy.finish().await;
        }
        self.check_file()?;
        let client = self.cluster.client()?;
        let list = client.list(KeyRange::prefix(self.prefix)).await?;
        let revision = list.revision();
        let exported = if self.file == Path::new("-") {
            write_pairs(list, output::stdout(), self.plain).await?
        } else {
            write_file(list, &self.file, self.plain).await?
        };
        let pairs = |count| output::counted(count, "pair");
        let revision = revision.map(|revision| format!(" as of revision {revision}")).unwrap_or_default();
        output::note(format_args!("exported {}{revision}", pairs(exported.pairs)));
        let Count { leased, expiring, not_text, .. } = exported;
        if leased > 0 && self.plain {
            output::note(format_args!("skipped {} attached to a lease", pairs(leased)));
        } else if leased > 0 {
            output::note(format_args!("an import will skip {} attached to a lease (\"lease_id\")", pairs(leased)));
        }
        if not_text > 0 {
            output::note(format_args!("skipped {} with a key that is not valid UTF-8", pairs(not_text)));
        }
        if expiring > 0 {
            output::note(format_args!(
                "this format has no TTLs, so {} will not expire after an import",
                pairs(expiring)
            ));
        }
        Ok(())
    }
}

impl ExportArgs {
    /// Validates the output path. Prompts for confirmation if the file exists or if its name looks like a key prefix.
    /// Non-interactive runs overwrite the file without prompting.
    fn check_file(&self) -> Result<(), Failure> {
        let name = self.file.to_string_lossy();
        if name.ends_with('/') {
            return Err(Failure::usage(format!(
                "{name} is not a file name. To export the keys with this prefix, run: mokv export --prefix {name}"
            )));
        }
        if self.force || name == "-" || !is_interactive() {
            return Ok(());
        }
        let question = match (self.file.exists(), self.file.extension()) {
            (true, _) => format!("{name} exists. Replace it?"),
            (false, None) if self.prefix.is_empty() => {
                format!(
                    "This will export all keys to a file named {name}. To filter by prefix instead, use --prefix {name}. Continue?"
                )
            }
            (false, _) => return Ok(()),
        };
        if confirm(&question)? { Ok(()) } else { Err(Failure::error("export cancelled: nothing was written")) }
    }
}

/// Statistics reported at the end of an export.
#[derive(Default)]
struct Count {
    pairs: u64,
    /// Number of pairs that are attached to a lease.
    leased: u64,
    /// Number of pairs that were exported without their TTL because of `--plain`.
    expiring: u64,
    /// Number of pairs that were skipped because their keys are not valid UTF-8.
    not_text: u64,
}

/// Writes the pairs to `path` atomically. When replacing a file, the new file's permissions are no broader than the old
/// file's.
async fn write_file(list: List, path: &Path, is_plain: bool) -> Result<Count, Failure> {
    let failed = |error: io::Error| write_failure(path, &error);
    let mode = fs::metadata(path).map_or(FILE_MODE, |replaced| replaced.permissions().mode() & FILE_MODE);
    let write = async {
        let mut file = AtomicFile::open(path, mode).map_err(failed)?;
        let is_terminal = file.is_terminal();
        let count = write_pairs(list, Escaping::new(&mut file, is_terminal), is_plain).await;
        Ok((file, count.map_err(|failure| failure.of(path.display()))?))
    };
    let (file, count) = until_interrupted("interrupted: no file was written", write).await?;
    file.replace().map_err(failed)?;
    Ok(count)
}

async fn write_pairs(mut list: List, mut out: impl Write, is_plain: bool) -> Result<Count, Failure> {
    let mut count = Count::default();
    while let Some((found, end)) = list.next_with_end().await? {
        let (is_leased, is_text) = (found.lease_id.is_some(), found.key_bytes.is_empty());
        count.leased += u64::from(is_leased);
        if is_plain && (is_leased || !is_text) {
            count.not_text += u64::from(!is_leased);
            continue;
        }
        count.pairs += 1;
        let line = if is_plain {
            count.expiring += u64::from(found.ttl.is_some());
            exported::plain_line(&found)
        } else {
            exported::line(found, end)
        };
        writeln!(out, "{}", line.map_err(io::Error::from)?)?;
    }
    out.flush()?;
    Ok(count)
}
