use crate::cli::{free_port, free_ports, run, run_with_stdin};
use crate::support::server::Server;

#[test]
fn help_lists_every_command_and_the_manual_lists_the_exit_codes() {
    let help = run(&["--help"]);
    assert_eq!(help.code, 0);
    let words = "serve dev get set delete list count exists history incr ttl txn watch lease lock elect status member import export shell config man";
    for word in words.split(' ') {
        assert!(help.out.split([' ', ',', '\n']).any(|listed| listed == word), "{word} is missing:\n{}", help.out);
        assert_eq!(run(&[word, "--help"]).code, 0, "{word}");
    }
    let manual = run(&["man"]);
    for code in 0..=5 {
        assert!(manual.out.contains(&format!("\n  {code}  ")), "exit code {code} is missing");
    }
    let help = run(&["serve", "--help"]);
    assert!(help.out.contains("--rpc-port <PORT>"));
    assert!(help.out.contains("[default: 8400]"));
}

#[test]
fn wrong_usage_is_exit_code_2() {
    let table: &[&[&str]] = &[
        &["frobnicate"],
        &["get"],
        &["get", "a", "b", "--prefix", "c"],
        &["get", "a", "--max-staleness", "1s"],
        &["get", "a", "--local", "--consistency", "lease"],
        &["set", "a", "1", "--if-absent", "--if-revision", "3"],
        &["set", "a", "1", "--ttl", "1s", "--keep-ttl"],
        &["delete"],
        &["delete", "a", "--prefix", "b"],
        &["delete", "--prefix", "b", "--previous"],
        &["list", "a", "--prefix", "b"],
        &["ttl", "a", "soon"],
        &["incr", "a", "x"],
        &["txn"],
        &["txn", "--if", "mod(a) ~ 1", "--then", "get a"],
        &["lease"],
        &["lease", "grant"],
        &["lease", "grant", "10s", "--id", "0"],
        &["lock"],
        &["elect", "e"],
        &["elect", "e", "--observe", "--leader"],
        &["get", "a", "-o", "yaml"],
        &["get", "a", "--endpoints", "nowhere"],
        &["get", "a", "--timeout", "soon"],
        &["dev", "--nodes", "0"],
        &["dev", "--nodes", "10"],
        &["--rpc-port", "8400", "get", "a"],
        &["import", "f", "--in-flight", "0"],
        // Zero is rejected, because users may expect "never" (as in server settings) but would get "immediately".
        &["set", "a", "1", "--ttl", "0"],
        &["incr", "a", "--ttl", "0s"],
        &["ttl", "a", "0"],
        &["ttl", "a", "--lease", "0"],
        &["set", "a", "1", "--lease", "0"],
        &["get", "a", "--timeout", "0"],
        &["import", "f", "--retry-for", "0s"],
        &["txn", "--then", "set a 1 --ttl 0"],
        // Options that would have no effect are rejected.
        &["txn", "--then", "delete --prefix b --previous"],
        &["import", "f", "--once"],
        &["import", "f", "--etcd-user", "a:b"],
        &["import", "--from-etcd", "127.0.0.1:1", "--retry-for", "1s"],
        &["elect", "e", "--observe", "--", "true"],
        &["list", "-0", "-o", "table"],
        // Typographic quotes, e.g. pasted from a chat, are rejected.
        &["txn", "--if", "value(a) = “b”", "--then", "get a"],
        &["txn", "--then", "set a “b”"],
    ];
    // Use an unused port, so that a wrongly accepted command cannot reach a real cluster.
    let nobody = format!("127.0.0.1:{}", free_port());
    for args in table {
        let ended: crate::cli::Ended =
            crate::cli::mokv(args).env("MOKV_ENDPOINTS", &nobody).output().expect("mokv").into();
        assert_eq!(ended.code, 2, "{args:?}: {}", ended.err);
        assert!(!ended.err.is_empty() && ended.out.is_empty(), "{args:?}");
    }
}

#[test]
fn unknown_commands_get_a_suggestion_and_usage_lists_only_what_is_required() {
    for (typed, meant) in
        [("SET", "mokv set"), ("rm", "mokv delete"), ("gte", "mokv get"), ("flushall", "mokv delete --all")]
    {
        let ended = run(&[typed, "a"]);
        assert_eq!(ended.code, 2);
        assert!(ended.err.contains(&format!("`{meant}`")), "{}", ended.err);
    }
    let ended: crate::cli::Ended =
        crate::cli::mokv(&["get"]).env("MOKV_ENDPOINTS", "127.0.0.1:1").output().expect("mokv").into();
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("Usage: mokv get") && !ended.err.contains("--endpoints"), "{}", ended.err);
}

#[test]
fn unreachable_cluster_exits_with_code_4_and_hint() {
    let endpoint = format!("127.0.0.1:{}", free_port());
    let table: &[&[&str]] = &[
        &["get", "a"],
        &["get", "a", "--local"],
        &["set", "a", "1"],
        &["delete", "a"],
        &["list"],
        &["count"],
        &["incr", "a"],
        &["ttl", "a"],
        &["txn", "--then", "get a"],
        &["watch", "a"],
        &["lease", "list"],
        &["lease", "keep-alive", "7"],
        &["lock", "l"],
        &["elect", "e", "me"],
        &["member", "list"],
        &["member", "add", "127.0.0.1:1"],
        &["export"],
    ];
    for args in table {
        let ended = run(&[args, &["--endpoints", &endpoint][..]].concat());
        assert_eq!(ended.code, 4, "{args:?}: {}", ended.err);
        let lines: Vec<_> = ended.err.lines().collect();
        assert_eq!(lines.len(), 2, "{args:?}: {}", ended.err);
        assert!(lines[0].starts_with("error: ") && lines[0].contains(&endpoint), "{args:?}: {}", lines[0]);
        assert!(lines[1].contains("--endpoints"), "{args:?}: {}", lines[1]);
        assert!(ended.out.is_empty());
    }
}

#[test]
fn wrong_port_error_suggests_client_port() {
    let dir = tempfile::tempdir().expect("directory");
    // Reserve the gossip, gRPC and metrics ports, in that order.
    let first = free_ports(3);
    let _server = Server::start_at(first, &dir.path().join("data"), &["--bootstrap"], &[]);
    for (port, reason) in [(first, "8401 is for gossip"), (first + 2, "this is the metrics port; clients use 8400")] {
        for command in [&["get", "k"][..], &["set", "k", "v"]] {
            let ended = run(&[command, &["--endpoints", &format!("127.0.0.1:{port}")][..]].concat());
            assert!(ended.code == 4 && ended.err.contains(reason), "{command:?}: {}", ended.err);
        }
    }
}

#[test]
fn status_lists_unreachable_nodes() {
    let endpoint = format!("127.0.0.1:{}", free_port());
    let ended = run(&["status", "--endpoints", &endpoint]);
    assert_eq!(ended.code, 4);
    assert!(ended.out.contains("unreachable") && ended.out.contains(&endpoint), "{}", ended.out);
    assert!(!ended.out.contains('\x1b'), "decoration without a terminal");
    let ended = run(&["status", "-o", "json", "--endpoints", &endpoint]);
    assert_eq!(ended.code, 4);
    assert!(ended.out.starts_with("[{\"address\":") && ended.out.ends_with("}]\n"), "{}", ended.out);
}

#[test]
fn endpoints_come_from_the_environment_too() {
    let endpoint = format!("127.0.0.1:{}", free_port());
    let ended: crate::cli::Ended =
        crate::cli::mokv(&["get", "a"]).env("MOKV_ENDPOINTS", &endpoint).output().expect("mokv").into();
    assert!(ended.err.contains(&endpoint), "{}", ended.err);
}

#[test]
fn error_names_missing_value_file() {
    let ended = run(&["set", "a", "@/no/such/file"]);
    assert_eq!(ended.code, 1);
    assert!(ended.err.contains("/no/such/file"), "{}", ended.err);
}

#[test]
fn import_names_the_bad_line() {
    let endpoint = format!("127.0.0.1:{}", free_port());
    let ended = run_with_stdin(&["import", "-", "--endpoints", &endpoint], b"{\"key\":1}\n");
    assert_eq!(ended.code, 1);
    assert!(ended.err.contains("line 1: not a JSON object"), "{}", ended.err);
    let ended = run(&["import", "/no/such/file"]);
    assert_eq!(ended.code, 1);
    assert!(ended.err.contains("/no/such/file"), "{}", ended.err);
}

#[test]
fn import_fails_after_retry_timeout() {
    let endpoint = format!("127.0.0.1:{}", free_port());
    let args = ["import", "-", "--endpoints", &endpoint, "--retry-for", "300ms"];
    let ended = run_with_stdin(&args, b"{\"key\":\"a\",\"value\":\"1\"}\n");
    assert_eq!(ended.code, 4);
    assert!(ended.err.contains("stopped after 0 pairs were imported: line 1: "), "{}", ended.err);
}

#[test]
fn an_export_that_fails_leaves_no_file() {
    let dir = tempfile::tempdir().expect("directory");
    let endpoint = format!("127.0.0.1:{}", free_port());
    let file = dir.path().join("all.jsonl");
    let ended = run(&["export", file.to_str().expect("UTF-8"), "--endpoints", &endpoint]);
    assert_eq!(ended.code, 4);
    assert_eq!(dir.path().read_dir().expect("directory").count(), 0);
}

#[test]
fn versions_and_completions_are_printed() {
    let version = format!("mokv {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(run(&["version"]).out, version);
    assert_eq!(run(&["--version"]).out, version);
    for shell in ["bash", "zsh", "fish"] {
        let ended = run(&["completion", shell]);
        assert_eq!(ended.code, 0);
        assert!(ended.out.contains("mokv"), "{shell}");
    }
}
