//! Implements the `mokv watch` command.

use std::ffi::OsString;
use std::future::IntoFuture;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use futures_util::future::LocalBoxFuture;
use mokv_client::{Client, Error, Event, Pair, WatchBuilder, WatchItem};

use crate::args::cluster::ClusterArgs;
use crate::args::range::RangeArgs;
use crate::exit::Failure;
use crate::output::changes::{self, Lines};
use crate::output::pair::line_key;
use crate::output::{ResultOutput, TableFormat, note};
use crate::process::child::{ChildSignals, Run};

/// Maximum size of a value passed in `MOKV_WATCH_VALUE`. Linux limits each environment variable to 128 KiB, including
/// its name.
const VALUE_BYTES_MAX: usize = (128 << 10) - 64;

const EXAMPLES: &str = "\
Examples:
  mokv watch config
  mokv watch --prefix users/ --list-first     list the existing keys, then print every later change
  mokv watch --prefix users/ --revision 17    include past changes, starting at revision 17
  mokv watch config -- ./reload.sh            run a script for each change, with the value on standard input

The plain format prints the revision, event type, key and value, separated by tabs. The json format \
prints one object per line and can represent any value. --list-first prints existing keys as `have` \
events, followed by a `listed` marker. The listing is repeated if the watch ever misses changes.

The command receives MOKV_WATCH_EVENT (put, delete or have), MOKV_WATCH_KEY and MOKV_WATCH_REVISION in \
its environment. MOKV_WATCH_VALUE is set if the value is under 128 KiB and has no NUL bytes. A key that \
contains NUL is passed as a JSON string. If the command fails, mokv exits with the command's exit code.";

/// Watch keys and print changes as they happen
///
/// If a node fails, the watch resumes on another node without missing or repeating changes. If the next change has
/// already been compacted, the exit code is 3.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct WatchArgs {
    /// Key to watch. Use --prefix to watch multiple keys
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"])]
    key: Option<String>,

    #[command(flatten)]
    range: RangeArgs,

    /// Watch all keys
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    all: bool,

    /// Command to run for each change
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Start watching from this revision (inclusive)
    #[arg(long = "revision", value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    from: u64,

    /// Print the existing pairs before the changes
    #[arg(long, conflicts_with = "from")]
    list_first: bool,

    /// Also print the previous value. Requires -o json or -o table
    #[arg(long)]
    previous: bool,

    /// Print only the keys
    #[arg(long)]
    keys_only: bool,

    /// Do not print writes
    #[arg(long, conflicts_with = "no_deletes")]
    no_puts: bool,

    /// Do not print deletions
    #[arg(long)]
    no_deletes: bool,

    /// Exit after this many changes
    #[arg(long, value_name = "COUNT")]
    count: Option<u64>,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl WatchArgs {
    /// Runs the command.
    pub fn run(self) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<(), Failure> {
        let mut signals = ChildSignals::new()?;
        let client = self.cluster.lasting_client().await?;
        let mut watch = tokio::select! {
            biased;
            () = signals.end() => return Ok(()),
            watch = self.begin(&client)?.into_future() => watch?,
        };
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            let item = tokio::select! {
                biased;
                () = signals.end() => break,
                item = watch.next() => item,
            };
            match item {
                Ok(item) => self.tell(item, &mut left, &mut signals).await?,
                Err(error @ Error::Unavailable(_)) => note(format_args!("{error}; still trying")),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn begin(&self, client: &Client) -> Result<WatchBuilder, Failure> {
        let mut watch = match &self.key {
            Some(key) => {
                if key.ends_with(['/', '*']) {
                    note(format_args!(
                        "watching a single key. To watch all keys with this prefix, run: mokv watch --prefix {}",
                        key.trim_end_matches('*')
                    ));
                }
                client.watch(key)
            }
            None if self.range.is_all() && !self.all => {
                return Err(Failure::usage("specify the keys to watch with KEY, --prefix, --start, --end or --all"));
            }
            None => client.watch_range(self.range.range()),
        };
        watch = watch.from_revision(self.from);
        if self.list_first {
            watch = watch.list_first();
        }
        if self.previous {
            if self.output.format == TableFormat::Plain || !self.command.is_empty() {
                note("previous values are only printed with -o json or -o table");
            }
            watch = watch.previous();
        }
        if self.keys_only {
            watch = watch.keys_only();
        }
        if self.no_puts {
            watch = watch.no_puts();
        }
        if self.no_deletes {
            watch = watch.no_deletes();
        }
        Ok(watch)
    }

    async fn tell(&self, item: WatchItem, left: &mut u64, signals: &mut ChildSignals) -> Result<(), Failure> {
        match item {
            WatchItem::Changes(changes) => {
                for event in changes.events {
                    if *left > 0 {
                        *left -= 1;
                        self.tell_event(changes.revision, event, signals).await?;
                    }
                }
            }
            WatchItem::Listed { revision, pairs, again } => {
                let count = pairs.len();
                for pair in pairs {
                    let line = self.lines().pair("have", revision, &pair, None)?;
                    self.act("have", revision, &pair.key, Some(&pair), line, signals).await?;
                }
                if self.command.is_empty() {
                    changes::print(&self.lines().listed(revision, count, again)?)?;
                }
            }
        }
        Ok(())
    }

    async fn tell_event(&self, revision: u64, event: Event, signals: &mut ChildSignals) -> Result<(), Failure> {
        let Event { key, pair, previous } = event;
        let (kind, line) = match &pair {
            Some(pair) => ("put", self.lines().pair("put", revision, pair, previous)?),
            None => ("delete", self.lines().deletion(revision, &key, previous)?),
        };
        self.act(kind, revision, &key, pair.as_ref(), line, signals).await
    }

    fn lines(&self) -> Lines {
        Lines { format: self.output.format, keys_only: self.keys_only }
    }

    /// Handles one watch event by running the user's command, or by printing `line` if no command was given.
    async fn act(
        &self,
        kind: &'static str,
        revision: u64,
        key: &str,
        pair: Option<&Pair>,
        line: Vec<u8>,
        signals: &mut ChildSignals,
    ) -> Result<(), Failure> {
        if self.command.is_empty() {
            return Ok(changes::print(&line)?);
        }
        // Escape keys that contain a NUL byte, which is not allowed in environment variables.
        let key = if key.contains('\0') { line_key(key).into_owned() } else { key.to_owned() };
        let mut variables = vec![
            ("MOKV_WATCH_EVENT", kind.into()),
            ("MOKV_WATCH_KEY", key.into()),
            ("MOKV_WATCH_REVISION", revision.to_string().into()),
        ];
        let value = pair.map(|pair| pair.value.to_vec()).unwrap_or_default();
        if pair.is_some() && value.len() <= VALUE_BYTES_MAX && !value.contains(&0) {
            variables.push(("MOKV_WATCH_VALUE", OsString::from_vec(value.clone())));
        }
        Run { command: &self.command, variables, stdin: Some(value) }.until_ended(signals).await
    }
}
