//! Implements the `mokv delete` command.

use std::io::{self, Write};

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::args::range::DeleteRangeArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::answer::{DeleteAnswer, DeleteRangeAnswer, deleted_keys};
use mokv_cli::output::pair::{for_stdout, line_key, line_key_of};
use mokv_cli::output::{self, ResultOutput, TableFormat, note};
use mokv_client::{Client, DeleteResult, KeyRange, Txn, TxnOp, TxnResult};

const EXAMPLES: &str = "\
A prefix such as tenants/1 is refused if it would take both tenants/1/ and tenants/10/. End it with a slash, or use --raw-prefix.

Examples:
  mokv delete greeting
  mokv delete users/1 users/2
  mokv delete config --if-revision 12            exit with code 5 if the key has changed
  mokv delete --prefix sessions/ --dry-run       preview which keys would be deleted
  mokv delete --prefix sessions/                 delete the keys and print the count
  mokv delete --all";

/// Delete a key, or atomically delete several keys or a range
///
/// Deleting a key that does not exist prints a notice and succeeds. If a condition such as --if-revision is not met,
/// nothing is deleted and the exit code is 5.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DeleteArgs {
    /// Keys to delete. Unlike in etcdctl, a second key is not the end of a range
    #[arg(id = "key", value_name = "KEY", conflicts_with_all = ["prefix", "start", "end", "all", "raw_prefix"])]
    keys: Vec<String>,

    #[command(flatten)]
    range: DeleteRangeArgs,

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
        if self.keys.is_empty() {
            self.range.check()?;
            self.range.check_neighbours(&client, self.dry_run).await?;
        }
        if self.keys.len() > 1 && (self.if_present || self.if_revision.is_some() || self.previous) {
            return Err(Failure::usage(
                "--if-present, --if-revision and --previous take one key. For several, use `mokv txn`",
            ));
        }
        self.keys.sort();
        self.keys.dedup();
        match &self.keys[..] {
            _ if self.dry_run => self.show(&client).await,
            [] => self.delete_range(&client).await,
            [key] => self.delete_key(&client, key).await,
            _ => self.delete_keys(&client).await,
        }
    }

    async fn delete_keys(&self, client: &Client) -> Result<(), Failure> {
        let txn = self.keys.iter().fold(Txn::new(), |txn, key| txn.then(TxnOp::delete(key)));
        let answer = client.txn(txn).await.map_err(Failure::of_write)?;
        let mut deleted = 0;
        for (key, result) in self.keys.iter().zip(&answer.results) {
            match result {
                TxnResult::Delete(done) if done.existed => deleted += 1,
                _ => note(format_args!("there was no key {}", line_key(key))),
            }
        }
        let answer = DeleteRangeAnswer { deleted, revision: answer.revision };
        Ok(output::answer(self.output.format, deleted_keys(deleted), &answer)?)
    }

    async fn delete_key(&self, client: &Client, key: &str) -> Result<(), Failure> {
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

    async fn delete_range(&self, client: &Client) -> Result<(), Failure> {
        let deleted = client.delete_range(self.range.keys.range()).await.map_err(Failure::of_write)?;
        let plain = deleted_keys(deleted.deleted);
        output::answer(self.output.format, format_args!("{plain}"), &DeleteRangeAnswer::from(deleted))?;
        if deleted.deleted > 0 {
            self.explain(deleted.revision - 1);
        }
        Ok(())
    }

    /// Prints how to read and restore the deleted keys as of revision `before`.
    fn explain(&self, before: u64) {
        let range = self.range.keys.options();
        note(format_args!("to read the deleted keys until they are compacted: `mokv list{range} --revision {before}`"));
        // `mokv restore` takes only a prefix. With a wider range, it could bring back keys that were deleted later.
        if let Some(options) = self.range.restore_options() {
            note(format_args!("to bring them back: `mokv restore {options} --revision={before}`"));
        }
    }

    async fn show(&self, client: &Client) -> Result<(), Failure> {
        let only = |key: &String| KeyRange::key(key);
        let ranges =
            if self.keys.is_empty() { vec![self.range.keys.range()] } else { self.keys.iter().map(only).collect() };
        let mut count = 0_u64;
        for range in ranges {
            let mut list = client.list(range).keys_only().await?;
            while let Some(pair) = list.next().await? {
                output::line(line_key_of(&pair))?;
                count += 1;
            }
        }
        note(format_args!("dry run: {} would be deleted", output::counted(count, "key")));
        Ok(())
    }
}

fn print_plain(deleted: &DeleteResult) -> io::Result<()> {
    if deleted.ok {
        let what = if deleted.existed { "deleted" } else { "there was no such key" };
        output::line(what)?;
    }
    if let Some(previous) = &deleted.previous {
        let mut out = output::stdout();
        out.write_all(&for_stdout(&previous.value))?;
        out.write_all(b"\n")?;
        out.flush()?;
    }
    Ok(())
}
