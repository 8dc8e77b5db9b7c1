//! Tests `mokv prefix` against a real cluster.

use serde_json::json;

use crate::support::shell::Shell;

#[test]
fn prefix_limit_is_set_enforced_shown_and_removed() {
    let shell = Shell::start();
    assert_eq!(shell.ask(&["prefix", "set", "s/"]).code, 2, "a limit is required");
    shell.expect(&["prefix", "set", "s/", "--max-size", "1KiB"], 0, "");
    shell.expect(&["prefix", "set", "s/", "--max-keys", "1"], 0, "");
    assert_eq!(shell.ask(&["set", "s/a", "12"]).code, 0);
    let refused = shell.ask(&["set", "s/b", "1"]);
    assert!(refused.code != 0 && refused.err.contains(r#"the prefix "s/" is full"#), "{}", refused.err);
    assert_eq!(shell.ask(&["set", "t/b", "1"]).code, 0);

    let listed = json!([{"prefix": "s/", "keys": 1, "max_keys": 1, "bytes": 5, "max_bytes": 1024, "percent_full": 100,
            "keep_versions": 0, "versions": 0, "version_bytes": 0}]);
    assert_eq!(shell.json(&["prefix", "list"]), listed);
    assert_eq!(shell.json(&["usage"])[0]["percent_full"], 100);
    let doctor = shell.ask(&["doctor"]).out;
    assert!(doctor.contains(r#"The prefix "s/" is 100 % full"#) && doctor.contains("127.0.0.1:"), "{doctor}");

    shell.expect(&["prefix", "remove", "s/"], 0, "");
    assert_eq!(shell.ask(&["set", "s/b", "1"]).code, 0);
    assert_eq!(shell.ask(&["prefix", "remove", "s/"]).code, 3);
}

#[test]
fn import_into_a_full_prefix_counts_the_writes_in_flight() {
    let shell = Shell::start();
    shell.expect(&["prefix", "set", "i/", "--max-keys", "500"], 0, "");
    let lines: Vec<_> = (0..1000).map(|n| json!({"key": format!("i/{n}"), "value": "v"}).to_string()).collect();
    let stopped = crate::cli::run_with_stdin(&shell.with_endpoints(&["import", "-"]), lines.join("\n").as_bytes());
    assert!(stopped.err.contains("stopped after 500 pairs"), "{}", stopped.err);
}
