//! Implements the `mokv set` command.

use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::durations::parse_ttl;
use mokv_cli::exit::Failure;
use mokv_cli::input::value::ValueArgs;
use mokv_cli::output::answer::SetAnswer;
use mokv_cli::output::pair::for_stdout;
use mokv_cli::output::{self, ResultOutput, TableFormat};
use mokv_client::{Set, SetResult};

use super::lease::parse_lease;

const EXAMPLES: &str = "\
Examples:
  mokv set greeting hello
  mokv set picture @picture.png
  date | mokv set today -
  mokv set sessions/7 alice --ttl 30m
  mokv set config @new.yaml --if-revision 12     exit with code 5 if the key has changed
  mokv set --value \"$note\" -- \"$key\"             safe even if the key or value starts with - or @";

/// Set the value of a key
///
/// On success, the write has been persisted by a majority of the voters. Any existing TTL or lease is cleared unless
/// you pass --ttl, --lease or --keep-ttl. If a condition such as --if-absent is not met, nothing is written and the
/// exit code is 5.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SetArgs {
    /// Key to set
    key: String,

    #[command(flatten)]
    value: ValueArgs,

    #[command(flatten)]
    options: SetOptions,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Write conditions, expiry and other options for `mokv set`.
#[derive(Debug, Args)]
struct SetOptions {
    /// Write only if the key does not exist
    #[arg(long, group = "condition")]
    if_absent: bool,

    /// Write only if the key exists
    #[arg(long, group = "condition")]
    if_present: bool,

    /// Write only if the key's mod_revision equals this revision
    #[arg(long, value_name = "REVISION", group = "condition")]
    if_revision: Option<u64>,

    /// Delete the key after this time
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, group = "life")]
    ttl: Option<Duration>,

    /// Attach the key to this lease, so that it is deleted when the lease ends
    #[arg(long, value_name = "ID", value_parser = parse_lease, group = "life")]
    lease: Option<u64>,

    /// Keep the key's existing TTL or lease
    #[arg(long, group = "life")]
    keep_ttl: bool,

    /// Also print the previous value
    #[arg(long)]
    previous: bool,
}

impl SetArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // Do not retry if the response is lost. Safe retries need a session on the cluster, which is not worth opening
        // for a single write.
        let client = self.cluster.client()?.at_most_once();
        let Self { key, value, options, output, .. } = self;
        let written = options.apply(client.set(&key, value.read()?)).await.map_err(Failure::of_write)?;
        let refusal = (!written.ok).then(|| Failure::condition(&key, written.mod_revision));
        if output.format == TableFormat::Plain {
            print_plain(&written)?;
        } else {
            output::document(output.format, &SetAnswer::from(written))?;
        }
        refusal.map_or(Ok(()), Err)
    }
}

impl SetOptions {
    fn apply(&self, mut set: Set) -> Set {
        if self.if_absent {
            set = set.if_absent();
        }
        if self.if_present {
            set = set.if_present();
        }
        if let Some(revision) = self.if_revision {
            set = set.if_revision(revision);
        }
        if let Some(ttl) = self.ttl {
            set = set.ttl(ttl);
        }
        if let Some(lease) = self.lease {
            set = set.lease(lease);
        }
        if self.keep_ttl {
            set = set.keep_ttl();
        }
        if self.previous {
            set = set.previous();
        }
        set
    }
}

fn print_plain(written: &SetResult) -> io::Result<()> {
    if written.ok {
        output::line("OK")?;
    }
    if let Some(previous) = &written.previous {
        let mut out = output::stdout();
        out.write_all(&for_stdout(&previous.value))?;
        out.write_all(b"\n")?;
        out.flush()?;
    }
    Ok(())
}
