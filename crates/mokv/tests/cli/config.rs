use std::fs;

use crate::cli::{Ended, free_ports, mokv, run};

fn serve_with_file(yaml: &str) -> Ended {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("c.yaml");
    fs::write(&file, yaml).expect("file");
    run(&["--config-file", file.to_str().expect("UTF-8"), "--data-dir", "/proc/none"])
}

fn serve_with_env(name: &str, value: &str) -> Ended {
    mokv(&["--data-dir", "/proc/none"]).env(name, value).output().expect("mokv").into()
}

#[test]
fn unknown_config_key_gets_suggestion() {
    let ended = serve_with_file("node-name: a\nrpc-prot: 8400\n");
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("`rpc-prot`") && ended.err.contains("did you mean `rpc-port`?"), "{}", ended.err);
    assert!(ended.err.contains("c.yaml line 2"), "{}", ended.err);
    assert_eq!(ended.err.lines().count(), 1, "{}", ended.err);
}

#[test]
fn unknown_variable_gets_suggestion() {
    let ended = serve_with_env("MOKV_NODENAME", "a");
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("did you mean `MOKV_NODE_NAME`?"), "{}", ended.err);
}

#[test]
fn invalid_values_report_their_source() {
    let ended = serve_with_file("rpc-port: many\n");
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("`rpc-port` in") && ended.err.contains("1 to 65535"), "{}", ended.err);
    let ended = serve_with_env("MOKV_REQUEST_TIMEOUT", "10x");
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("MOKV_REQUEST_TIMEOUT: invalid duration \"10x\""), "{}", ended.err);
    let ended = run(&["--log-level", "inof"]);
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("\"inof\" is not a valid log level"), "{}", ended.err);
    let ended = run(&["--bind-addr", "0.0.0.0:8401", "--data-dir", "/proc/none"]);
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("set advertise-addr"), "{}", ended.err);
}

#[test]
fn typographic_characters_are_reported() {
    for (yaml, reason) in [
        ("log-level: info\nrpc-port:\u{a0}8400\n", "line 2: U+00A0 is a non-ASCII space"),
        ("node-name: “a”\n", "line 1: “ is a typographic quote"),
        ("```yaml\nrpc-port: 8400\n```\n", "Markdown fence"),
    ] {
        let ended = serve_with_file(yaml);
        assert!(ended.code == 2 && ended.err.contains(reason), "{yaml}: {}", ended.err);
    }
}

#[test]
fn a_missing_file_is_named() {
    let ended = run(&["--config-file", "/no/such.yaml"]);
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("/no/such.yaml"), "{}", ended.err);
}

#[test]
fn config_and_serve_both_reject_missing_files() {
    let dir = tempfile::tempdir().expect("directory");
    let (data_dir, port) = (dir.path().join("data"), free_ports(3));
    for setting in ["--encrypt-key-file", "--audit-log", "--tls-dir"] {
        let args = [setting, "/no/such/file", "--data-dir", data_dir.to_str().expect("UTF-8")];
        let checked = run(&[&["config"], &args[..]].concat());
        assert!(checked.code == 1 && checked.err.contains("/no/such"), "{setting}: {}", checked.err);
        let [rpc, gossip, metrics] = [0, 1, 2].map(|place| (port + place).to_string());
        let gossip = format!("127.0.0.1:{gossip}");
        let ports = ["--rpc-port", &rpc, "--bind-addr", &gossip, "--metrics-port", &metrics];
        let started = run(&[&["serve"], &args[..], &ports].concat());
        assert!(started.code != 0 && started.err.contains("/no/such"), "{setting}: {}", started.err);
    }
}

#[test]
fn config_shows_value_and_source_of_each_setting() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("c.yaml");
    fs::write(&file, "data-dir: data\nencrypt-key: AAECAwQFBgcICQoLDA0ODw==\nlog-level: Warning\n").expect("file");
    let file = file.to_str().expect("UTF-8");
    let mut command = mokv(&["config", "--config-file", file, "--rpc-port", "8500", "-o", "plain"]);
    let ended = Ended::from(command.env("MOKV_MEMORY_QUOTA", "512Mi").env("MOKV_VERSION", "7").output().expect("mokv"));
    assert_eq!(ended.code, 0, "{}", ended.err);
    let data_dir = dir.path().join("data");
    for line in [
        "rpc-port\t8500\t--rpc-port".to_owned(),
        "memory-quota\t512Mi\tMOKV_MEMORY_QUOTA".into(),
        "metrics-port\t4000\tdefault".into(),
        "advertise-addr\t127.0.0.1:8500\tdefault".into(),
        format!("data-dir\t{}\t`data-dir` in {file} line 1", data_dir.display()),
    ] {
        assert!(ended.out.lines().any(|shown| shown == line), "{line}: {}", ended.out);
    }
    assert!(!ended.out.contains("AAEC") && !data_dir.exists());
    assert!(ended.err.contains("MOKV_VERSION is not a mokv setting"), "{}", ended.err);
    assert_eq!(run(&["config", "--rpc-port", "none"]).code, 2);
}

#[test]
fn relative_data_dir_is_refused_beside_a_nodes_data_in_the_working_directory() {
    let dir = tempfile::tempdir().expect("directory");
    for folder in ["etc", "data"] {
        fs::create_dir(dir.path().join(folder)).expect("folder");
    }
    for file in ["c.yaml", "etc/c.yaml"] {
        fs::write(dir.path().join(file), "data-dir: data\n").expect("file");
    }
    let config = |args: &[&str]| {
        Ended::from(mokv(&["config", "--config-file"]).args(args).current_dir(dir.path()).output().expect("mokv"))
    };
    assert_eq!(config(&["etc/c.yaml"]).code, 0, "a folder without a node's data is unrelated");
    fs::write(dir.path().join("data").join(mokv_raft::identity::FILE), "").expect("file");
    let refused = config(&["etc/c.yaml"]);
    assert!(refused.code == 2 && refused.err.contains("use an absolute path"), "{}", refused.err);
    assert_eq!([config(&["c.yaml"]).code, config(&["etc/c.yaml", "--data-dir", "data"]).code], [0, 0]);
}
