//! Parser for transaction scripts. See `mokv txn --help` for the syntax.

use std::ffi::OsString;
use std::num::ParseIntError;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use mokv_cli::args::durations::parse_ttl;
use mokv_cli::args::range::{DeleteRangeArgs, PrefixArgs};
use mokv_cli::input::value::ValueArgs;
use mokv_cli::input::words::Words;
use mokv_client::{Compare, CompareBuilder, Txn, TxnOp};

use crate::commands::lease::{lease_number, parse_lease};

/// Builds a transaction by parsing its comparisons and the operations of both branches.
pub(super) fn build<S: AsRef<str>>(compare: &[S], then: &[S], otherwise: &[S]) -> Result<Txn, String> {
    let mut txn = Txn::new();
    for line in compare {
        txn = txn.when(parse_compare(line.as_ref()).map_err(|error| format!("{}: {error}", line.as_ref()))?);
    }
    let op = |line: &S| parse_op(line.as_ref()).map_err(|error| format!("{}: {error}", line.as_ref()));
    for line in then {
        txn = txn.then(op(line)?);
    }
    for line in otherwise {
        txn = txn.otherwise(op(line)?);
    }
    Ok(txn)
}

/// Parses a transaction script. A script has up to three sections separated by blank lines: comparisons, success
/// operations and failure operations.
pub(super) fn parse(script: &str) -> Result<Txn, String> {
    let mut parts = [const { Vec::new() }; 3];
    let mut part = 0;
    for line in script.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        if !line.is_empty() {
            let lines =
                parts.get_mut(part).ok_or("the script has more than three sections: check for extra blank lines")?;
            lines.push(line);
        } else {
            part += 1;
        }
    }
    let [compare, then, otherwise] = parts;
    if then.is_empty() && otherwise.is_empty() {
        return Err(
            "the script has no operations: add a blank line after the comparisons, followed by the operations".into()
        );
    }
    if compare.is_empty() && !otherwise.is_empty() {
        return Err(format!(
            "{}: this would never run, because it is in the third section and the script has no comparisons. Remove the \
             blank line above it",
            otherwise[0]
        ));
    }
    build(&compare, &then, &otherwise)
}

fn parse_compare(line: &str) -> Result<Compare, String> {
    let mut words = Words::of_txn(line);
    let target = text(words.next(&['('])?.ok_or("a comparison must start with a target, such as value or version")?)?;
    if !words.take('(') {
        return Err("expected (\"KEY\") after the comparison target".into());
    }
    let key = text(words.next(&[',', ')'])?.ok_or("the comparison is missing a key")?)?;
    let end = if words.take(',') {
        Some(text(words.next(&[')'])?.ok_or("expected the end of the key range after the comma")?)?)
    } else {
        None
    };
    if !words.take(')') {
        return Err("expected `)` after the key".into());
    }
    let compare = match (target.as_str(), end) {
        ("present", None) => Compare::present(key),
        ("absent", None) => Compare::absent(key),
        ("value" | "val", end) => with_value(range(Compare::value(key), end), &mut words)?,
        ("version" | "ver", end) => with_number(range(Compare::version(key), end), &mut words, str::parse)?,
        ("create" | "c", end) => with_number(range(Compare::create_revision(key), end), &mut words, str::parse)?,
        ("mod" | "m", end) => with_number(range(Compare::mod_revision(key), end), &mut words, str::parse)?,
        ("lease", end) => with_number(range(Compare::lease(key), end), &mut words, lease_number)?,
        _ => {
            return Err(format!(
                "{target:?} can't be compared: expected value, version, create, mod, lease, present or absent"
            ));
        }
    };
    if words.is_at_end() { Ok(compare) } else { Err("unexpected text after the comparison".into()) }
}

fn range<T>(comparing: CompareBuilder<T>, end: Option<String>) -> CompareBuilder<T> {
    match end {
        Some(end) => comparing.until(end),
        None => comparing,
    }
}

enum Operator {
    Equal,
    NotEqual,
    Greater,
    Less,
}

fn operator(words: &mut Words<'_>) -> Result<Operator, String> {
    match words.take_all("=!<>").as_str() {
        "=" | "==" => Ok(Operator::Equal),
        "!=" => Ok(Operator::NotEqual),
        ">" => Ok(Operator::Greater),
        "<" => Ok(Operator::Less),
        _ => Err("expected an operator after the key: one of = != < >".into()),
    }
}

fn with_value(comparing: CompareBuilder<bytes::Bytes>, words: &mut Words<'_>) -> Result<Compare, String> {
    let operator = operator(words)?;
    let with = words.next(&[])?.ok_or("missing value after the comparison operator")?;
    Ok(match operator {
        Operator::Equal => comparing.equals(with),
        Operator::NotEqual => comparing.differs_from(with),
        Operator::Greater => comparing.greater_than(with),
        Operator::Less => comparing.less_than(with),
    })
}

fn with_number(
    comparing: CompareBuilder<u64>,
    words: &mut Words<'_>,
    parse: fn(&str) -> Result<u64, ParseIntError>,
) -> Result<Compare, String> {
    let operator = operator(words)?;
    let with = text(words.next(&[])?.ok_or("missing value after the comparison operator")?)?;
    let with = parse(&with).map_err(|_| format!("{with:?} is not a non-negative integer"))?;
    Ok(match operator {
        Operator::Equal => comparing.equals(with),
        Operator::NotEqual => comparing.differs_from(with),
        Operator::Greater => comparing.greater_than(with),
        Operator::Less => comparing.less_than(with),
    })
}

fn text(word: Vec<u8>) -> Result<String, String> {
    String::from_utf8(word).map_err(|_| "keys must be valid UTF-8".into())
}

/// A single operation in a transaction script, parsed like a command line.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
struct Line {
    #[command(subcommand)]
    op: Op,
}

#[derive(Debug, Subcommand)]
enum Op {
    Set(SetOp),
    Put(SetOp),
    Get {
        key: String,
    },
    #[command(alias = "del")]
    Delete(DeleteOp),
    List(ListOp),
}

#[derive(Debug, Args)]
struct SetOp {
    key: String,

    #[command(flatten)]
    value: ValueArgs,

    #[arg(long, value_parser = parse_ttl, group = "life")]
    ttl: Option<Duration>,

    #[arg(long, value_parser = parse_lease, group = "life")]
    lease: Option<u64>,

    #[arg(long, group = "life")]
    keep_ttl: bool,

    #[arg(long)]
    previous: bool,
}

#[derive(Debug, Args)]
struct DeleteOp {
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"], required_unless_present_any = ["prefix", "start", "end", "all"])]
    key: Option<String>,

    #[command(flatten)]
    range: DeleteRangeArgs,

    #[arg(long, conflicts_with_all = ["prefix", "start", "end", "all"])]
    previous: bool,
}

#[derive(Debug, Args)]
struct ListOp {
    #[command(flatten)]
    keys: PrefixArgs,

    #[arg(long, default_value_t = 0)]
    limit: u64,

    #[arg(long)]
    keys_only: bool,

    #[arg(long)]
    reverse: bool,
}

/// Returns the ranges that the operations among `lines` delete.
pub(super) fn deleted_ranges<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<DeleteRangeArgs> {
    let range = |line| match parse_line(line).ok()?.op {
        Op::Delete(delete) => Some(delete.range),
        _ => None,
    };
    lines.filter_map(range).collect()
}

fn parse_line(line: &str) -> Result<Line, String> {
    let mut words = Words::of_txn(line);
    let mut args = Vec::new();
    while let Some(word) = words.next(&[])? {
        args.push(OsString::from_vec(word));
    }
    if args.is_empty() {
        return Err("expected an operation, such as `set KEY VALUE`".into());
    }
    Line::try_parse_from(args).map_err(|error| first_line(&error.to_string()))
}

fn parse_op(line: &str) -> Result<TxnOp, String> {
    let line = parse_line(line)?;
    match line.op {
        Op::Put(put) if put.value.is_file() => {
            Err("for etcdctl, a value that begins with @ is text: use --value to store it, or `set` to read a file"
                .into())
        }
        Op::Set(set) | Op::Put(set) => set.op(),
        Op::Get { key } => Ok(TxnOp::get(key)),
        Op::Delete(delete) => delete.op(),
        Op::List(list) => Ok(list.op()),
    }
}

/// Returns the first line of a clap error. The usage text is omitted, because it does not apply to transaction scripts.
fn first_line(error: &str) -> String {
    let line = error.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    line.trim_start_matches("error: ").to_owned()
}

impl SetOp {
    fn op(self) -> Result<TxnOp, String> {
        if self.value.is_stdin() {
            return Err("values in a transaction can't be read from standard input. To store a literal \"-\", use: set KEY --value -".into());
        }
        let value = self.value.read().map_err(|failure| failure.to_string())?;
        let mut set = TxnOp::set(self.key, value);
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
        Ok(set.into())
    }
}

impl DeleteOp {
    fn op(self) -> Result<TxnOp, String> {
        let Some(key) = self.key else {
            self.range.check().map_err(|failure| failure.to_string())?;
            return Ok(TxnOp::delete_range(self.range.keys.range()));
        };
        let delete = TxnOp::delete(key);
        Ok(if self.previous { delete.previous() } else { delete }.into())
    }
}

impl ListOp {
    fn op(self) -> TxnOp {
        let mut list = TxnOp::list(self.keys.range()).limit(self.limit);
        if self.keys_only {
            list = list.keys_only();
        }
        if self.reverse {
            list = list.reverse();
        }
        list.into()
    }
}

#[cfg(test)]
mod tests {
    use mokv_client::KeyRange;

    use super::*;

    #[test]
    fn parses_full_script() {
        let script = "\
# Takes the task, if nobody has.
mod(\"todo/7\") != 0
value('todo/7') == \"write \\\"it\\\"\"
lease(a, b) > 3
ver(\"x\",\"\")<9
absent(done/7)

put doing/7 'me and you' --ttl 10s
del todo/7 --previous
delete --prefix old/

get doing/7
list doing/ --limit 3 --reverse --keys-only
";
        let expected = Txn::new()
            .when(Compare::mod_revision("todo/7").differs_from(0))
            .when(Compare::value("todo/7").equals("write \"it\""))
            .when(Compare::lease("a").until("b").greater_than(3))
            .when(Compare::version("x").until("").less_than(9))
            .when(Compare::absent("done/7"))
            .then(TxnOp::set("doing/7", "me and you").ttl(Duration::from_secs(10)))
            .then(TxnOp::delete("todo/7").previous())
            .then(TxnOp::delete_range(KeyRange::prefix("old/")))
            .otherwise(TxnOp::get("doing/7"))
            .otherwise(TxnOp::list(KeyRange::prefix("doing/")).limit(3).reverse().keys_only());
        assert_eq!(parse(script), Ok(expected));
    }

    #[test]
    fn parts_may_be_empty() {
        assert_eq!(parse("\nset a 1"), Ok(Txn::new().then(TxnOp::set("a", "1"))));
        let literal = Txn::new().then(TxnOp::set("a", "-")).then(TxnOp::set("b", "@x"));
        assert_eq!(parse("\nset a --value -\nset b --value @x"), Ok(literal));
        let otherwise = Txn::new().when(Compare::present("a")).otherwise(TxnOp::set("a", "--x"));
        assert_eq!(parse("present(a)\n\n\nset a --x\n\n"), Ok(otherwise));
    }

    #[test]
    fn values_and_leases_are_read_as_written() {
        let expected = Txn::new()
            .when(Compare::value("a").equals("=b"))
            .when(Compare::lease("a").equals(0x694d_77aa_9e38_260f))
            .when(Compare::lease("b").equals(1_000_000_000_000_000))
            .then(TxnOp::set("@k", "@x").lease(16))
            .then(TxnOp::set("b", "1").lease(10));
        let script = "value(a) = =b\nlease(a) = 694d77aa9e38260f\nlease(b) = 1000000000000000\n\n\
                      put '@k' --value '@x' --lease=0000000000000010\nset b 1 --lease 10";
        assert_eq!(parse(script), Ok(expected));
    }

    #[test]
    fn reports_syntax_errors() {
        let table = [
            ("", "no operations"),
            ("absent(a)", "no operations"),
            ("size(a) = 1\n\nget a", "size(a) = 1: \"size\" can't be compared"),
            ("mod(a) = x\n\nget a", "not a non-negative integer"),
            ("mod(a) ~ 1\n\nget a", "one of = != < >"),
            ("value(a) >=1\n\nget a", "one of = != < >"),
            ("mod(a) !> 1\n\nget a", "one of = != < >"),
            ("\nset a 1\n\nset b 2", "set b 2: this would never run"),
            ("\nput a @/dev/null", "use --value"),
            ("\nput a --ignore-value", "looks like the option"),
            ("\nput a 1 --lease 0", "expected a lease ID"),
            ("mod(a = 1\n\nget a", "expected `)`"),
            ("mod a = 1\n\nget a", "expected (\"KEY\")"),
            ("mod(a) = 1 2\n\nget a", "unexpected text after"),
            ("mod(a) =\n\nget a", "missing"),
            ("absent(a, b)\n\nget a", "can't be compared"),
            ("mod(\"\\xff\") = 1\n\nget a", "UTF-8"),
            ("\nfetch a", "unrecognized subcommand 'fetch'"),
            ("\nget", "required"),
            ("\nset a 1 --ttl soon", "invalid duration"),
            ("\nset a -", "standard input"),
            ("\nset a @/no/such/file", "/no/such/file"),
            ("\ndelete", "required"),
            ("\ndelete --start a --end \"\"", "add --all"),
            ("\nset a \"1", "missing closing double quote"),
            ("\nget a\n\nget b\n\nget c", "more than three"),
        ];
        for (script, expected) in table {
            let error = parse(script).expect_err(script);
            assert!(error.contains(expected), "{script:?}: {error}");
        }
    }
}
