//! Input formats for `mokv import`, and automatic format detection.

use std::fmt;
use std::io::{self, BufRead, Cursor, Read};

use clap::ValueEnum;
use serde_json::Value;

use super::record::{BadLine, Lines, Record, Sink, read_line};
use super::table::{self, DELIMITERS, delimiter, is_above_header, names_delimiter};
use super::{env, json};
use crate::transfer::exported::{Edge, Exported, LineError};

const CUT_OFF: &str = "the export is cut off: the line with \"line\":\"last\" is missing. Export it again. If you removed \
                       lines on purpose, remove \"line\":\"first\" too";

/// Format of an import file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One JSON object per line, as printed by `mokv export` and `mokv list -o json`
    Jsonl,
    /// A JSON document: an array of pairs, an object that maps keys to values, or output from etcd or Consul
    Json,
    /// CSV with a header row that includes the columns "key" and "value"
    Csv,
    /// KEY=VALUE lines, as in a .env file
    Env,
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Jsonl => "JSON Lines",
            Self::Json => "JSON",
            Self::Csv => "CSV",
            Self::Env => "KEY=VALUE lines",
        })
    }
}

impl Format {
    /// Detects the format from the first lines of `text`. Returns the format (`None` for empty input) and the bytes
    /// consumed.
    pub(super) fn recognise(text: &mut impl BufRead) -> io::Result<(Option<Self>, Vec<u8>)> {
        let mut read = Vec::new();
        let (mut only_comments, mut titles) = (None, 0);
        loop {
            let begin = read.len();
            if read_line(text, &mut read)? == 0 {
                return Ok((if titles > 0 { Some(Self::Jsonl) } else { only_comments }, read));
            }
            let line = read[begin..].trim_ascii();
            let format = match line.first() {
                None => continue,
                _ if names_delimiter(&read[begin..]) => Self::Csv,
                // A value in another format may contain what looks like a header.
                Some(first) if !b"{[".contains(first) && !env::is_assignment(line) && delimiter(line).is_some() => {
                    Self::Csv
                }
                Some(b'#') => {
                    only_comments = Some(Self::Env);
                    continue;
                }
                Some(b'/') if line.starts_with(b"//") => continue,
                // Stop looking for a CSV header and fall back to JSON Lines. The lines so far could have been a
                // spreadsheet's title, but no header followed them.
                _ if titles > 0 && (titles > table::LINES_ABOVE_MAX || !is_above_header(line)) => Self::Jsonl,
                Some(b'[' | b'/') if titles == 0 => Self::Json,
                Some(b'{') if titles == 0 => {
                    let line = line.to_vec();
                    Self::of_object(&line, text, &mut read)?
                }
                _ if titles == 0 && env::is_assignment(line) => Self::Env,
                _ if is_above_header(line) => {
                    titles += 1;
                    continue;
                }
                _ => Self::Jsonl,
            };
            return Ok((Some(format), read));
        }
    }

    /// Distinguishes JSON from JSON Lines when the first line starts with `{`. Reads another line if the first is
    /// ambiguous.
    fn of_object(line: &[u8], text: &mut impl BufRead, read: &mut Vec<u8>) -> io::Result<Self> {
        let is_cut_off = match serde_json::from_slice::<Value>(line) {
            Ok(Value::Object(fields)) if fields.contains_key("kvs") || fields.contains_key("header") => {
                return Ok(Self::Json);
            }
            Ok(Value::Object(fields)) if !json::is_pair_or_answer(fields.keys()) => false,
            // An etcd response can be a single line that is too long to read in full. Recognize it by its `kvs` field,
            // even though the JSON is incomplete.
            Err(error) if error.is_eof() && line.windows(5).any(|part| part == b"\"kvs\"") => return Ok(Self::Json),
            Err(error) if error.is_eof() => true,
            _ => return Ok(Self::Jsonl),
        };
        let begin = read.len();
        while read[begin..].trim_ascii().is_empty() && read_line(text, read)? > 0 {}
        let next = read[begin..].trim_ascii();
        // Use the second line to distinguish JSON from JSON Lines.
        // - After an incomplete object, assume JSON Lines only if the second line is a valid record on its own.
        // - After a complete object, assume JSON Lines if there is a second line at all.
        let is_jsonl = if is_cut_off { Exported::parse(next).is_ok() } else { !next.is_empty() };
        Ok(if is_jsonl { Self::Jsonl } else { Self::Json })
    }

    /// Parses `text` in this format and passes each record or parse error to `sink`. Returns the names of the CSV
    /// columns that are not imported.
    pub(super) fn read(self, text: impl BufRead, sink: &mut impl Sink) -> Vec<String> {
        // Several exports may follow each other, and their lines may have been sorted, so only count the marks.
        let (mut unfinished, mut next_line) = (0_i64, None);
        let mut counting = |record: Result<Record, BadLine>| {
            let edge = record.as_ref().ok().and_then(|record| record.pair.edge);
            unfinished += edge.map_or(0, |edge| if edge == Edge::First { 1 } else { -1 });
            // An invalid last line may be the one with the mark, and is reported anyway.
            let line = record.as_ref().ok().map(|record| record.line + 1);
            let wants_more = sink(record);
            next_line = line.filter(|_| wants_more);
            wants_more
        };
        match self {
            Self::Jsonl => read_jsonl(text, &mut counting),
            Self::Json => json::read(text, &mut counting),
            Self::Csv => return table::read(text, sink),
            Self::Env => env::read(text, sink),
        }
        if let Some(line) = next_line.filter(|_| unfinished > 0) {
            sink(Err(BadLine { line, reason: CUT_OFF.into() }));
        }
        Vec::new()
    }
}

fn read_jsonl(text: impl BufRead, sink: &mut impl Sink) {
    let mut lines = Lines::of(text);
    while let Some(line) = lines.next_or_report(sink) {
        let line = line.trim_ascii();
        if line.is_empty() || line.starts_with(b"#") || line.starts_with(b"//") {
            continue;
        }
        let pair = Exported::parse(line).map_err(|error| reason(&error, line));
        let pair = pair.map(|pair| Record { line: lines.number, pair, offset: lines.offset });
        if !sink(pair.map_err(|reason| BadLine { line: lines.number, reason })) {
            return;
        }
    }
}

/// Builds the error message for an invalid line, with hints for common mistakes.
fn reason(error: &LineError, line: &[u8]) -> String {
    if let LineError::Json(error) = error
        && error.is_syntax()
        && let Some(cause) = line.get(error.column().saturating_sub(1)..).and_then(json::of_other_syntax)
    {
        return cause;
    }
    if !line.starts_with(b"{") && line.iter().any(|byte| DELIMITERS.contains(byte)) {
        return format!("{error}. If this is a CSV file, it needs a header row with the columns `key` and `value`");
    }
    error.to_string()
}

/// Returns a reader over the whole input by putting the already consumed bytes in front of `rest`.
pub(super) fn from_beginning(read: Vec<u8>, rest: impl BufRead) -> impl BufRead {
    Cursor::new(read).chain(rest)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Detects the format of `text` and parses it. Each result is formatted as `LINE key=value` or `LINE bad: reason`.
    fn read(text: &str) -> (Option<Format>, Vec<String>) {
        let mut rest = text.as_bytes();
        let (format, read) = Format::recognise(&mut rest).expect("memory");
        let mut found = Vec::new();
        let mut sink = |record: Result<Record, BadLine>| {
            found.push(match record {
                Ok(Record { line, pair, .. }) => {
                    let ttl = pair.ttl.map(|ttl| format!(" {ttl:?}")).unwrap_or_default();
                    format!(
                        "{line} {}={}{ttl}",
                        String::from_utf8_lossy(&pair.key),
                        String::from_utf8_lossy(&pair.value)
                    )
                }
                Err(BadLine { line, reason }) => format!("{line} bad: {reason}"),
            });
            true
        };
        if let Some(format) = format {
            format.read(from_beginning(read, rest), &mut sink);
        }
        (format, found)
    }

    #[test]
    fn each_format_is_recognised_and_read() {
        use Format::{Csv, Env, Json, Jsonl};
        let found = r#"{"key":"a","value":"1","revision":7,"create_revision":1,"mod_revision":7,"version":2,"served":"linearizable"}"#;
        let etcd = r#"{"header":{"revision":4},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="},{"key":"Yg==","value":"Mg=="}],"count":2}"#;
        let consul = "[\n\t{\n\t\t\"key\": \"a\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"MQ==\"\n\t},\n\t{\"key\":\"b\",\"flags\":0,\"value\":\"Mg==\"}\n]\n";
        let table: &[(&str, Format, &[&str])] = &[
            (
                "{\"key\":\"a\",\"value\":\"1\"}\r\n\n{\"key\":\"b\",\"value_base64\":\"Mg==\"}",
                Jsonl,
                &["1 a=1", "3 b=2"],
            ),
            (found, Jsonl, &["1 a=1"]),
            ("\n[{\"key\":\"a\",\"value\":\"1\"},{\"key\":\"b\",\"value\":\"2\"}]", Json, &["2 a=1", "2 b=2"]),
            (
                "{\n  \"key\": \"a\",\n  \"value\": \"1\"\n}\n{\n  \"key\": \"b\",\n  \"value\": \"2\"\n}\n",
                Json,
                &["4 a=1", "8 b=2"],
            ),
            (etcd, Json, &["1 a=1", "1 b=2"]),
            (consul, Json, &["6 a=1", "7 b=2"]),
            ("Key;Value;TTL\r\na;\"1;\r\n2\";\r\nb;2;1h\r\n", Csv, &["2 a=1;\r\n2", "4 b=2 3600s"]),
            ("key,value\r\r\na,1\r\r\nb,\"2\"\r\r\n", Csv, &["2 a=1", "3 b=2"]),
            ("value,other,key\n1,x,a\n", Csv, &["2 a=1"]),
            ("# settings\nexport A=1\nB = 'x y'\nC=\"l\\n\"\nD=\n", Env, &["2 A=1", "3 B=x y", "4 C=l\n", "5 D="]),
        ];
        for (text, format, pairs) in table {
            let (recognised, found) = read(text);
            assert_eq!(
                (recognised, found),
                (Some(*format), pairs.iter().map(|pair| (*pair).to_owned()).collect()),
                "{text}"
            );
        }
        assert_eq!(read("\n \n"), (None, vec![]));
    }

    #[test]
    fn rejects_text_in_unknown_formats() {
        // These inputs must be rejected: plain `mokv list` output, CSV without a header, text after a quoted value, and
        // an unterminated quote.
        for text in ["users/1\tYWJj==\n", "a,b=c\n", "A=1\nB=\"x\" y\n", "A='x\n"] {
            let (_, found) = read(text);
            assert!(found.last().is_some_and(|line| line.contains(" bad: ")), "{text:?}: {found:?}");
        }
        assert_eq!(read("A=1\nB=\"x\" # note\nC='y'#z\n").1, ["1 A=1", "2 B=x", "3 C=y"]);
    }

    #[test]
    fn parses_consul_output_and_flat_objects() {
        let recurse = r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"MQ==","CreateIndex":1,"ModifyIndex":1},{"Key":"b","Value":null}]"#;
        assert_eq!(read(recurse).1, ["1 a=1", "1 b="]);
        assert!(read(r#"[{"Key":"a","Value":"test"}]"#).1[0].starts_with("1 bad: \"Value\" may be text"));
        for text in [r#"{"greeting": "hello", "port": 8080}"#, "{\n\"greeting\": \"hello\",\n\"port\": 8080}\n\n"] {
            let (format, found) = read(text);
            assert_eq!(format, Some(Format::Json));
            assert!(found[0].ends_with(" greeting=hello") && found[1].ends_with(" port=8080"), "{found:?}");
        }
        // A sequence of arbitrary objects must be rejected. If their fields were imported as keys, each object would
        // overwrite the previous one.
        let found = read("{\"name\":\"ann\"}\n{\"name\":\"bob\"}\n").1;
        assert!(found.len() == 2 && found.iter().all(|line| line.contains(" bad: ")), "{found:?}");
        let found = read("{\n\"name\":\"ann\"\n}\n{\n\"name\":\"bob\"\n}\n").1;
        assert!(found.len() == 2 && found.iter().all(|line| line.contains(" bad: ")), "{found:?}");
    }

    #[test]
    fn only_a_whole_etcd_dump_passes() {
        let header = r#""header":{"cluster_id":1,"revision":3}"#;
        let (full, empty) = (r#"{"key":"YQ==","mod_revision":2,"value":"MQ=="}"#, r#"{"key":"Yg==","mod_revision":3}"#);
        for (text, cause) in [
            (format!(r#"{{{header},"kvs":[{empty}],"count":1}}"#), "--keys-only"),
            (format!(r#"{{{header},"kvs":[{full}],"more":true}}"#), "--limit"),
            (format!(r#"{{{header},"kvs":[{full}],"count":"2"}}"#), "--limit"),
            (format!(r#"{{{header},"count":2}}"#), "--count-only"),
            (format!(r#"{{{header},"deleted":1}}"#), "not the output of `etcdctl get"),
            (format!("[{full}]"), "whole output"),
            (full.into(), "whole output"),
            (r#"{"Header":{"revision":3},"Events":[]}"#.into(), "etcdctl watch"),
            (r#"{"action":"get","node":{"dir":true}}"#.into(), "version 2"),
            (r#"{"error":"x","code":3,"message":"x"}"#.into(), "error message"),
            (r#"{"items":[],"revision":3}"#.into(), "mokv export"),
        ] {
            let found = read(&text).1;
            assert!(found[0].starts_with("1 bad: ") && found[0].contains(cause), "{text}: {found:?}");
        }
        let whole = format!(r#"{{{header},"kvs":[{full},{empty}],"count":"2"}}"#);
        assert_eq!(read(&format!("{{{header}}}\n{whole}")).1, ["2 a=1", "2 b="]);
        assert!(read(&format!("{{{header}}}")).1.is_empty());
        assert_eq!(read(r#"{"header":{"size":1}}"#).1, [r#"1 header={"size":1}"#]);
        assert!(read(r#"[{"Key":"a","value":"1"}]"#).1[0].contains("missing field `Value`"));
    }

    #[test]
    fn a_truncated_export_is_refused() {
        let [first, middle, last] =
            [r#","line":"first""#, "", r#","line":"last""#].map(|mark| format!(r#"{{"key":"a","value":"1"{mark}}}"#));
        let bad = |lines: &[&String]| {
            let found = read(&lines.iter().map(|line| format!("{line}\n")).collect::<String>()).1;
            found.into_iter().find(|line| line.contains(" bad: "))
        };
        for whole in [&[&first, &middle, &last][..], &[&last, &first], &[&middle]] {
            assert_eq!(bad(whole), None);
        }
        assert_eq!(bad(&[&first, &middle]), Some(format!("3 bad: {CUT_OFF}")));
        assert_eq!(bad(&[&first, &first, &last]), Some(format!("4 bad: {CUT_OFF}")));
    }

    #[test]
    fn a_value_is_not_taken_for_a_csv_header() {
        for text in [r#"{"key":"a","value":"x,key,value"}"#, "a=x,key,value"] {
            assert_eq!(read(text).1, ["1 a=x,key,value"]);
        }
    }

    #[test]
    fn json_values_are_stored_as_written() {
        let found = read("{\"db\": {\"host\": \"a\"},\n\"none\": null,\n\"version\": 1.10, \"list\": [1e3]\n}").1;
        let none = r#"2 bad: "none": the value is null: use "" for an empty value"#;
        assert_eq!(found, [r#"1 db={"host": "a"}"#, none, "3 version=1.10", "3 list=[1e3]"]);
        for text in [r#"{"key":"a","value":0.10}"#, r#"[{"key":"a","value":0.10}]"#] {
            assert_eq!(read(text).1, ["1 a=0.10"]);
        }
    }

    #[test]
    fn ambiguous_csv_is_refused() {
        for (text, cause) in [
            ("key,value\na,hello,world\n", "2 bad: column 3 has no name"),
            ("key,value,,\na,hello,,world\n", "2 bad: column 4 has no name"),
            ("key,value\na,\"open\nb,2\n", "2 bad: a quoted cell is never closed"),
            ("key,value\na,\"say \"hi\"\"\n", "2 bad: unexpected text after a closing quote"),
            ("key,value,Value\na,1,2\n", "1 bad: the header has the column `value` twice"),
            ("key,value,TTL (s)\na,1,2\n", "1 bad: the column `ttl (s)` is not understood"),
            ("key,value,session_ttl\na,1,2\n", "1 bad: the column `session_ttl` is not understood"),
            ("key,value,ttl\nTotal,,90\n", "2 bad: the row looks like a spreadsheet's total"),
            ("key,value\nKey,Value\n", "2 bad: the row repeats the header"),
            ("key;value;ttl\na;1;1.500\n", "2 bad: the TTL 1.500 is ambiguous"),
            ("key;value;ttl_ms\na;1;1.500\n", "2 bad: ttl_ms must be a whole number"),
            ("key,value,ttl,ttl_ms\na,1,2,3\n", "2 bad: the row has both ttl and ttl_ms"),
            ("key,value,value_base64\na,1,Mg==\n", "2 bad: the row has both value and value_base64"),
        ] {
            let found = read(text).1;
            assert!(found.len() == 1 && found[0].starts_with(cause), "{text}: {found:?}");
        }
        assert_eq!(read("\"a,b\",key,value\nx,k,{\"a\":1},,\n").1, [r#"2 k={"a":1}"#]);
        assert_eq!(Format::Csv.read(&b"key,value,Note\n"[..], &mut |_| true), ["note"]);
    }

    #[test]
    fn common_json_mistakes_get_hints() {
        for (text, cause) in [
            ("{\n  // the greeting\n  \"greeting\": \"hello\"\n}", "2 bad: JSON does not allow comments"),
            ("{\"key\": \"a\", # x\n \"value\": \"1\"}", "1 bad: JSON does not allow comments"),
            ("/* x */ {\"key\": \"a\", \"value\": \"1\"}", "1 bad: JSON does not allow comments"),
            ("{“key”: “a”, “value”: “1”}", "1 bad: “ is a typographic quote"),
            ("{\n“key”: “a”, “value”: “1”}", "2 bad: “ is a typographic quote"),
            ("{'key': 'a', 'value': '1'}", "1 bad: JSON strings must use double quotes"),
            ("[{\"key\":\u{a0}\"a\", \"value\": \"1\"}]", "1 bad: U+00A0 is a non-ASCII space"),
            ("{\"key\":\u{a0}\"a\", \"value\": \"1\"}\n", "1 bad: U+00A0 is a non-ASCII space"),
        ] {
            let found = read(text).1;
            assert!(found[0].starts_with(cause), "{text}: {found:?}");
        }
        assert_eq!(read("# note\n// note\n{\"key\":\"a\",\"value\":\"1\"}\n").1, ["3 a=1"]);
    }

    #[test]
    fn detects_jsonl_despite_truncated_first_line() {
        let (format, found) =
            read("{\"key\":\"a\",\"val\n{\"key\":\"b\",\"value\":\"2\"}\n{\"key\":\"c\",\"value\":\"3\"}\n");
        assert_eq!(
            (format, found.len(), &found[1..]),
            (Some(Format::Jsonl), 3, &["2 b=2".to_owned(), "3 c=3".into()][..])
        );
    }

    #[test]
    fn csv_title_rows_are_skipped() {
        for above in
            ["Customers\n\n", "Customers;;\n;;\n", "# of 2024, by name\n", "Customers of 2024: all\nStand 3. May\n"]
        {
            let (format, found) = read(&format!("{above}key;value;x\na;1;\n"));
            assert_eq!((format, found.len()), (Some(Format::Csv), 1), "{above}");
            assert!(found[0].ends_with(" a=1"), "{found:?}");
        }
        let found = read("a,1\nkey,value\nb,2\n").1;
        assert!(found[0].starts_with("1 bad: "), "no row above the header gets lost: {found:?}");
    }

    #[test]
    fn parses_spreadsheet_csv_variants() {
        assert_eq!(read("SEP=\t\nkey\tvalue\na\t1\n").1, ["3 a=1"]);
        let (format, found) = read("sep=;\r\nkey;value\r\na;1\r\n;\r\n  ;\r\nb;2\r\n;;;\r\n");
        assert_eq!((format, found), (Some(Format::Csv), vec!["3 a=1".to_owned(), "6 b=2".into()]));
        assert_eq!(read("key, value\na, 1\nb,2\nc,  3\n").1, ["2 a=1", "3 b=2", "4 c= 3"]);
        assert_eq!(read("key,value\na, 1\n").1, ["2 a= 1"], "the header has none");
        let found = read("key, value\na, \"1, 2\"\nb, 2\n").1;
        assert!(found[0].starts_with("2 bad: unexpected space") && found[1] == "3 b=2", "{found:?}");
    }

    #[test]
    fn errors_have_line_numbers_and_parsing_continues() {
        let bad = |text: &str| read(text).1;
        let lines = bad("{\"key\":\"a\",\"value\":\"1\"}\n[\"key\",\"value\"]\n{\"key\":\"b\",\"value\":\"2\"}\n");
        assert!(lines.len() == 3 && lines[1].starts_with("2 bad: "), "{lines:?}");
        let lines = bad("[{\"key\":\"a\",\"value\":\"1\"},\n[\"k\",\"v\"],\n{\"key\":\"b\",\"value\":\"2\"}]");
        assert!(lines.len() == 3 && lines[1].starts_with("2 bad: ") && lines[2] == "3 b=2", "{lines:?}");
        let lines = bad("[{\"key\":\"a\",\"value\":\"1\"},\n{\"key\":");
        assert!(lines.len() == 2 && lines[1].starts_with("2 bad: "), "{lines:?}");
        let lines = bad("key,value\n,1\nb,2\nc\n");
        assert!(lines.len() == 3 && lines[0].starts_with("2 bad: ") && lines[2].starts_with("4 bad: "), "{lines:?}");
        let lines = bad("A=1\nno sign\n=2\n");
        assert!(lines.len() == 3 && lines[1].starts_with("2 bad: ") && lines[2].starts_with("3 bad: "), "{lines:?}");
        assert!(bad("just text")[0].starts_with("1 bad: "));
        assert!(bad("name,value\na,1\n")[0].ends_with("with the columns `key` and `value`"));
    }

    #[test]
    fn parses_csv_ttl_column() {
        let mut lives = None;
        let mut sink = |record: Result<Record, BadLine>| {
            lives = record.expect("a pair").pair.ttl;
            true
        };
        Format::Csv.read(&b"key,value,ttl_ms\na,1,1500\n"[..], &mut sink);
        assert_eq!(lives, Some(Duration::from_millis(1500)));
    }
}
