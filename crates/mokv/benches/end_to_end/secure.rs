//! Compares a cluster that uses TLS and permissions with a plain cluster.

use std::sync::Arc;

use mokv_client::ClientTls;
use mokv_proto::api::GetRequest;
use mokv_proto::api::kv_client::KvClient;
use mokv_tls::Fallback;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::load::{self, Beside, CONNECTIONS, Load, Operation};

pub(crate) async fn compare(load: &Load, nodes: u64) {
    let (plain, secure) = (Cluster::start(nodes, &[]).await, Cluster::start(nodes, &["--secure"]).await);
    let tls = ClientTls::in_dir(secure.tls_dir.as_ref().expect("a folder")).expect("certificates");
    let connector = mokv_tls::connector(Arc::new(tls), Fallback::None);
    let over_tls = || connector.channel(&load::endpoint(&secure.leader));
    println!("\n{:<26}{:>10}{:>12}{:>12}{:>8}", "", "in flight", "secure /s", "plain /s", "ratio");
    let print = |name: String, in_flight: usize, measured: Beside| {
        let [secure, plain, ratio] = measured.medians();
        println!("{name:<26}{in_flight:>10}{secure:>12.0}{plain:>12.0}{ratio:>8.2}");
    };
    let (our_client, plain_client) = (secure.client(), plain.client());
    for operation in [Operation::Set, Operation::Get] {
        for &in_flight in &load.in_flight {
            let (mut unary, mut client) = (Beside::default(), Beside::default());
            for _ in 0..load.rounds {
                let channels = (0..CONNECTIONS.min(in_flight)).map(|_| over_tls()).collect();
                let ours = load::unary_over(channels, operation, in_flight, load).await;
                unary.add(ours, load::unary(&plain.leader, operation, in_flight, load).await);
                let ours = load::client(&our_client, operation, in_flight, load).await;
                client.add(ours, load::client(&plain_client, operation, in_flight, load).await);
            }
            print(format!("{operation:?}, unary"), in_flight, unary);
            print(format!("{operation:?}, Rust client"), in_flight, client);
        }
    }
    let mut connections = Beside::default();
    for _ in 0..load.rounds {
        let ours = connect_again(over_tls, load).await;
        connections.add(ours, connect_again(|| load::endpoint(&plain.leader).connect_lazy(), load).await);
    }
    print("connections".into(), CONNECTIONS, connections);
}

/// Measures new connections per second, with one call on each.
async fn connect_again(connect: impl Fn() -> Channel, load: &Load) -> f64 {
    let (began, mut count) = (std::time::Instant::now(), 0.0);
    while began.elapsed() < load.length {
        let calls = (0..CONNECTIONS).map(|_| {
            let mut kv = KvClient::new(connect());
            async move {
                let status =
                    kv.get(GetRequest { key: "none".into(), ..Default::default() }).await.expect_err("no value");
                assert_eq!(status.code(), tonic::Code::NotFound, "{status}");
            }
        });
        futures_util::future::join_all(calls).await;
        count += CONNECTIONS as f64;
    }
    count / began.elapsed().as_secs_f64()
}
