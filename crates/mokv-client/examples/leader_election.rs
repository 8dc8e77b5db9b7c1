//! Elects one process as the worker. If the worker dies, another process takes over within seconds.
//!
//! ```text
//! cargo run --profile quick -- dev                    # a cluster, in another terminal
//! cargo run -p mokv-client --example leader_election -- one &
//! cargo run -p mokv-client --example leader_election -- two &
//! kill %1
//! ```

#![allow(clippy::print_stdout)]

use std::env;
use std::time::Duration;

use mokv_client::{Client, Error, LeaderGuard, Txn, TxnOp};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let name = env::args().nth(1).unwrap_or_else(|| std::process::id().to_string());
    let endpoints = env::args().nth(2).unwrap_or_else(|| "127.0.0.1:8400".into());
    let client = Client::connect(&endpoints)?;
    let election = client.election("example/worker");
    loop {
        match election.leader().await? {
            Some(leader) => println!("{name}: the leader is {}", String::from_utf8_lossy(&leader.value)),
            None => println!("{name}: there is no leader"),
        }
        let leadership = election.campaign(name.clone()).ttl(Duration::from_secs(5)).await?;
        println!("{name}: elected leader with fencing token {}", leadership.token());
        tokio::select! {
            () = leadership.lost() => println!("{name}: lost the leadership"),
            worked = work(&client, &leadership) => match worked {
                Err(Error::Unavailable(reason)) => println!("{name}: {reason}"),
                worked => return worked,
            }
        }
    }
}

/// Increments a counter once per second.
///
/// Each write is conditional on still being the leader. A process that was paused and lost its leadership without
/// noticing therefore can't corrupt the counter.
async fn work(client: &Client, leadership: &LeaderGuard) -> Result<(), Error> {
    loop {
        let done = client.get("example/steps").await?;
        let done = done.and_then(|pair| std::str::from_utf8(&pair.value).ok()?.parse::<u64>().ok()).unwrap_or(0);
        let step = Txn::new().when(leadership.is_held()).then(TxnOp::set("example/steps", (done + 1).to_string()));
        if !client.txn(step).await?.succeeded {
            return Err(Error::Unavailable("this process is no longer the leader".into()));
        }
        println!("step {}", done + 1);
        sleep(Duration::from_secs(1)).await;
    }
}
