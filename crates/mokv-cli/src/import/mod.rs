//! The `mokv import` command.
//!
//! A regular file is checked first (see `import/check.rs`). A reader thread then parses the input (see
//! `import/format.rs`). The pairs are written in concurrent groups (see `import/group.rs`), and failed writes are
//! retried. Writes to the same key are sent in file order, so the last occurrence wins.

mod check;
mod env;
mod format;
mod group;
mod json;
mod preview;
mod record;
mod redis;
mod table;

use std::collections::HashSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{mem, thread};

use clap::Args;
use futures_util::future::LocalBoxFuture;
use mokv_client::{Client, Error};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::args::cluster::ClusterArgs;
use crate::args::durations::parse_timeout;
use crate::args::range::parse_folder;
use crate::exit::Failure;
use crate::host::state_dir;
use crate::input::text::Text;
use crate::output;
use crate::output::pair::line_key_of_bytes;
use crate::output::progress::Progress;
use crate::process::signals::Signals;
use crate::transfer::etcd::{self, CopyOptions, EtcdArgs};
use format::Format;
use group::{Group, Written, set};
use record::{BadLine, Record, Sink};

/// Maximum number of parsed records buffered between the reader thread and the writers.
const READ_AHEAD: usize = 256;

/// Time without input after which an incomplete group is written.
const GROUP_WAIT: Duration = Duration::from_millis(2);

/// No further write starts while the keys and values in flight have this total size.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

const EXAMPLES: &str = "\
Examples:
  mokv import everything.jsonl
  mokv import users.csv --keep-going       import a CSV file with key and value columns
  mokv import app.env --prefix app/ --dry-run
  etcdctl get --prefix '' -w json | mokv import -
  mokv import --from-etcd 10.0.0.9:2379    copy a running etcd and mirror its changes until Ctrl-C
  mokv import --from-redis 10.0.0.7:6379   copy the strings of a running Redis
  mokv import everything.jsonl.gz --endpoints 10.0.0.1:8400,10.0.0.2:8400,10.0.0.3:8400

Each JSON line is {\"key\": ..., \"value\": ...} or {\"key\": ..., \"value_base64\": ...}. \"ttl_ms\" sets an optional TTL. \
Keys that have expired since the export are skipped. So are keys with a lease, which its holder must create again. \
An import is not atomic. \
You can repeat it, but that overwrites changes made in the meantime. \
With several endpoints, the import continues even if a node fails.";

/// Import key-value pairs from a file
///
/// Supports JSON, CSV, KEY=VALUE lines, and the output of `mokv export`, `etcdctl get -w json` and `consul kv export`.
/// The input is UTF-8, or UTF-16 with a byte order mark, and may be gzip-compressed.
/// A file is checked first: if a line is invalid, nothing is imported.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ImportArgs {
    /// Input file. Use - for standard input
    #[arg(value_name = "FILE|-", value_hint = clap::ValueHint::FilePath, required_unless_present_any = ["etcd", "redis"])]
    file: Option<PathBuf>,

    /// Copy all keys and leases from a running etcd cluster, then mirror its changes until Ctrl-C
    #[arg(
        id = "etcd",
        long = "from-etcd",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with_all = ["file", "format", "keep_going", "in_flight", "retry_for", "ack_log"]
    )]
    from_etcd: Vec<String>,

    /// Copy the strings of a running Redis with their TTLs, or of a whole Redis Cluster. Fails afterwards if there are
    /// keys of other types. Takes HOST:PORT, or a URL such as `rediss://NAME:PASSWORD@HOST:PORT/DATABASE`
    #[arg(
        id = "redis",
        long = "from-redis",
        value_name = "URL",
        conflicts_with_all = [
            "file", "etcd", "once", "delete_others", "overwrite", "etcd_tls_dir", "etcd_user", "format", "keep_going",
            "ack_log", "dry_run"
        ]
    )]
    from_redis: Option<String>,

    /// Directory containing Redis' ca.crt, plus tls.crt and tls.key if Redis requires a client certificate. Without it,
    /// rediss:// uses the system's CAs
    #[arg(long, value_name = "DIR", requires = "redis", conflicts_with_all = ["file", "etcd"])]
    redis_tls_dir: Option<PathBuf>,

    /// With --from-etcd, exit after the initial copy instead of mirroring changes
    #[arg(long, requires = "etcd", conflicts_with = "file")]
    once: bool,

    /// With --from-etcd, delete keys that do not exist in etcd, and replace those that no import has written
    #[arg(long, requires = "etcd", conflicts_with = "file")]
    delete_others: bool,

    /// With --from-etcd, replace the keys that differ in mökv when the import starts, even if clients changed them
    /// there
    #[arg(long, requires = "etcd", conflicts_with = "file")]
    overwrite: bool,

    /// Add this prefix to each key read from a file. If the prefix ends in a letter or digit, a slash is appended.
    /// With --from-etcd or --from-redis, copy only the keys that have this prefix
    #[arg(long)]
    prefix: Option<String>,

    /// List the keys that would be added (+) or changed (~), without writing
    #[arg(long, conflicts_with_all = ["etcd", "ack_log"])]
    dry_run: bool,

    #[command(flatten)]
    etcd: EtcdArgs,

    /// Input format. Detected automatically by default
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,

    /// Skip invalid lines and list them at the end
    #[arg(long)]
    keep_going: bool,

    /// Maximum number of pairs that are being written at once. Fewer are if their size reaches 4 MiB
    #[arg(long, value_name = "COUNT", default_value = "1024", value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,

    /// How long to retry a write before giving up
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    retry_for: Duration,

    /// Append each key to this file once its write is acknowledged, one key per line. Backslashes, newlines and
    /// carriage returns are escaped as \\, \n and \r
    #[arg(long, value_name = "FILE")]
    ack_log: Option<PathBuf>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ImportArgs {
    /// Runs the import.
    pub fn run(self) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<(), Failure> {
        if let Some(url) = &self.from_redis {
            let (source, client) =
                (redis::Source::parse(url)?, self.cluster.patient_client()?.with_timeout(self.retry_for));
            let (prefix, in_flight) = (self.prefix.unwrap_or_default(), self.in_flight.into());
            return redis::Copy::connect(source, self.redis_tls_dir, client, prefix, in_flight).await?.run().await;
        }
        let Some(file) = &self.file else { return self.copy_etcd().await };
        let client = self.cluster.patient_client()?.with_timeout(self.retry_for);
        let ack_log = self.ack_log.as_deref().map(open_ack_log).transpose()?;
        let (input, size) = open(file)?;
        let Ok(prefix) = parse_folder(self.prefix.as_deref().unwrap_or_default());
        let reading = Reading { format: self.format, prefix };
        if size.is_some() && !self.keep_going {
            check::check(&client, open(file)?.0, reading.clone()).await?;
        }
        let (sender, mut records) = mpsc::channel(READ_AHEAD);
        // Use a dedicated thread, because a blocking read from a pipe cannot be cancelled.
        thread::spawn(move || {
            read_records(input, &reading, output::note, &mut |record| sender.blocking_send(record).is_ok());
            // The import ends when the sender is dropped, so keep it until the notes are printed.
            drop(sender);
        });
        if self.dry_run {
            return preview::print(&client, records, self.in_flight.into()).await;
        }

        let mut import =
            Import { keeps_going: self.keep_going, ..Import::new(client, ack_log, Progress::new(size, "imported")) };
        let ended = import.write_all(&mut records, self.in_flight.into()).await;
        let count = import.progress.finish();
        import.bad_lines.sort_by_key(|bad| bad.line);
        for BadLine { line, reason } in &import.bad_lines {
            output::note(format_args!("line {line}: {reason}"));
        }
        if import.leased > 0 {
            output::note(format_args!("skipped {} attached to a lease", output::counted(import.leased, "pair")));
        }
        if import.expired > 0 {
            output::note(format_args!(
                "skipped {} that expired before the import",
                output::counted(import.expired, "pair")
            ));
        }
        if import.flagged > 0 {
            let pairs = output::counted(import.flagged, "pair");
            output::note(format_args!("dropped the Consul flags of {pairs}, because mökv does not store flags"));
        }
        ended.map_err(|failure| {
            failure.of(format_args!("stopped after {count} pairs were imported")).and(import.progress_by_line())
        })?;
        match import.bad_lines.len() {
            0 if count == 0 && import.leased > 0 => Err(Failure::error("nothing was imported")),
            0 => Ok(()),
            bad => Err(Failure::error(format!("{bad} lines were not imported"))),
        }
    }
}

impl ImportArgs {
    async fn copy_etcd(self) -> Result<(), Failure> {
        let from = self.etcd.connect(&self.from_etcd).await?;
        let state_dir = state_dir().ok_or_else(|| {
            Failure::usage(
                "set HOME or XDG_STATE_HOME. The import records the copied keys there, so that a repeated import does \
                 not bring back keys that clients have deleted in mökv",
            )
        })?;
        let options = CopyOptions {
            prefix: self.prefix.unwrap_or_default(),
            overwrites: self.overwrite,
            deletes_others: self.delete_others,
            ledger_dir: Some(state_dir.join("imports")),
            ttls_from: None,
        };
        let mut copy = etcd::Copy::new(from, etcd::cluster(&self.cluster).await?, options).await?;
        let revision = copy.copy("imported").await?;
        if self.once {
            return copy.finish().await;
        }
        copy.follow(revision, &mut Signals::new()?).await
    }
}

/// State of an import in progress.
struct Import {
    client: Client,
    /// The records that the next write will contain.
    group: Group,
    writing: JoinSet<Written>,
    /// The keys of `group` and `writing`.
    keys_in_flight: HashSet<Vec<u8>>,
    bytes_in_flight: usize,
    ack_log: Option<(PathBuf, File)>,
    progress: Progress,
    /// Number of pairs that were skipped because they were attached to a lease.
    leased: u64,
    /// Number of pairs that were skipped because they had expired by this machine's clock.
    expired: u64,
    /// Number of pairs that had Consul's flags.
    flagged: u64,
    /// The first line that was invalid or whose write failed.
    first_failed: Option<u64>,
    /// The last line whose write was started.
    last_begun: u64,
    /// Whether to skip invalid lines instead of aborting the import.
    keeps_going: bool,
    /// The invalid lines skipped so far.
    bad_lines: Vec<BadLine>,
}

impl Import {
    fn new(client: Client, ack_log: Option<(PathBuf, File)>, progress: Progress) -> Self {
        let (writing, keys_in_flight) = (JoinSet::new(), HashSet::new());
        Self {
            client,
            group: Group::default(),
            writing,
            keys_in_flight,
            bytes_in_flight: 0,
            ack_log,
            progress,
            leased: 0,
            expired: 0,
            flagged: 0,
            first_failed: None,
            last_begun: 0,
            keeps_going: false,
            bad_lines: Vec::new(),
        }
    }

    /// Says which lines a failed import has written.
    fn progress_by_line(&self) -> String {
        match (self.first_failed, self.last_begun) {
            (_, 0) => "nothing was written".into(),
            (Some(failed), last) if failed <= last => format!(
                "the lines before {failed} were imported, lines {failed} to {last} may have been, and later lines were not"
            ),
            (_, last) => format!("the lines up to {last} were imported, and later lines were not"),
        }
    }

    fn fail_at(&mut self, line: u64, failure: Failure) -> Failure {
        self.first_failed = Some(self.first_failed.map_or(line, |first| first.min(line)));
        failure.of(format_args!("line {line}"))
    }

    async fn write_all(
        &mut self,
        records: &mut mpsc::Receiver<Result<Record, BadLine>>,
        in_flight_max: usize,
    ) -> Result<(), Failure> {
        let mut ended = self.begin_all(records, in_flight_max).await;
        if self.first_failed.is_none_or(|failed| failed > self.last_begun) {
            self.send_group();
        }
        // Wait for all in-flight writes, even after an error, so that the final count and the `--ack-log` file are
        // accurate.
        while !self.writing.is_empty() {
            ended = ended.and(self.complete_one().await);
        }
        ended
    }

    /// Begins a write for each record. Stops at the first error.
    async fn begin_all(
        &mut self,
        records: &mut mpsc::Receiver<Result<Record, BadLine>>,
        in_flight_max: usize,
    ) -> Result<(), Failure> {
        loop {
            tokio::select! {
                biased;
                record = records.recv() => match record {
                    Some(Ok(record)) if record.pair.is_leased => self.leased += 1,
                    Some(Ok(record)) if record.pair.has_expired(SystemTime::now()) => self.expired += 1,
                    Some(Ok(record)) => self.begin(record, in_flight_max).await?,
                    Some(Err(bad)) if self.keeps_going => self.bad_lines.push(bad),
                    Some(Err(BadLine { line, reason })) => return Err(self.fail_at(line, Failure::error(reason))),
                    None => return Ok(()),
                },
                // Don't let a slow input hold back the records that have arrived.
                () = sleep(GROUP_WAIT), if !self.group.is_empty() => self.send_group(),
                done = self.complete_one(), if !self.writing.is_empty() => done?,
            }
        }
    }

    async fn begin(&mut self, record: Record, in_flight_max: usize) -> Result<(), Failure> {
        let key = &record.pair.key;
        if self.keys_in_flight.contains(key) || !self.group.takes(&record) {
            self.send_group();
        }
        while self.keys_in_flight.len() >= in_flight_max
            || self.bytes_in_flight >= IN_FLIGHT_BYTES_MAX
            || self.keys_in_flight.contains(key)
        {
            if self.writing.is_empty() {
                self.send_group();
            }
            self.complete_one().await?;
        }
        self.keys_in_flight.insert(key.clone());
        self.bytes_in_flight += record.bytes();
        self.flagged += u64::from(record.pair.has_flags);
        self.group.push(record);
        Ok(())
    }

    fn send_group(&mut self) {
        if let Some(line) = self.group.last_line() {
            self.last_begun = line;
            self.writing.spawn(mem::take(&mut self.group).write(self.client.clone()));
        }
    }

    async fn complete_one(&mut self) -> Result<(), Failure> {
        let Some(joined) = self.writing.join_next().await else { return Ok(()) };
        let mut ended = Ok(());
        for (record, written) in joined.map_err(Failure::error)? {
            ended = ended.and(self.complete(record, written));
        }
        ended
    }

    fn complete(&mut self, record: Record, written: Result<(), Error>) -> Result<(), Failure> {
        self.keys_in_flight.remove(&record.pair.key);
        self.bytes_in_flight -= record.bytes();
        match written {
            Ok(()) => {}
            // The pair itself is invalid (e.g. the key is too long), so skip it instead of retrying.
            Err(Error::Invalid(reason)) if self.keeps_going => {
                self.bad_lines.push(BadLine { line: record.line, reason });
                return Ok(());
            }
            Err(error) => return Err(self.fail_at(record.line, error.into())),
        }
        if let Some((path, log)) = &mut self.ack_log {
            let key = &record.pair.key;
            let line = str::from_utf8(key).map_or_else(|_| line_key_of_bytes(key).into(), escaped) + "\n";
            log.write_all(line.as_bytes()).map_err(|error| Failure::error(format!("{}: {error}", path.display())))?;
        }
        self.progress.add(record.offset);
        Ok(())
    }
}

/// Opens the input. For a regular file, also returns its size for progress reporting.
fn open(file: &Path) -> Result<(Box<dyn Read + Send>, Option<u64>), Failure> {
    if file == Path::new("-") {
        return Ok((Box::new(io::stdin()), None));
    }
    let cannot = |error| Failure::error(format!("can't read {}: {error}", file.display()));
    let input = File::open(file).map_err(cannot)?;
    let metadata = input.metadata().map_err(cannot)?;
    // Only regular files have a meaningful size. Named pipes and devices do not.
    let size = Some(metadata.len()).filter(|_| metadata.is_file());
    Ok((Box::new(input), size))
}

/// Detects the import format of a file. Returns `None` if the file does not look importable.
pub fn format_of(file: &Path) -> Option<Format> {
    let (input, _) = open(file).ok()?;
    let (format, begun) = Format::recognise(&mut Text::read(input).ok()?.reader).ok()?;
    let is_text = std::str::from_utf8(&begun).is_ok_and(|text| !text.contains('\0'));
    // Format detection falls back to JSON Lines for unknown text, so accept that result only if the file starts with
    // `{`.
    format.filter(|format| is_text && (*format != Format::Jsonl || begun.trim_ascii_start().starts_with(b"{")))
}

fn open_ack_log(path: &Path) -> Result<(PathBuf, File), Failure> {
    match OpenOptions::new().append(true).create(true).open(path) {
        Ok(file) => Ok((path.to_owned(), file)),
        Err(error) => Err(Failure::error(format!("can't write {}: {error}", path.display()))),
    }
}

/// How to turn the input into records.
#[derive(Debug, Clone, Default)]
struct Reading {
    /// `None` detects the format.
    format: Option<Format>,
    /// Put before each key.
    prefix: String,
}

/// Parses `input` and passes each record or parse error to `send`, and remarks for the user to `note`.
fn read_records(input: Box<dyn Read + Send>, reading: &Reading, note: impl Fn(String), send: &mut impl Sink) {
    let read = || -> io::Result<_> {
        let Text { mut reader, is_plain } = Text::read(input)?;
        let (recognised, begun) = Format::recognise(&mut reader)?;
        Ok((recognised.map(|found| reading.format.unwrap_or(found)), format::from_beginning(begun, reader), is_plain))
    };
    match read() {
        Ok((Some(format), text, is_plain)) => {
            if format != Format::Jsonl {
                note(format!("reading {format}"));
            }
            // Discard offsets for compressed or UTF-16 input, because positions in the decoded text do not match
            // positions in the file.
            let measured = |mut record: Record| {
                record.pair.key.splice(..0, reading.prefix.bytes());
                Record { offset: if is_plain { record.offset } else { 0 }, ..record }
            };
            let skipped = format.read(text, &mut |record: Result<Record, BadLine>| send(record.map(measured)));
            if !skipped.is_empty() {
                note(format!("these columns are not imported: {}", skipped.join(", ")));
            }
        }
        // A program that fails before a pipe or a redirection leaves nothing but an empty input.
        Ok((None, ..)) => drop(send(Err(BadLine { line: 1, reason: "the input is empty".into() }))),
        Err(error) => drop(send(Err(BadLine { line: 1, reason: format!("can't read the input: {error}") }))),
    }
}

fn escaped(key: &str) -> String {
    key.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::exported::Exported;

    fn read(text: &'static str) -> Vec<Result<(u64, String, u64), u64>> {
        let mut read = Vec::new();
        read_records(Box::new(text.as_bytes()), &Reading::default(), drop, &mut |record: Result<Record, BadLine>| {
            read.push(
                record
                    .map(|r| (r.line, String::from_utf8(r.pair.key).expect("UTF-8"), r.offset))
                    .map_err(|bad| bad.line),
            );
            true
        });
        read
    }

    #[test]
    fn records_have_line_numbers_and_offsets() {
        let first = (1, "a".to_owned(), 24);
        assert_eq!(read("{\"key\":\"a\",\"value\":\"1\"}\n"), [Ok(first.clone())]);
        let second = (3, "b".to_owned(), 48);
        assert_eq!(read("{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key\":\"b\",\"value\":\"2\"}"), [Ok(first), Ok(second)]);
        assert_eq!(read(""), [Err(1)]);
    }

    #[test]
    fn parsing_continues_after_invalid_line() {
        let read = read("{\"key\":\"a\",\"value\":\"1\"}\n{}\n{\"key\":\"c\",\"value\":\"1\"}\n");
        assert_eq!(read, [Ok((1, "a".into(), 24)), Err(2), Ok((3, "c".into(), 51))]);
    }

    /// Creates an import to an unreachable address, so that every write stays in flight until it times out.
    fn unreachable_import() -> Import {
        let retry_for = Duration::from_millis(200);
        let client = Client::connect("127.0.0.1:1").expect("client").with_timeout(retry_for);
        Import::new(client, None, Progress::new(None, "imported"))
    }

    fn record(line: u64, key: &str) -> Record {
        Record { line, pair: Exported::lasting(key.into(), vec![]), offset: 0 }
    }

    #[tokio::test]
    async fn writes_to_same_key_are_sequential() {
        let mut import = unreachable_import();
        import.begin(record(1, "a"), 64).await.expect("begun");
        import.begin(record(2, "b"), 64).await.expect("another key");
        assert_eq!(import.keys_in_flight.len(), 2);
        let failure = import.begin(record(3, "a"), 64).await.expect_err("the failure of an earlier line");
        assert!(!format!("{failure:?}").contains("line 3"), "{failure:?}");
    }

    #[tokio::test]
    async fn in_flight_writes_are_limited() {
        let mut import = unreachable_import();
        import.begin(record(1, "a"), 1).await.expect("begun");
        import.begin(record(2, "b"), 1).await.expect_err("the failure of the first");
    }

    #[test]
    fn ack_log_escapes_line_breaks() {
        assert_eq!(escaped("a\\b\nc\rd"), "a\\\\b\\nc\\rd");
    }
}
