use mokv_cluster::bootstrap::core::Mode;
use mokv_node::{ClientCert, ClientPolicy, PlainClients};

use super::*;
use crate::server::config::Config;

fn of_flags(flags: EtcdFlags) -> Result<Config, String> {
    let host = Host::default();
    let config = flags.translate(&host).and_then(|layer| Config::from_layers(&[layer], &host));
    config.map_err(|error| error.to_string())
}

/// Translates words that are either arguments or, if they begin with a capital letter, variables.
fn config(words: &str) -> Result<Config, String> {
    let (variables, args): (Vec<&str>, Vec<&str>) =
        words.split_whitespace().partition(|word| word.starts_with(char::is_uppercase));
    let variables =
        variables.iter().filter_map(|word| word.split_once('=')).map(|(name, text)| (name.into(), text.into()));
    let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
    of_flags(EtcdFlags::new(&args, variables).map_err(|error| error.to_string())?)
}

const CLUSTER: &str = "--name a --initial-cluster a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,c=https://c:2380";
const HTTPS: &str = "--listen-client-urls https://0.0.0.0:2379 --cert-file c --key-file k";

#[test]
fn the_flags_of_milvus_become_a_single_node() {
    let config = config(
        "-advertise-client-urls=http://127.0.0.1:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir /etcd \
         ETCD_AUTO_COMPACTION_MODE=revision ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000 \
         ETCD_DATA_DIR=/other ETCD_PORT=tcp://10.0.0.9:2379",
    )
    .expect("valid");
    assert_eq!((config.mode, config.memory.quota, config.data_dir), (Mode::Alone, Some(4 << 30), "/etcd".into()));
    assert_eq!((config.rpc_listen, config.metrics_listen), (vec!["0.0.0.0:2379".to_owned()], Vec::new()));
    assert_eq!(config.warnings.len(), 2, "{:?}", config.warnings);
}

#[test]
fn the_variables_of_apisix_use_the_volume_of_bitnami() {
    let config = config(
        "ETCD_ENABLE_V2=true ALLOW_NONE_AUTHENTICATION=yes ETCD_ADVERTISE_CLIENT_URLS=http://0.0.0.0:2379 \
         ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
    )
    .expect("valid");
    assert_eq!((config.data_dir, config.advertise_addr), ("/bitnami/etcd/data".into(), "localhost:2379".into()));
}

#[test]
fn the_lifetime_of_tokens_survives_printing() {
    for (words, seconds) in [("--auth-token-ttl 300", Some(300)), ("ETCD_AUTH_TOKEN_TTL=0", None), ("", None)] {
        let member = config(words).expect("valid").etcd.expect("a member");
        assert_eq!(member.token_ttl.map(|ttl| ttl.as_secs()), seconds);
        assert_eq!(member.to_string().parse::<EtcdMember>().map(|printed| printed.token_ttl), Ok(member.token_ttl));
    }
}

#[test]
fn members_recognize_each_other_by_the_listed_hosts() {
    let peers = "--peer-cert-file pc --peer-key-file pk --peer-trusted-ca-file pa --peer-client-cert-auth";
    let config = config(&format!("{CLUSTER} {HTTPS} {peers} --trusted-ca-file a")).expect("valid");
    assert_eq!((config.mode, config.advertise_addr), (Mode::Expect(3), "10.0.0.1:2379".into()));
    assert_eq!(config.peer_tls.expect("TLS").hosts, ["10.0.0.1", "10.0.0.2", "c"]);
    let expected =
        ClientPolicy { plain: PlainClients::None, certificate: ClientCert::Require, ignores_common_name: true };
    assert_eq!(config.clients, expected);
}

#[test]
fn only_the_http_urls_serve_plain_clients() {
    let config = config(&format!("{HTTPS} --listen-client-http-urls http://localhost:4001")).expect("valid");
    let listed: Vec<String> = config.plain_listen.iter().map(ToString::to_string).collect();
    assert_eq!(listed, ["127.0.0.1:4001", "[::1]:4001"]);
}

#[test]
fn the_configuration_file_means_the_same_as_the_flags() {
    let yaml = "name: 'a'\nwal-dir:\nlisten-client-urls: https://0.0.0.0:2379\nlog-level: debug\n\
                client-transport-security:\n  cert-file: c\n  key-file: k\n  client-cert-auth: false\n\
                peer-transport-security:\n  cert-file:\ncors: [http://a, http://b]\n";
    let of_file = of_flags(EtcdFlags::from_yaml(yaml, "f").expect("valid")).expect("valid");
    assert!(of_file.standalone);
    assert_eq!(Ok(of_file), config(&format!("--name a {HTTPS} --debug --cors http://a,http://b")));
    assert!(EtcdFlags::from_yaml("client-transport-security:\n  client-cert-aut: true", "f").is_err());
}

#[test]
fn the_socket_options_of_rke2_are_ignored_like_their_flags() {
    let yaml = "socket-options:\n  reuse-address: true\n  reuse-port: true\nname: a\n";
    let config = of_flags(EtcdFlags::from_yaml(yaml, "f").expect("valid")).expect("valid");
    assert_eq!((config.node_name.as_str(), config.warnings.len()), ("a", 2), "{:?}", config.warnings);
    assert!(EtcdFlags::from_yaml("socket-options:\n  reuse-prot: true", "f").is_err());
}

#[test]
fn port_0_becomes_a_free_port_that_is_also_advertised() {
    let any = "http://127.0.0.1:0";
    let member = config(&format!(
        "--listen-peer-urls {any} --initial-advertise-peer-urls {any} --initial-cluster default={any} \
         --listen-client-urls {any}/,http://127.0.0.1:2370 --advertise-client-urls http://localhost:0"
    ));
    let member = member.expect("valid").etcd.expect("etcd's flags");
    assert_eq!(member.peer_urls, member.listen_peer_urls);
    assert_eq!(member.initial_cluster.members()["default"], Url::sorted(&member.peer_urls));
    let [chosen, given] = [0, 1].map(|index| member.listen_client_urls[index].address.port);
    assert_eq!((member.client_urls[0].address.port, given), (chosen, 2370));
    assert_ne!(chosen, member.peer_urls[0].address.port);
    std::net::TcpListener::bind(("127.0.0.1", chosen)).expect("the node can listen there");

    let refusal = config("--advertise-client-urls http://localhost:0").expect_err("no port was chosen");
    assert!(refusal.contains("1 to 65535"), "{refusal}");
}

#[test]
fn what_would_weaken_security_or_split_the_cluster_is_refused() {
    for (words, advice) in [
        (format!("{CLUSTER} {HTTPS} --peer-auto-tls"), "--peer-trusted-ca-file"),
        (format!("{HTTPS} --client-cert-auth"), "--trusted-ca-file"),
        (format!("{HTTPS} --listen-client-http-urls http://a:2381"), "needs an IP address"),
        (format!("{HTTPS} --trusted-ca-file a --listen-metrics-urls https://0.0.0.0:2381"), "scrape the client URL"),
        (
            "--name a --initial-cluster a=http://localhost:1,b=http://localhost:2 --listen-peer-urls https://localhost:1".into(),
            "must verify each other",
        ),
        ("--auth-token jwt,ttl=10m".into(), "12 hours"),
        ("--name a --initial-cluster a=http://a:1,b=http://a:1".into(), "give each member its own"),
        ("--name d --initial-cluster a=http://a:2380".into(), "check --name"),
        ("--peer-cert-allowed-cn x".into(), "remove this flag"),
        (format!("{HTTPS} --tls-min-version=TLS1.3"), "TLS 1.2"),
        (format!("{HTTPS} --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"), "always offers"),
        ("--discovery-srv example.com".into(), "its own cluster"),
        ("ETCD_ROOT_PASSWORD=x".into(), "auth enable"),
        ("--client-cert-aut".into(), "did you mean `client-cert-auth`"),
        ("--bcrypt-cost=32".into(), "from 4 to 31"),
        ("--enable-grpc-gateway=flase".into(), "expected true or false"),
        ("--name".into(), "needs a value"),
    ] {
        let refusal = config(&words).expect_err(&words);
        assert!(refusal.contains(advice), "{words}: {refusal}");
    }
}

#[test]
fn limits_on_tls_are_ignored_without_tls_as_in_the_sample_file_of_etcd() {
    let yaml = "strict-reconfig-check: false\ntls-min-version: 'TLS1.2'\ncipher-suites: [\n  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n]\n";
    let config = of_flags(EtcdFlags::from_yaml(yaml, "f").expect("valid")).expect("valid");
    assert!(!config.etcd.expect("etcd's flags").is_strict);
}

#[test]
fn urls_and_the_token_pass_through_the_setting_whole() {
    let yaml = "name: a\ninitial-cluster-token: 'a b%20'\ninitial-cluster: a=http://[::1]:1,a=http://a:2,b=http://b:3\n\
                advertise-client-urls: https://shared:443,http://a:4\nlisten-peer-urls: http://0.0.0.0:2\n";
    let config = of_flags(EtcdFlags::from_yaml(yaml, "f").expect("valid")).expect("valid");
    let options = config.etcd.as_ref().expect("etcd's flags").options(&config);
    assert_eq!(options.peer_urls, ["http://[::1]:1", "http://a:2"]);
    assert_eq!(options.clients.urls, ["http://a:4", "https://shared:443"]);
    assert_eq!(options.initial_cluster.token(), "a b%20");
}

#[test]
fn printed_gossip_settings_still_load_and_a_listed_member_is_not_standalone() {
    let (host, flags) = (Host::default(), "--name a --initial-cluster a=http://a:2380,b=http://b:2380");
    let args: Vec<String> = format!("{flags} --initial-cluster-state existing").split(' ').map(String::from).collect();
    let with = |name: &str, value: &str| {
        let mut layer = EtcdFlags::new(&args, std::iter::empty()).expect("valid").translate(&host).expect("valid");
        assert!(layer.get(name).is_none(), "{name} would be printed");
        layer.insert(Setting::named(name).expect("known"), value.into(), name.into());
        Config::from_layers(&[layer], &host).map(|config| config.warnings).map_err(|error| error.to_string())
    };
    for (name, value) in [("etcd-peer-urls", "true"), ("retry-join", "b:2380"), ("remove-failed-after", "0s")] {
        assert_eq!(with(name, value), Ok(Vec::new()));
    }
    assert!(with("standalone", "true").expect_err("it has a peer").contains("accepts no peers"));
}
