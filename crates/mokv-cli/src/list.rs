//! Implements the `mokv list` command.

use std::borrow::Cow;
use std::io::{self, Write};
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use clap::Args;
use futures_util::future::LocalBoxFuture;
use mokv_client::messages::BrowseRequest;
use mokv_client::{Client, KeyRange, List, Pair};
use mokv_proto::pattern::KeyPattern;
use serde_json::json;

use crate::args::cluster::ClusterArgs;
use crate::args::range::PrefixArgs;
use crate::args::read::{ReadArgs, with_read_args};
use crate::exit::Failure;
use crate::output::pair::{Found, Key, for_stdout, line_key_of, line_key_of_bytes, readable};
use crate::output::{self, ResultOutput, TableFormat};

/// Number of names to ask for at a time with `--folders`.
const FOLDER_PAGE: u32 = 1000;

const EXAMPLES: &str = "\
Examples:
  mokv list                            list all keys and values
  mokv list users/ --keys-only
  mokv list --match 'config/*.yaml'
  mokv list config/ --folders          show one level, like ls
  mokv list --start a --end b --limit 100 -o json
  mokv list events/ --reverse --limit 1    show the last key with this prefix
  mokv list users/ --keys-only -0 | xargs -0 -n 1 mokv get

The plain format separates key and value with a tab. Keys with control characters or a leading quote are printed as JSON strings. \
The json format prints one object per line and can represent any value.";

/// List key-value pairs in key order, from a consistent snapshot
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ListArgs {
    #[command(flatten)]
    keys: PrefixArgs,

    /// Maximum number of pairs to list, or 0 for no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: u64,

    /// List in descending order
    #[arg(long)]
    reverse: bool,

    /// List only keys that match this pattern as a whole, including their prefix. * matches any text, even /.
    /// ? matches one character, [a-c] one of a set, and [^a] any other. Braces have no special meaning
    #[arg(long = "match", value_name = "GLOB")]
    pattern: Option<KeyPattern>,

    /// List only the names directly under the prefix, with each folder once. A folder ends at / or :
    #[arg(long, conflicts_with_all = ["start", "end", "reverse", "max_staleness"])]
    folders: bool,

    #[command(flatten)]
    shown: Shown,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ListArgs {
    /// Runs the command.
    pub fn run(self) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.execute())
    }

    async fn execute(self) -> Result<(), Failure> {
        let client = self.cluster.client()?;
        if self.shown.null && self.output.format == TableFormat::Table {
            return Err(Failure::usage("-0 can't be used with -o table: use -o plain or -o json"));
        }
        if self.folders {
            return self.list_folders(&client).await;
        }
        let mut range = self.keys.range();
        if let Some(pattern) = &self.pattern {
            range = narrowed(range, pattern);
        }
        // The cluster's limit would count the keys that do not match, too.
        let limit = if self.pattern.is_some() { 0 } else { self.limit };
        let mut list = with_read_args!(client.list(range), self.read).limit(limit);
        if self.reverse {
            list = list.reverse();
        }
        if self.shown.keys_only {
            list = list.keys_only();
        }
        let pairs = Matching { list: list.await?, pattern: self.pattern, left: or_unlimited(self.limit) };
        print(pairs, self.output.format, self.shown).await
    }

    async fn list_folders(&self, client: &Client) -> Result<(), Failure> {
        let mut request = BrowseRequest {
            prefix: self.keys.prefix().to_owned(),
            delimiter: "/".into(),
            other_delimiters: vec![":".into()],
            limit: FOLDER_PAGE,
            keys_only: true,
            revision: self.read.revision,
            consistency: self.read.consistency()?.into(),
            min_revision: self.read.min_revision,
            ..BrowseRequest::default()
        };
        // Each name comes with the number of keys if it is a folder, and with whether it has even more.
        let mut names: Vec<(Bytes, Option<(u64, bool)>)> = Vec::new();
        let limit = usize::try_from(or_unlimited(self.limit)).unwrap_or(usize::MAX);
        while names.len() < limit {
            let page = client.browse(&request).await?;
            let keys = page
                .pairs
                .into_iter()
                .map(|pair| (if pair.key.is_empty() { pair.key_bytes } else { pair.key.into() }, None));
            let found =
                page.folders.into_iter().map(|folder| (folder.prefix, Some((folder.keys, folder.more)))).chain(keys);
            names.extend(found.filter(|(name, _)| matches(self.pattern.as_ref(), name)));
            (request.after, request.revision) = (page.next, page.revision);
            if request.after.is_empty() {
                break;
            }
        }
        names.sort();
        names.truncate(limit);
        Ok(print_folders(&names, self.output.format, self.shown.null)?)
    }
}

fn or_unlimited(limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { limit }
}

fn matches(pattern: Option<&KeyPattern>, key: &[u8]) -> bool {
    pattern.is_none_or(|pattern| pattern.matches(key))
}

/// Narrows a range of all keys to the text before the pattern's first wildcard, so that fewer keys are transferred.
fn narrowed(range: KeyRange, pattern: &KeyPattern) -> KeyRange {
    if range == KeyRange::all() { KeyRange::prefix(pattern.prefix()) } else { range }
}

/// The first pairs of a list whose keys match a pattern.
pub struct Matching {
    list: List,
    pattern: Option<KeyPattern>,
    /// Number of pairs that may still be returned.
    left: u64,
}

impl Matching {
    /// Returns the next pair, and its absolute expiry time if it has one.
    async fn next(&mut self) -> Result<Option<(Pair, Option<SystemTime>)>, Failure> {
        while self.left > 0
            && let Some((pair, end)) = self.list.next_with_end().await?
        {
            if matches(self.pattern.as_ref(), if pair.key.is_empty() { &pair.key_bytes } else { pair.key.as_bytes() }) {
                self.left -= 1;
                return Ok(Some((pair, end)));
            }
        }
        Ok(None)
    }
}

impl From<List> for Matching {
    fn from(list: List) -> Self {
        Self { list, pattern: None, left: u64::MAX }
    }
}

fn print_folders(names: &[(Bytes, Option<(u64, bool)>)], format: TableFormat, null: bool) -> io::Result<()> {
    if format == TableFormat::Table {
        let count = |(keys, more): (u64, bool)| format!("{keys}{}", if more { "+" } else { "" });
        let row = |(name, keys): &(Bytes, Option<_>)| {
            [line_key_of_bytes(name).into_owned(), keys.map(count).unwrap_or_default()]
        };
        return output::rows(["NAME", "KEYS"], &names.iter().map(row).collect::<Vec<_>>(), format);
    }
    let mut out = output::stdout();
    for (name, keys) in names {
        if format == TableFormat::Json {
            let mut fields = keys.map_or_else(|| json!({}), |(keys, more)| json!({ "keys": keys, "more": more }));
            let field = if keys.is_some() { "prefix" } else { "key" };
            match str::from_utf8(name) {
                Ok(name) => fields[field] = name.into(),
                Err(_) => fields[format!("{field}_base64")] = BASE64_STANDARD.encode(name).into(),
            }
            write!(out, "{fields}")?;
        } else if null {
            out.write_all(name)?;
        } else {
            out.write_all(line_key_of_bytes(name).as_bytes())?;
        }
        out.write_all(if null { b"\0" } else { b"\n" })?;
    }
    out.flush()
}

/// Output options for listing key-value pairs.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Shown {
    /// Print only the keys
    #[arg(long)]
    keys_only: bool,

    /// Terminate entries with NUL instead of a newline and do not escape keys. Use with `xargs -0` or `read -d ''`
    #[arg(short = '0', long)]
    null: bool,
}

/// Prints the pairs of `list`.
pub async fn print(list: impl Into<Matching>, format: TableFormat, shown: Shown) -> Result<(), Failure> {
    let list = list.into();
    match format {
        TableFormat::Plain => print_lines(list, shown).await,
        TableFormat::Json => print_json(list, shown).await,
        TableFormat::Table => print_table(list, shown.keys_only).await,
    }
}

async fn print_lines(mut list: Matching, shown: Shown) -> Result<(), Failure> {
    let mut out = output::stdout();
    while let Some((pair, _)) = list.next().await? {
        let line_key = line_key_of(&pair);
        let key = match shown.null {
            false => line_key.as_bytes(),
            true if pair.key_bytes.is_empty() => pair.key.as_bytes(),
            true => &pair.key_bytes,
        };
        if shown.null && (key.contains(&0) || (!shown.keys_only && pair.value.contains(&0))) {
            out.flush()?;
            return Err(Failure::error(format!(
                "can't print {line_key} with -0 because its key or value contains a NUL byte: use -o json"
            )));
        }
        out.write_all(key)?;
        if !shown.keys_only {
            out.write_all(b"\t")?;
            out.write_all(&if shown.null { Cow::Borrowed(&pair.value[..]) } else { for_stdout(&pair.value) })?;
        }
        out.write_all(if shown.null { b"\0" } else { b"\n" })?;
    }
    Ok(out.flush()?)
}

async fn print_json(mut list: Matching, shown: Shown) -> Result<(), Failure> {
    let mut out = output::stdout();
    while let Some((pair, end)) = list.next().await? {
        let line = if shown.keys_only {
            serde_json::to_string(&Key::of(&pair)).map_err(io::Error::from)?
        } else {
            serde_json::to_string(&Found::from(pair).with_end(end)).map_err(io::Error::from)?
        };
        write!(out, "{line}{}", if shown.null { '\0' } else { '\n' })?;
    }
    Ok(out.flush()?)
}

async fn print_table(mut list: Matching, keys_only: bool) -> Result<(), Failure> {
    let mut rows = Vec::new();
    while let Some((pair, _)) = list.next().await? {
        rows.push([
            line_key_of(&pair).into_owned(),
            readable(&pair.value),
            pair.mod_revision.to_string(),
            pair.version.to_string(),
        ]);
    }
    if keys_only {
        let rows: Vec<_> = rows.into_iter().map(|[key, _, revision, version]| [key, revision, version]).collect();
        return Ok(output::rows(["KEY", "REVISION", "VERSION"], &rows, TableFormat::Table)?);
    }
    Ok(output::rows(["KEY", "VALUE", "REVISION", "VERSION"], &rows, TableFormat::Table)?)
}
