//! Implements the `mokv get` command.

use std::io::Write;
use std::time::SystemTime;

use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::read::{ReadArgs, with_read_args};
use mokv_cli::exit::Failure;
use mokv_cli::list;
use mokv_cli::output::pair::{Found, for_stdout, line_key_of};
use mokv_cli::output::{self, ResultOutput, TableFormat};
use mokv_client::{Client, Error, GetResult, KeyRange};

/// Number of keys that are read at the same time.
const CONCURRENT_READS: usize = 256;

/// Maximum number of times that a multi-key read restarts at a newer revision.
const RESTARTS_MAX: usize = 10;

/// The result for one key, and its absolute expiry time if it has one.
type Read = (GetResult, Option<SystemTime>);

const EXAMPLES: &str = "\
Examples:
  mokv get greeting
  mokv get picture > picture.png       save the raw value to a file
  mokv get greeting --revision 7       read an earlier value
  mokv get greeting --local --max-staleness 5s
  mokv get users/1 users/2             read several keys at the same revision
  mokv get --prefix users/             same as `mokv list users/`";

/// Print the value of one or more keys
///
/// For a single key, the raw bytes of the value are printed. On a terminal, control characters are escaped and a
/// newline is added. If a key does not exist, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GetArgs {
    /// Keys to read
    #[arg(value_name = "KEY", required_unless_present = "prefix")]
    keys: Vec<String>,

    /// Read all keys with this prefix
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = "")]
    prefix: Option<String>,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl GetArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        match (&self.prefix, &self.keys[..]) {
            (None, [key]) => self.print_value(&client, key).await,
            (None, _) => self.print_pairs(&client).await,
            // Accept the etcdctl-style order `get users/ --prefix` as well.
            (Some(prefix), [key]) if prefix.is_empty() => self.print_range(&client, key).await,
            (Some(prefix), []) => self.print_range(&client, prefix).await,
            (Some(_), _) => Err(Failure::usage("--prefix can't be combined with individual keys")),
        }
    }

    async fn print_value(&self, client: &Client, key: &str) -> Result<(), Failure> {
        let (found, end) = with_read_args!(client.get(key), self.read).found_with_end().await?;
        let pair = found.pair.ok_or_else(|| missing(key))?;
        if self.output.format != TableFormat::Plain {
            let found = Found::from(pair).with_end(end).served(found.served.name());
            return Ok(output::document(self.output.format, &found)?);
        }
        let mut out = output::stdout();
        out.write_all(&for_stdout(&pair.value))?;
        if output::is_terminal() {
            out.write_all(b"\n")?;
        }
        Ok(out.flush()?)
    }

    /// Reads all keys at the revision of the first response, so that the results are consistent.
    async fn read_pairs(&self, client: &Client) -> Result<Vec<Read>, Failure> {
        let mut gets = Vec::new();
        for key in &self.keys {
            gets.push(with_read_args!(client.get(key), self.read));
        }
        let mut restarts = 0;
        loop {
            let first = gets[0].clone().found_with_end().await?;
            let revision = self.read.revision.max(first.0.revision);
            let rest = gets[1..].iter().map(|get| get.clone().at_revision(revision).found_with_end());
            match concurrently(rest).await {
                // Start again at the latest revision, unless the user has chosen a revision.
                Err(Error::Compacted { .. }) if self.read.revision == 0 && restarts < RESTARTS_MAX => restarts += 1,
                rest => return Ok([first].into_iter().chain(rest?).collect()),
            }
        }
    }

    async fn print_pairs(&self, client: &Client) -> Result<(), Failure> {
        let mut absent = Vec::new();
        for (key, (found, end)) in self.keys.iter().zip(self.read_pairs(client).await?) {
            if !self.print_pair(found, end)? {
                absent.push(key.as_str());
            }
        }
        if absent.is_empty() { Ok(()) } else { Err(missing(&absent.join(", "))) }
    }

    /// Prints the key and value if the key was found. Returns whether it was found.
    fn print_pair(&self, found: GetResult, end: Option<SystemTime>) -> Result<bool, Failure> {
        let Some(pair) = found.pair else { return Ok(false) };
        if self.output.format == TableFormat::Plain {
            let mut out = output::stdout();
            write!(out, "{}\t", line_key_of(&pair))?;
            out.write_all(&for_stdout(&pair.value))?;
            out.write_all(b"\n")?;
            out.flush()?;
        } else {
            output::document(self.output.format, &Found::from(pair).with_end(end).served(found.served.name()))?;
        }
        Ok(true)
    }

    async fn print_range(&self, client: &Client, prefix: &str) -> Result<(), Failure> {
        let list = with_read_args!(client.list(KeyRange::prefix(prefix)), self.read).await?;
        list::print(list, self.output.format, list::Shown::default()).await
    }
}

async fn concurrently(reads: impl Iterator<Item: Future<Output = Result<Read, Error>>>) -> Result<Vec<Read>, Error> {
    stream::iter(reads).buffered(CONCURRENT_READS).try_collect().await
}

fn missing(key: &str) -> Failure {
    Failure::not_found(format!("no value for key: {key}"))
}
