//! Implements the `mokv delete` command.

use std::io::{self, Write};

use clap::Args;
use mokv_client::{Client, DeleteResult, KeyRange};

use crate::answer::{DeleteAnswer, DeleteRangeAnswer, deleted_keys};
use crate::cluster_args::ClusterArgs;
use crate::exit::Failure;
use crate::output::{self, ResultOutput, TableFormat, note};
use crate::pair::{for_stdout, line_key_of};
use crate::range_args::RangeArgs;

/// Maximum number of deleted keys to scan for accidental prefix matches, such as `users/10` for the prefix `users/1`.
const SCANNED_KEYS_MAX: u64 = 1000;

const EXAMPLES: &str = "\
Examples:
  mokv delete greeting
  mokv delete config --if-revision 12            exit with code 5 if the key has changed
  mokv delete --prefix sessions/ --dry-run       preview which keys would be deleted
  mokv delete --prefix sessions/                 delete the keys and print the count
  mokv delete --all";

/// Delete a key, or atomically delete a range of keys
///
/// Deleting a key that does not exist prints a notice and succeeds. If a condition such as --if-revision is not met,
/// nothing is deleted and the exit code is 5.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeleteArgs {
    /// Key to delete
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"])]
    key: Option<String>,

    #[command(flatten)]
    range: RangeArgs,

    /// Delete all keys
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    all: bool,

    /// Delete only if the key exists
    #[arg(long, requires = "key", conflicts_with_all = ["if_revision", "prefix", "start", "end", "all"])]
    if_present: bool,

    /// Delete only if the key's mod_revision equals this revision
    #[arg(long, value_name = "REVISION", requires = "key", conflicts_with_all = ["prefix", "start", "end", "all"])]
    if_revision: Option<u64>,

    /// Print the matching keys without deleting them
    #[arg(long, conflicts_with_all = ["if_present", "if_revision", "previous"])]
    dry_run: bool,

    /// Also print the deleted value
    #[arg(long, requires = "key", conflicts_with_all = ["prefix", "start", "end", "all"])]
    previous: bool,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl DeleteArgs {
    pub(crate) async fn run(mut self) -> Result<(), Failure> {
        // Do not retry if the response is lost. Safe retries need a session on the cluster, which is not worth opening
        // for a single write.
        let client = self.cluster.client()?.at_most_once();
        if self.key.is_none() && self.range.is_all() && !self.all {
            return Err(Failure::usage("specify the keys to delete with KEY, --prefix, --start, --end or --all"));
        }
        if self.dry_run {
            return self.show(&client).await;
        }
        match self.key.take() {
            Some(key) => self.delete_key(&client, &key).await,
            None => self.delete_range(&client).await,
        }
    }

    async fn delete_key(self, client: &Client, key: &str) -> Result<(), Failure> {
        let mut delete = client.delete(key);
        if self.if_present {
            delete = delete.if_present();
        }
        if let Some(revision) = self.if_revision {
            delete = delete.if_revision(revision);
        }
        if self.previous {
            delete = delete.previous();
        }
        let deleted = delete.await.map_err(Failure::of_write)?;
        let refusal = (!deleted.ok).then(|| Failure::condition(key, deleted.mod_revision));
        if self.output.format == TableFormat::Plain {
            print_plain(&deleted)?;
        } else {
            output::document(self.output.format, &DeleteAnswer::from(deleted))?;
        }
        refusal.map_or(Ok(()), Err)
    }

    async fn delete_range(self, client: &Client) -> Result<(), Failure> {
        let deleted = client.delete_range(self.range.range()).await.map_err(Failure::of_write)?;
        let plain = deleted_keys(deleted.deleted);
        output::answer(self.output.format, format_args!("{plain}"), &DeleteRangeAnswer::from(deleted))?;
        if deleted.deleted > 0 {
            self.explain(client, deleted.revision - 1).await;
        }
        Ok(())
    }

    /// Prints a hint on how to read the deleted keys at revision `before`. Also warns if the prefix may have matched
    /// more keys than intended.
    async fn explain(&self, client: &Client, before: u64) {
        if let Some(prefix) = self.range.open_prefix()
            && let Some(longer) = longer_word(client, prefix, before).await
        {
            note(format_args!("the prefix {prefix} also matched {longer}, which was deleted too"));
        }
        note(format_args!(
            "you can still read the deleted keys with `mokv list --revision {before}` until that revision is compacted"
        ));
    }

    async fn show(&self, client: &Client) -> Result<(), Failure> {
        let range = match &self.key {
            Some(key) => KeyRange::all().from(key).before(format!("{key}\0")),
            None => self.range.range(),
        };
        let mut list = client.list(range).keys_only().await?;
        let mut count = 0_u64;
        while let Some(pair) = list.next().await? {
            output::line(format_args!("{}", line_key_of(&pair)))?;
            count += 1;
        }
        note(format_args!("dry run: {count} key(s) would be deleted"));
        Ok(())
    }
}

/// Finds a key that `prefix` may have matched by accident, such as `users/10` for the prefix `users/1`. Returns `None`
/// if there is no such key or the request fails.
async fn longer_word(client: &Client, prefix: &str, revision: u64) -> Option<String> {
    let keys = client.list(KeyRange::prefix(prefix)).keys_only().limit(SCANNED_KEYS_MAX).at_revision(revision);
    let mut keys = keys.await.ok()?;
    while let Some(pair) = keys.next().await.ok()? {
        if pair.key[prefix.len()..].starts_with(char::is_alphanumeric) {
            return Some(pair.key);
        }
    }
    None
}

fn print_plain(deleted: &DeleteResult) -> io::Result<()> {
    if deleted.ok {
        let what = if deleted.existed { "deleted" } else { "there was no such key" };
        output::line(format_args!("{what}"))?;
    }
    if let Some(previous) = &deleted.previous {
        let mut out = io::stdout().lock();
        out.write_all(&for_stdout(&previous.value))?;
        out.write_all(b"\n")?;
        out.flush()?;
    }
    Ok(())
}
