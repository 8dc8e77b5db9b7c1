//! Implements the `mokv export` command.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use futures_util::future::LocalBoxFuture;
use mokv_client::{KeyRange, List};

use crate::args::cluster::ClusterArgs;
use crate::args::mode::parse_mode;
use crate::atomic_file::{AtomicFile, exists, is_stream, write_failure};
use crate::exit::Failure;
use crate::input::confirm::{confirm, is_interactive};
use crate::output;
use crate::output::escape::Escaping;
use crate::process::signals::until_interrupted;
use crate::transfer::etcd::{self, CopyOptions, EtcdArgs};
use crate::transfer::exported::{Edge, Written};

const EXAMPLES: &str = "\
Examples:
  mokv export everything.jsonl
  mokv export --prefix users/ | gzip > users.jsonl.gz
  mokv export --to-etcd 10.0.0.9:2379

Each line has the form {\"key\": ..., \"value\": ...}. Binary values use \"value_base64\" instead. \"ttl_ms\" is the \
TTL that remained at \"exported_at_ms\", \"expires_at_ms\" is an absolute end, and \"lease_id\" is set if the key has a \
lease. Times are in Unix milliseconds. \"line\" marks the first and the last line, so that an import can detect a \
truncated file. `mokv import` skips the keys that have a lease or have expired.";

/// Default permissions of an export. Only the owner has access, because the values may be secrets.
const FILE_MODE: u32 = 0o600;

/// Export a consistent snapshot of all key-value pairs as JSON Lines
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ExportArgs {
    /// Output file, or - for standard output. The file appears only once the export is complete
    #[arg(value_name = "FILE|-", default_value = "-", value_hint = clap::ValueHint::FilePath)]
    file: PathBuf,

    /// Copy all keys and leases to a running etcd cluster. Keys that exist only in etcd are kept
    #[arg(
        id = "etcd",
        long = "to-etcd",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with_all = ["file", "force", "mode", "plain"]
    )]
    to_etcd: Vec<String>,

    #[command(flatten)]
    etcd: EtcdArgs,

    /// Overwrite an existing file without asking
    #[arg(long)]
    force: bool,

    /// Permissions of the file, such as 640. By default, only its owner can read it
    #[arg(long, value_name = "OCTAL", value_parser = parse_mode, requires = "file")]
    mode: Option<u32>,

    /// Export only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    /// Write only keys and values, for other tools. Skips keys that have a lease or are not valid UTF-8
    #[arg(long)]
    plain: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ExportArgs {
    /// Runs the export.
    pub fn run(self) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<(), Failure> {
        if !self.to_etcd.is_empty() {
            let to = self.etcd.connect(&self.to_etcd).await?;
            let ttls_from = Some(self.cluster.patient_client()?);
            let options = CopyOptions { prefix: self.prefix, overwrites: true, ttls_from, ..CopyOptions::default() };
            let mut copy = etcd::Copy::new(etcd::cluster(&self.cluster).await?, to, options).await?;
            copy.copy("exported").await?;
            return copy.finish().await;
        }
        let replaces = self.check_file()?;
        let client = self.cluster.client()?;
        let list = client.list(KeyRange::prefix(&self.prefix)).await?;
        let revision = list.revision();
        let exported = if self.file == Path::new("-") {
            write_pairs(list, output::stdout(), self.plain).await?
        } else {
            self.write_file(list, replaces).await?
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
    /// Validates the output path, and returns whether an existing file may be replaced. On a terminal, asks before it
    /// replaces a file or takes a name that looks like a key prefix.
    fn check_file(&self) -> Result<bool, Failure> {
        let name = self.file.to_string_lossy();
        if name.ends_with('/') {
            return Err(Failure::usage(format!(
                "{name} is not a file name. To export the keys with this prefix, run: mokv export --prefix {name}"
            )));
        }
        if self.force || name == "-" || is_stream(&self.file) {
            return Ok(true);
        }
        if exists(&self.file) {
            if confirm(&format!("{name} exists. Replace it?"))? {
                return Ok(true);
            }
            return Err(Failure::error(format!(
                "{name} already exists: choose a different file name, or use --force to overwrite it"
            )));
        }
        let question = format!(
            "This will export all keys to a file named {name}. To filter by prefix instead, use --prefix {name}. Continue?"
        );
        if self.file.extension().is_none() && self.prefix.is_empty() && is_interactive() && !confirm(&question)? {
            return Err(Failure::error("export cancelled: nothing was written"));
        }
        Ok(false)
    }

    /// Writes the pairs to the file atomically.
    async fn write_file(&self, list: List, replaces: bool) -> Result<Count, Failure> {
        let path = &self.file;
        let failed = |error: io::Error| write_failure(path, &error);
        let write = async {
            let mut file = AtomicFile::open(path, self.mode.unwrap_or(FILE_MODE)).map_err(failed)?;
            let is_terminal = file.is_terminal();
            let count = write_pairs(list, Escaping::new(&mut file, is_terminal), self.plain).await;
            Ok((file, count.map_err(|failure| failure.of(path.display()))?))
        };
        let (file, count) = until_interrupted("interrupted: no file was written", write).await?;
        if replaces { file.replace() } else { file.create_new() }.map_err(failed)?;
        // The umask may have narrowed the mode.
        if let Some(mode) = self.mode.filter(|_| !is_stream(path)) {
            fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed)?;
        }
        Ok(count)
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

async fn write_pairs(mut list: List, mut out: impl Write, is_plain: bool) -> Result<Count, Failure> {
    let mut write = |pair: Written, edge: Option<Edge>| {
        writeln!(out, "{}", pair.line(edge.filter(|_| !is_plain)).map_err(io::Error::from)?)
    };
    // Each pair is held back until the next one arrives, because the last line gets a mark.
    let (mut count, mut held) = (Count::default(), None);
    while let Some((found, end)) = list.next_with_end().await? {
        let (is_leased, is_text) = (found.lease_id.is_some(), found.key_bytes.is_empty());
        count.leased += u64::from(is_leased);
        if is_plain && (is_leased || !is_text) {
            count.not_text += u64::from(!is_leased);
            continue;
        }
        count.pairs += 1;
        count.expiring += u64::from(is_plain && found.ttl.is_some());
        let pair = if is_plain { Written::plain(&found) } else { Written::new(&found, end, SystemTime::now()) };
        if let Some(previous) = held.replace(pair) {
            write(previous, (count.pairs == 2).then_some(Edge::First))?;
        }
    }
    if let Some(last) = held {
        write(last, (count.pairs > 1).then_some(Edge::Last))?;
    }
    out.flush()?;
    Ok(count)
}
