//! Tests that what is typed is what is stored: a value is refused, or it comes back unchanged.

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use serde_json::{Value, json};

use crate::cli::{mokv, run_with_stdin, wait_until};
use crate::support::child::Pipe;
use crate::support::server::Server;

fn ready() -> Server {
    let server = Server::start();
    wait_until("the node is ready", || server.is_ready());
    server
}

/// Returns the response's body if its status is 200.
pub(super) fn http(server: &Server, call: &str, body: &[u8]) -> Option<Vec<u8>> {
    let mut connection = Pipe::new(TcpStream::connect(server.endpoint()).expect("a connection"), "the node");
    let head = format!("{call} HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len());
    connection.write_all(&[head.as_bytes(), body].concat()).expect("a request");
    let mut answer = Vec::new();
    connection.read_to_end(&mut answer).expect("a response");
    let body = answer.windows(4).position(|end| end == b"\r\n\r\n").expect("a head") + 4;
    (answer[9..12] == *b"200").then(|| answer.split_off(body))
}

/// Writes `value` under a key for each way in that can express it. Returns the keys, each with whether it was accepted.
fn write_every_way(server: &Server, value: &[u8]) -> Vec<(&'static str, bool)> {
    let piped = |args: &[&str], input: String| {
        run_with_stdin(&[args, &["--endpoints", server.endpoint()]].concat(), input.as_bytes()).code == 0
    };
    let import = |format, input| piped(&["import", "-", "--format", format], input);
    let (hex, base64) =
        (value.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>(), BASE64_STANDARD.encode(value));
    let mut argument = mokv(&["set", "argument", "--endpoints", server.endpoint(), "--value"]);
    let txn = json!({ "then": [{ "set": { "key": "http-txn", "value_base64": base64 } }] });
    let mut ways = vec![
        ("argument", argument.arg(OsStr::from_bytes(value)).output().is_ok_and(|ended| ended.status.success())),
        ("shell", piped(&["shell"], format!("set shell --value \"{hex}\"\n"))),
        ("txn", piped(&["txn"], format!("\nput txn --value \"{hex}\"\n"))),
        ("jsonl", import("jsonl", json!({ "key": "jsonl", "value_base64": base64 }).to_string())),
        ("http", http(server, "PUT /v1/kv/http", value).is_some()),
        ("http-txn", http(server, "POST /v1/txn", txn.to_string().as_bytes()).is_some()),
    ];
    assert!(value.contains(&0) || ways.iter().all(|(_, is_accepted)| *is_accepted), "{ways:?}");
    let Ok(text) = str::from_utf8(value) else { return ways };
    let escaped = |c: char| match c {
        '"' | '\\' | '$' | '`' => format!("\\{c}"),
        '\r' => "\\r".into(),
        c => c.to_string(),
    };
    let quoted = [
        ("json", import("json", json!({ "json": text }).to_string())),
        ("csv", import("csv", format!("key,value\ncsv,\"{}\"\n", text.replace('"', "\"\"")))),
        ("env", import("env", format!("env=\"{}\"\n", text.chars().map(escaped).collect::<String>()))),
    ];
    assert!(quoted.iter().all(|(_, is_accepted)| *is_accepted), "{quoted:?}");
    ways.extend(quoted);
    let ends_options = text.split_whitespace().skip(1).last() == Some("--");
    // Type the value as it is, unless it has line breaks, outer spaces, outer quotes or a final `--`, which are syntax.
    if !text.contains(['\n', '\r']) && text == text.trim() && !text.starts_with(['"', '\'']) && !ends_options {
        ways.extend([
            ("bare-shell", piped(&["shell"], format!("set bare-shell --value {text}\n"))),
            ("bare-txn", piped(&["txn"], format!("\nput bare-txn --value {text}\n"))),
            ("bare-csv", !text.ends_with(',') && import("csv", format!("key,value\nbare-csv,{text}\n"))),
        ]);
    }
    ways
}

#[test]
fn any_value_is_refused_or_comes_back_unchanged() {
    let server = ready();
    let values = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..12),
        "[a{}:,=\"'\\\\$#]{0,8}".prop_map(String::into_bytes),
        "[a \t\r\n\"',;@é\u{feff}-]{0,8}".prop_map(String::into_bytes),
    ];
    let check = |value: Vec<u8>| {
        for (key, _) in write_every_way(&server, &value).into_iter().filter(|(_, is_accepted)| *is_accepted) {
            prop_assert_eq!(http(&server, &format!("GET /v1/kv/{key}"), b""), Some(value.clone()), "{}", key);
        }
        let printed =
            |args: &[&str]| mokv(args).args(["--endpoints", server.endpoint()]).output().expect("mokv").stdout;
        prop_assert_eq!(printed(&["get", "txn"]), &*value);
        prop_assert_eq!(printed(&["list", "txn"]), [b"txn\t", &*value, b"\n"].concat());
        for args in [&["get", "txn", "-o", "json"][..], &["list", "txn", "-o", "json"], &["export", "--prefix", "txn"]]
        {
            let pair: Value = serde_json::from_slice(&printed(args))?;
            let decoded = pair["value_base64"].as_str().map(|encoded| BASE64_STANDARD.decode(encoded)).transpose()?;
            prop_assert_eq!(decoded.or(pair["value"].as_str().map(Vec::from)), Some(value.clone()), "{:?}", args);
        }
        Ok(())
    };
    check(br#"{"a":"b"}"#.into()).expect("JSON");
    check(b"a\x08\x1b[D\x7f".into()).expect("characters that edit a line");
    let config = Config { cases: 24, max_shrink_iters: 50, failure_persistence: None, ..Config::default() };
    TestRunner::new(config).run(&values, check).expect("every value");
    server.stop();
}

#[test]
fn file_with_an_invalid_line_imports_nothing_and_a_stream_says_where_it_stopped() {
    let (server, dir) = (ready(), tempfile::tempdir().expect("directory"));
    let file = dir.path().join("keys.csv");
    for bad in ["b,hello,world".to_owned(), format!("{},v", "k".repeat(40_000))] {
        fs::write(&file, format!("key,value\na,1\n{bad}\nc,3\n")).expect("a file");
        let refused = server.ask(&["import", file.to_str().expect("UTF-8")]);
        assert!(refused.code == 1 && refused.err.contains("line 3: "), "{}", refused.err);
        assert_eq!(server.ask(&["count"]).out, "0\n");
    }
    let stopped = run_with_stdin(&["import", "-", "--endpoints", server.endpoint()], b"key,value\na,1\nb,x,y\nc,3\n");
    assert!(stopped.err.contains("the lines up to 2 were imported, and later lines were not"), "{}", stopped.err);
    assert_eq!(server.ask(&["list"]).out, "a\t1\n");
    server.stop();
}

#[test]
fn delete_takes_several_keys_and_names_a_binary_one() {
    let server = ready();
    for key in ["a", "b", "c"] {
        assert_eq!(server.ask(&["set", key, "v"]).code, 0);
    }
    let deleted = server.ask(&["delete", "a", "c", "a", "d"]);
    assert_eq!((&*deleted.out, &*deleted.err), ("deleted 2 keys\n", "there was no key d\n"));
    assert_eq!(server.ask(&["list"]).out, "b\tv\n");
    let put = json!({ "key": BASE64_STANDARD.encode(b"users\xff") });
    http(&server, "POST /v3/kv/put", put.to_string().as_bytes()).expect("a binary key");
    server.say(&["set", "users/1", "v"]);
    let refused = server.ask(&["delete", "--prefix", "users"]);
    assert!(refused.code == 5 && refused.err.contains(r#"both users/1 and "users\xff""#), "{}", refused.err);
    server.stop();
}
