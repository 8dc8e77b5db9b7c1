use std::path::Path;

use super::*;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODw==";

fn host() -> Host {
    Host { hostname: "box".into(), home: Some("/home/ann".into()), ..Host::default() }
}

fn flags(flags: &[(&str, &str)]) -> Layer {
    Layer::from_flags(flags.iter().map(|(name, value)| (Setting::named(name).expect(name), (*value).to_owned())))
}

fn env(variables: &[(&str, &str)]) -> Result<Layer, ConfigError> {
    Layer::from_env(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn yaml(text: &str) -> Result<Layer, ConfigError> {
    Layer::from_yaml(text, "c.yaml")
}

fn with_flags(given: &[(&str, &str)]) -> Result<Config, ConfigError> {
    Config::from_layers(&[flags(given)], &host())
}

fn complaint(result: Result<impl std::fmt::Debug, ConfigError>) -> String {
    result.expect_err("an error").to_string()
}

#[test]
fn defaults_match_documentation() {
    let config = Config::from_layers(&[], &host()).expect("defaults");
    assert_eq!(config.data_dir, PathBuf::from("/home/ann/.local/state/mokv/box"));
    assert_eq!(config.node_name, "box");
    assert_eq!(config.rpc_listen_addr(), "127.0.0.1:8400");
    assert_eq!(config.metrics_listen_addr(), "127.0.0.1:4000");
    assert_eq!(config.advertise_addr, "127.0.0.1:8400");
    assert_eq!(config.gossip_port, 8401);
    assert_eq!(config.mode, Mode::Join);
    assert_eq!((config.max_voters, config.failed_grace), (7, Some(Duration::from_secs(600))));
    assert_eq!((config.gossip_listen_addr().as_str(), config.encrypt_key), ("127.0.0.1:8401", None));
    assert_eq!(config.memory.quota, None);
    assert_eq!(config.log_segment_bytes, 16 << 20);
    let limits = (config.max_key_bytes, config.max_value_bytes, config.max_request_bytes);
    assert_eq!(limits, (32 << 10, (4 << 20) - 1024, 4 << 20));
}

#[test]
fn key_and_value_limits_derive_from_request_size() {
    let limits = |given: &[(&str, &str)]| {
        let config = with_flags(given).expect("config");
        (config.max_key_bytes, config.max_value_bytes)
    };
    assert_eq!(limits(&[("max-request-bytes", "2MiB")]), (32 << 10, (2 << 20) - 1024));
    assert_eq!(limits(&[("max-request-bytes", "8MiB")]), (32 << 10, (8 << 20) - 1024));
    assert_eq!(limits(&[("max-request-bytes", "2KiB")]), (1024, 1024));
    assert_eq!(limits(&[("max-key-bytes", "4096"), ("max-value-bytes", "1MiB")]), (4096, 1 << 20));
    assert_eq!(limits(&[("max-request-bytes", "5MiB"), ("max-value-bytes", "4MiB")]), (32 << 10, 4 << 20));
}

#[test]
fn accepts_config_of_original_project() {
    let file = yaml(
        "data-dir: /tmp/mokv/node-0\nnode-name: node-0\nbind-addr: 127.0.0.1:8401\nrpc-port: 8400\n\
         retry-join: [\"127.0.0.1:8401\"]\nbootstrap: true\nmetrics-port: 4000\nlog-level: info\n",
    );
    let config = Config::from_layers(&[file.expect("file")], &host()).expect("config");
    assert_eq!(config.data_dir, PathBuf::from("/tmp/mokv/node-0"));
    assert_eq!(config.retry_join, ["127.0.0.1:8401"]);
    assert_eq!(config.mode, Mode::Alone);
}

#[test]
fn precedence_is_flag_env_file_default() {
    let file = yaml("rpc-port: 1\nmetrics-port: 2\nnode-name: file\n").expect("file");
    let env = env(&[("MOKV_RPC_PORT", "10"), ("MOKV_METRICS_PORT", "20")]).expect("env");
    let flags = flags(&[("rpc-port", "100")]);
    let config = Config::from_layers(&[flags, env, file], &host()).expect("config");
    assert_eq!((config.rpc_port, config.metrics_port, config.node_name.as_str()), (100, 20, "file"));
    assert_eq!(config.gossip_port, 8401);
}

#[test]
fn every_setting_is_validated() {
    for setting in SETTINGS.iter().filter(|setting| setting.name != "log-level" && !setting.is_path) {
        let message = complaint(with_flags(&[(setting.name, "no such value!")]));
        assert!(message.starts_with(&format!("--{}: ", setting.name)), "{}: {message}", setting.name);
    }
}

#[test]
fn example_config_is_valid_and_shows_defaults() {
    let example = include_str!("../../../../../deploy/systemd/mokv.yaml");
    let config = |text: &str| Config::from_layers(&[yaml(text).expect("yaml")], &host()).expect("config");
    // Uncomment the example's optional settings. Unlike prose comments, they have no space after the `#`.
    let switched_on: Vec<_> = example
        .lines()
        .map(|line| line.strip_prefix('#').filter(|rest| !rest.is_empty() && !rest.starts_with(' ')).unwrap_or(line))
        .collect();
    assert_ne!(switched_on, example.lines().collect::<Vec<_>>());
    assert_eq!(config(&switched_on.join("\n")), config(example));
    assert_eq!((config(example).node_name.as_str(), config(example).retry_join.len()), ("node-1", 3));
}

#[test]
fn start_join_addrs_is_an_alias_of_retry_join() {
    let joins = |layer| Config::from_layers(&[layer], &host()).expect("config").retry_join;
    let (name, alias) = (("MOKV_RETRY_JOIN", "b:2"), ("MOKV_START_JOIN_ADDRS", "a:1"));
    assert_eq!(joins(yaml("start-join-addrs: [\"a:1\"]\n").expect("yaml")), ["a:1"]);
    assert_eq!(joins(env(&[alias]).expect("env")), ["a:1"]);
    assert!(complaint(yaml("start-join-addrs: a:1\nretry-join: b:2\n")).contains("more than once"));
    for variables in [[name, alias], [alias, name]] {
        assert_eq!(joins(env(&variables).expect("env")), ["b:2"], "the name wins");
    }
}

#[test]
fn unknown_variables_that_read_like_settings_fail() {
    for name in ["MOKV_FAILED_GRACE", "MOKV_VOTERS_MAX", "MOKV_SNAPSHOT_LOG_SIZE", "MOKV_LEASE_READS", "MOKV_LOG_FILE"]
    {
        assert!(complaint(env(&[(name, "0")])).starts_with(&format!("unknown environment variable `{name}`")));
    }
    for name in ["MOKV_DATA", "MOKV_INSTALL_DIR"] {
        assert_eq!(env(&[(name, "/opt")]).expect("env").warnings().len(), 1, "{name}");
    }
}

#[test]
fn unknown_key_is_rejected_with_suggestion() {
    assert_eq!(
        complaint(yaml("node-name: a\nrpc-prot: 1\n")),
        "unknown key `rpc-prot` in c.yaml line 2: did you mean `rpc-port`?"
    );
    assert_eq!(complaint(yaml("zzz: 1")), "unknown key `zzz` in c.yaml line 1");
    assert_eq!(
        complaint(env(&[("MOKV_DATADIR", "/d")])),
        "unknown environment variable `MOKV_DATADIR` in the environment: did you mean `MOKV_DATA_DIR`?"
    );
}

#[test]
fn ignores_client_and_kubernetes_variables() {
    let variables = [
        ("PATH", "/bin"),
        ("MOKV_ENDPOINTS", "h:1"),
        ("MOKV_CONFIG_FILE", "c.yaml"),
        ("MOKV_LOCK_TOKEN", "7"),
        ("MOKV_RPC_PORT", ""),
        ("MOKV_SERVICE_HOST", "10.0.0.1"),
        ("MOKV_SERVICE_PORT_GRPC", "8400"),
        ("MOKV_PORT", "tcp://10.0.0.1:8400"),
        ("MOKV_PORT_8400_TCP_ADDR", "10.0.0.1"),
        // Kubernetes sets this variable for a Service named `mokv-metrics`.
        ("MOKV_METRICS_PORT", "tcp://10.0.0.1:4000"),
    ];
    assert_eq!(env(&variables), Ok(Layer::default()));
}

#[test]
fn malformed_file_is_rejected_with_line_number() {
    let table = [
        ("- a\n- b\n", "c.yaml line 1: expected one setting per line"),
        ("just text", "c.yaml line 1: expected one setting per line"),
        ("rpc-port: [1, 2]", "c.yaml line 1: `rpc-port` takes a single value"),
        ("node-name: a\nnode-name: b\n", "c.yaml line 2: `node-name` is set more than once"),
        ("retry-join: {a: b}", "c.yaml line 1: `retry-join` takes a list"),
        ("retry-join:\n  - [a]\n", "c.yaml line 2: `retry-join` takes a list"),
        ("? [a]\n: b\n", "c.yaml line 1: a key must be"),
        ("node-name: a\n---\nnode-name: b\n", "c.yaml line 2: found a second YAML document"),
        ("node-name: \"a", "c.yaml line"),
        ("node-name: *a", "c.yaml line 1"),
    ];
    for (text, expected) in table {
        let message = complaint(yaml(text));
        assert!(message.starts_with(expected), "{text:?}: {message}");
    }
}

#[test]
fn files_without_settings_are_fine() {
    for text in ["", "# nothing yet\n", "---\n", "{}"] {
        assert_eq!(yaml(text), Ok(Layer::default()), "{text:?}");
    }
}

#[test]
fn yaml_scalars_are_kept_as_text() {
    let layer = yaml("node-name: 007\nmemory-quota: 1GiB # a comment\ndata-dir: 'it''s'\n").expect("file");
    let config = Config::from_layers(&[layer], &host()).expect("config");
    assert_eq!(config.node_name, "007");
    assert_eq!(config.memory.quota, Some(1 << 30));
    assert_eq!(config.data_dir, PathBuf::from("it's"));
}

#[test]
fn wildcard_bind_requires_advertise_addr() {
    for bind in ["0.0.0.0:8401", "[::]:8401", ":8401"] {
        let message = complaint(with_flags(&[("bind-addr", bind)]));
        assert!(message.contains("set advertise-addr"), "{bind}: {message}");
        let config = with_flags(&[("bind-addr", bind), ("advertise-addr", "db-0.local")]).expect(bind);
        assert_eq!(config.advertise_addr, "db-0.local:8400");
        assert_eq!(config.advertise_gossip_addr, "db-0.local:8401");
    }
    let config = with_flags(&[("advertise-addr", "[fd00::1]:99")]).expect("IPv6");
    assert_eq!(config.advertise_addr, "[fd00::1]:99");
    assert_eq!(config.advertise_gossip_addr, "[fd00::1]:8401");
    assert_eq!(with_flags(&[("advertise-addr", "[fd00::1]")]).expect("IPv6").advertise_addr, "[fd00::1]:8400");
    assert!(complaint(with_flags(&[("advertise-addr", "0.0.0.0")])).contains("is a wildcard address"));
    let unused = complaint(with_flags(&[("tls-dir", "/tls"), ("plain-clients", "127.0.0.1:4001")]));
    assert!(unused.contains("add that address to rpc-listen"), "{unused}");
    let config = with_flags(&[("bind-addr", "[::1]:8401")]).expect("IPv6");
    assert_eq!(config.rpc_listen_addr(), "[::1]:8400");
}

#[test]
fn rejects_invalid_or_conflicting_settings() {
    let table: &[(&[(&str, &str)], &str)] = &[
        (&[("rpc-port", "8401")], "--rpc-port: port 8401 is already used by bind-addr"),
        (&[("metrics-port", "8400")], "--metrics-port: port 8400 is already used"),
        (&[("heartbeat-interval", "400ms")], "the default of election-timeout-min: 600ms is less than twice"),
        (&[("election-timeout-min", "2s")], "the default of election-timeout-max: 1.2s must be greater than"),
        (&[("max-value-bytes", "4MiB")], "--max-value-bytes: 4MiB exceeds the 4193280 bytes that fit in a request"),
        (&[("max-key-bytes", "0")], "--max-key-bytes: the limit must be at least 1 byte"),
        (&[("max-request-bytes", "1KiB")], "--max-request-bytes: 1KiB is out of range: expected 1026"),
        (&[("max-request-bytes", "9MiB")], "--max-request-bytes: 9MiB is out of range"),
        (&[("heartbeat-interval", "1ms")], "--heartbeat-interval: 1ms is out of range"),
        (&[("remove-failed-after", "400d")], "--remove-failed-after: 400d is out of range: expected 0s to 365d"),
        (&[("bootstrap", "true"), ("bootstrap-expect", "3")], "--bootstrap-expect: conflicts with bootstrap"),
        (&[("bootstrap-expect", "65")], "--bootstrap-expect: \"65\" is not a valid number of nodes: expected 0 to 64"),
        (&[("max-voters", "0")], "--max-voters: \"0\" is not a valid number of nodes: expected 1 to 64"),
        (&[("encrypt-key", KEY), ("encrypt-key-file", "k")], "--encrypt-key-file: conflicts with encrypt-key"),
        (&[("node-name", "a b")], "--node-name: \"a b\" is not a valid node name"),
        (&[("retry-join", "a:1,b")], "--retry-join: \"b\" is not a valid address"),
    ];
    for (given, expected) in table {
        let message = complaint(with_flags(given));
        assert!(message.starts_with(expected), "{given:?}: {message}");
    }
}

#[test]
fn bootstrap_settings_select_mode() {
    let mode = |given: &[(&str, &str)]| with_flags(given).expect("config").mode;
    assert_eq!(mode(&[("bootstrap-expect", "3")]), Mode::Expect(3));
    assert_eq!(mode(&[("bootstrap-expect", "1")]), Mode::Alone);
    assert_eq!(mode(&[("bootstrap", "true"), ("bootstrap-expect", "0")]), Mode::Alone);
    assert_eq!(mode(&[("bootstrap-expect", "0")]), Mode::Join);
}

#[test]
fn gossip_key_is_parsed_and_redacted() {
    let config = with_flags(&[("encrypt-key", KEY)]).expect("config");
    assert!(!format!("{config:?}").contains(KEY));
    assert_eq!(config.encrypt_key, Some(KeySource::Given(KEY.parse().expect("a key"))));
    let config = with_flags(&[("encrypt-key-file", "/run/key")]).expect("config");
    assert_eq!(config.encrypt_key, Some(KeySource::File("/run/key".into())));
    let message = complaint(with_flags(&[("encrypt-key", "c2VjcmV0")]));
    assert!(message.starts_with("--encrypt-key: invalid encryption key") && !message.contains("c2Vj"), "{message}");
}

#[test]
fn zero_disables_removal_of_failed_members() {
    let grace = |text| with_flags(&[("remove-failed-after", text)]).expect("config").failed_grace;
    assert_eq!(grace("0s"), None);
    assert_eq!(grace("14d"), Some(Duration::from_secs(14 * 24 * 3600)));
}

#[test]
fn default_data_dir_depends_on_user() {
    let place = |host: &Host| Config::from_layers(&[], host).map(|config| config.data_dir);
    let root = Host { is_root: true, ..host() };
    assert_eq!(place(&root), Ok("/var/lib/mokv/".into()));
    let xdg = Host { xdg_state_home: Some("/state".into()), ..host() };
    assert_eq!(place(&xdg), Ok("/state/mokv/box".into()));
    let relative = Host { xdg_state_home: Some("state".into()), ..host() };
    assert_eq!(place(&relative), Ok("/home/ann/.local/state/mokv/box".into()));
    assert_eq!(place(&Host { home: None, ..host() }), Err(ConfigError::NoDataDir));
}

#[test]
fn an_empty_value_is_refused_where_it_would_remove_a_protection() {
    let protect = ["data-dir", "cluster-key-file", "encrypt-key", "tls-dir", "tls-crl-file", "auth", "audit-log"];
    let mut unseen = Vec::from_iter(protect.into_iter().chain(["backup-to", "backup-keep", "restore-from"]));
    for setting in SETTINGS {
        let (variable, file) = (env(&[(&setting.variable(), " ")]), yaml(&format!("{}:\n", setting.name)));
        let layers = [flags(&[(setting.name, "")]), variable.expect("env"), file.expect("file")];
        if layers.iter().any(|layer| *layer != Layer::default()) {
            unseen.retain(|name| *name != setting.name);
            for layer in layers {
                let message = complaint(Config::from_layers(&[layer], &host()));
                assert!(message.contains("the value is empty"), "{}: {message}", setting.name);
            }
        }
    }
    assert_eq!(unseen, [""; 0]);
    assert_eq!(with_flags(&[("node-name", ""), ("memory-quota", " ")]), with_flags(&[]));
}

#[test]
fn a_protection_that_would_have_no_effect_is_refused() {
    let table: &[(&[(&str, &str)], &str)] = &[
        (&[("tls-mode", "require")], "--tls-mode: no TLS certificates"),
        (&[("tls-dir", "d"), ("tls-names", "a")], "--tls-names: applies only to"),
        (&[("cluster-key-file", "k"), ("tls-crl-file", "c")], "--tls-crl-file: conflicts with cluster-key-file"),
        (&[("cluster-key-file", "k"), ("encrypt-key", KEY)], "--encrypt-key: conflicts with cluster-key-file"),
        (&[("backup-keep", "90d")], "--backup-keep: there is no backup"),
        (&[("backup-to", "/b"), ("backup-keep", "86400")], "--backup-keep: \"86400\" has no unit"),
        (&[("backup-to", "/b"), ("backup-keep", "0")], "--backup-keep: 0 is out of range"),
        (&[("backup-to", "/b"), ("backup-keep", "6m")], "--backup-keep: 6m is out of range"),
        (&[("remove-failed-after", "10")], "--remove-failed-after: \"10\" has no unit"),
        (&[("tls-expiry-grace", "7")], "--tls-expiry-grace: \"7\" has no unit"),
        (&[("audit-writes", "true"), ("log-level", "off")], "--audit-writes: log-level is off"),
    ];
    for (given, expected) in table {
        let message = complaint(with_flags(given));
        assert!(message.starts_with(expected), "{given:?}: {message}");
    }
}

#[test]
fn a_variable_for_the_commands_does_not_replace_the_certificate_of_the_file() {
    let sources = |variable: &str, file: &str| {
        let layers = [env(&[(variable, "exported")]).expect("env"), yaml(file).expect("file")];
        let tls = Config::from_layers(&layers, &host()).expect("config").tls.expect("TLS");
        [tls.files.dir, tls.cluster_key_file].map(|path| path.unwrap_or_default().display().to_string())
    };
    for variable in ["MOKV_TLS_DIR", "MOKV_CLUSTER_KEY_FILE"] {
        assert_eq!(sources(variable, "tls-dir: own"), ["own", ""]);
        assert_eq!(sources(variable, "cluster-key-file: own"), ["", "own"]);
    }
    assert_eq!(sources("MOKV_TLS_DIR", ""), ["exported", ""]);
    assert_eq!(sources("MOKV_CLUSTER_KEY_FILE", "{tls-cert-file: c, tls-key-file: k, tls-ca-file: a}"), ["", ""]);
}

#[test]
fn the_machine_gives_a_quota_unless_something_else_does() {
    let default = |given: &[(&str, &str)]| with_flags(given).expect("config").default_quota();
    assert!(default(&[]).is_some_and(|quota| quota > 0 && 2 * quota < machine_bytes()));
    assert_eq!([default(&[("memory-quota", "0")]), default(&[("memory-budget", "1GiB")])], [None; 2]);
}

#[test]
fn unknown_variables_warn_and_misspelled_ones_fail() {
    let layer = env(&[("MOKV_VERSION", "0.1"), ("MOKV_HOME", "/opt/mokv"), ("MOKV_VOTERS", "3")]).expect("env");
    let config = Config::from_layers(&[layer], &host()).expect("config");
    assert_eq!(config.warnings.len(), 3);
    assert!(config.warnings[0].contains("MOKV_VERSION"), "{:?}", config.warnings);
    for (misspelt, meant) in
        [("MOKV_RCP_PORT", "MOKV_RPC_PORT"), ("MOKV_DATADIR", "MOKV_DATA_DIR"), ("MOKV_ENDPOINT", "MOKV_ENDPOINTS")]
    {
        let message = complaint(env(&[(misspelt, "x")]));
        assert!(message.contains(misspelt) && message.contains(&format!("did you mean `{meant}`")), "{message}");
    }
}

#[test]
fn every_setting_can_be_set_from_environment() {
    let timeouts = [("MOKV_ELECTION_TIMEOUT_MIN", "1s"), ("MOKV_ELECTION_TIMEOUT_MAX", "3s")];
    let config = Config::from_layers(&[env(&timeouts).expect("env")], &host()).expect("config");
    assert_eq!(
        (config.election_timeout_min, config.election_timeout_max),
        (Duration::from_secs(1), Duration::from_secs(3))
    );
    for setting in SETTINGS {
        assert!(env(&[(&setting.variable(), "x")]).expect("env").get(setting.name).is_some(), "{}", setting.name);
    }
}

#[test]
fn paths_are_relative_to_config_file() {
    let data_dir = |text: &str| {
        let layer = yaml(text).expect("file").with_paths(Path::new("/etc/mokv"), Some(Path::new("/home/ann")));
        Config::from_layers(&[layer], &host()).expect("config").data_dir
    };
    assert_eq!(data_dir("data-dir: data"), Path::new("/etc/mokv/data"));
    assert_eq!(data_dir("data-dir: ~/data"), Path::new("/home/ann/data"));
    assert_eq!(data_dir("data-dir: /data"), Path::new("/data"));
}

#[test]
fn raft_timings_require_a_unit() {
    for name in ["heartbeat-interval", "election-timeout-min", "election-timeout-max"] {
        let message = complaint(with_flags(&[(name, "100")]));
        assert!(message.contains("write 100ms, 100s"), "{message}");
    }
    assert_eq!(with_flags(&[("request-timeout", "5")]).expect("seconds").request_timeout, Duration::from_secs(5));
}

#[test]
fn leases_replicas_and_zones_are_checked() {
    let config = with_flags(&[("read-lease", "20ms"), ("read-lease-reads", "all"), ("zone", "eu-1a")]).expect("config");
    assert_eq!((config.read_lease.as_millis(), config.leases_all_reads), (20, true));
    let replica = with_flags(&[("voter", "false"), ("bootstrap-expect", "3")]).expect("config");
    assert_eq!(replica.mode, Mode::Join);
    let wrong: [(&[(&str, &str)], &str); 4] = [
        (&[("read-lease", "1s")], "expected 5ms to 200ms"),
        (&[("read-lease-reads", "all")], "also set read-lease"),
        (&[("leader-zone", "a,b")], "not a valid zone"),
        (&[("voter", "false"), ("bootstrap", "true")], "cannot form a cluster"),
    ];
    for (given, expected) in wrong {
        let said = complaint(with_flags(given));
        assert!(said.contains(expected), "{said}");
    }
}
