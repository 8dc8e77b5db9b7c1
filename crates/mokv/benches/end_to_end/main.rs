//! Compares a local cluster with an echo server that uses the same gRPC stack but has no store.
//!
//! `cargo bench -p mokv --bench end_to_end [-- --seconds 3 --rounds 5]`
//!
//! Rounds alternate between the two, so that other load on the machine affects both. Compare the ratios.
//!
//! - `--client` only compares the Rust client with plain unary calls.
//! - `--cache` only measures reads from the Rust client's cache.
//! - `--secure` only measures the cost of TLS and permissions.
//! - `--in-flight 256`, `--value-bytes 16` and `--nodes 1` change the load and the cluster size.

#![allow(missing_docs, clippy::print_stdout)]

mod cluster;
mod echo;
mod load;
mod secure;
#[allow(dead_code, reason = "the benchmark uses only some of the helpers")]
#[path = "../../tests/support/mod.rs"]
mod support;

use std::time::{Duration, Instant};

use self::cluster::Cluster;
use self::load::{Beside, CONNECTIONS, KEYS, Load, Operation};
use self::support::child::{Command, Killed};
use self::support::ports::free_port;

const IN_FLIGHT: [usize; 4] = [1, 16, 64, 256];

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let option = |name: &str| arguments.iter().skip_while(|argument| *argument != name).nth(1);
    let number = |name: &str, default: u64| option(name).and_then(|text| text.parse().ok()).unwrap_or(default);
    let has = |name: &str| arguments.iter().any(|argument| argument == name);
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let value = bytes::Bytes::from(vec![7u8; number("--value-bytes", 256) as usize]);
    if let Some(address) = option("--echo") {
        return runtime.block_on(echo::serve(address, value));
    }
    let load = Load {
        value,
        in_flight: option("--in-flight").map_or(IN_FLIGHT.to_vec(), |text| vec![text.parse().expect("a number")]),
        length: Duration::from_secs(number("--seconds", 3)),
        rounds: number("--rounds", 5),
    };
    let nodes = number("--nodes", 3);
    println!(
        "{nodes} nodes, {} B values, {KEYS} keys, {CONNECTIONS} connections; medians of {} rounds of {:?}",
        load.value.len(),
        load.rounds,
        load.length
    );
    runtime.block_on(async {
        if has("--secure") {
            return secure::compare(&load, nodes).await;
        }
        let cluster = Cluster::start(nodes, &[]).await;
        if has("--cache") {
            return measure_cache(&cluster, &load).await;
        }
        if !has("--client") {
            compare_with_echo(&cluster, &load).await;
        }
        compare_client(&cluster, &load).await;
    });
}

/// Reads all keys from a cache in turn, while another client overwrites up to 1,000 of them a second.
async fn measure_cache(cluster: &Cluster, load: &Load) {
    let (writer, keys): (_, Vec<_>) = (cluster.client(), (0..KEYS).map(|number| format!("cached/{number}")).collect());
    let writes = keys.iter().map(|key| writer.set(key, load.value.clone()).into_future());
    futures_util::future::try_join_all(writes).await.expect("set");
    let cache = cluster.client().cache("cached/", Duration::from_secs(1)).await.expect("cache");
    let (written, value) = (keys.clone(), load.value.clone());
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        for key in written.iter().cycle() {
            ticks.tick().await;
            writer.set(key, value.clone()).await.expect("set");
        }
    });
    for _ in 0..load.rounds {
        let (began, mut reads) = (Instant::now(), 0);
        while began.elapsed() < load.length {
            for key in &keys {
                cache.get(key).await.expect("get").expect("the key");
            }
            reads += keys.len();
        }
        println!("{} ns for a read from the cache", began.elapsed().as_nanos() / reads as u128);
    }
}

async fn compare_with_echo(cluster: &Cluster, load: &Load) {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let _echo = Killed::spawn(Command::new(std::env::current_exe().expect("path")).args([
        "--echo",
        &address,
        "--value-bytes",
        &load.value.len().to_string(),
    ]));
    println!("{:<22}{:>10}{:>14}{:>14}{:>9}", "", "in flight", "mökv /s", "echo /s", "ratio");
    for (role, target) in [("leader", &cluster.leader), ("follower", &cluster.follower)] {
        for operation in [Operation::Set, Operation::Get] {
            for &in_flight in &load.in_flight {
                let mut measured = Beside::default();
                for _ in 0..load.rounds {
                    let ours = load::unary(target, operation, in_flight, load).await;
                    measured.add(ours, load::unary(&address, operation, in_flight, load).await);
                }
                let [ours, ceiling, ratio] = measured.medians();
                println!(
                    "{:<22}{in_flight:>10}{ours:>14.0}{ceiling:>14.0}{ratio:>9.2}",
                    format!("{operation:?}, {role}")
                );
            }
        }
    }
}

/// Compares the Rust client with unary calls to the leader, over one connection and over four.
async fn compare_client(cluster: &Cluster, load: &Load) {
    let client = cluster.client();
    println!(
        "\n{:<6}{:>10}{:>12}{:>14}{:>8}{:>18}{:>8}",
        "", "in flight", "Client /s", "unary /s", "ratio", "4 connections /s", "ratio"
    );
    for operation in [Operation::Set, Operation::Get] {
        for &in_flight in &load.in_flight {
            let (mut one, mut four) = (Beside::default(), Beside::default());
            for _ in 0..load.rounds {
                let ours = load::client(&client, operation, in_flight, load).await;
                let channel = load::endpoint(&cluster.leader).connect_lazy();
                one.add(ours, load::unary_over(vec![channel], operation, in_flight, load).await);
                four.add(ours, load::unary(&cluster.leader, operation, in_flight, load).await);
            }
            let ([ours, one, ratio], [_, four, of_four]) = (one.medians(), four.medians());
            println!(
                "{:<6}{in_flight:>10}{ours:>12.0}{one:>14.0}{ratio:>8.2}{four:>18.0}{of_four:>8.2}",
                format!("{operation:?}")
            );
        }
    }
}
