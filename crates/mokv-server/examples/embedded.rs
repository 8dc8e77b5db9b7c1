//! A service that runs a mökv node in its own process, and uses the node through `mokv-client`.
//!
//! The service counts its starts, then prints the changes under `config/` until it is stopped. Its argument is the
//! node's config file, which has the same settings as that of `mokv serve`:
//!
//! ```text
//! printf 'bootstrap: true\ndata-dir: /tmp/embedded\n' > node.yaml
//! cargo run -p mokv-server --example embedded -- node.yaml
//! mokv set config/colour blue
//! ```

#![allow(clippy::print_stdout, clippy::print_stderr, clippy::disallowed_methods)]

use std::error::Error;
use std::process::ExitCode;
use std::{env, fs};

use mokv_client::{Client, ClientTls, KeyRange, WatchItem};
use mokv_server::server;
use mokv_server::server::config::{Config, Host, Layer};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let file = env::args().nth(1).ok_or("usage: embedded CONFIG_FILE")?;
    let settings = Layer::from_yaml(&fs::read_to_string(&file)?, &file)?;
    // The host provides the defaults. In a cluster, give each node its own `node-name`.
    let host = Host { hostname: "embedded".into(), ..Host::default() };
    let config = Config::from_layers(&[settings], &host)?;
    let address = &config.advertise_addr;
    let client = match &config.tls {
        // The node's own certificate has full access.
        Some(tls) => Client::connect_with_tls(address, ClientTls::new(tls.files.clone(), &tls.options.node_name)?)?,
        None => Client::connect(address)?,
    };
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);

    let (stop, stopped) = oneshot::channel();
    let mut node = tokio::spawn(server::run(config, async { stopped.await.unwrap_or_default() }));
    let served = tokio::select! {
        biased;
        // The node ends by itself if it cannot start, has failed, or has left its cluster.
        ended = &mut node => return Ok(ended??),
        served = serve(&client) => served,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    // Wait for the node, so that it can hand over its leadership and close its log.
    stop.send(()).unwrap_or_default();
    node.await??;
    Ok(served?)
}

async fn serve(client: &Client) -> Result<(), mokv_client::Error> {
    // Each attempt retries for 10 s. A cluster may need longer, because it forms only when all its nodes have started.
    while let Err(mokv_client::Error::Unavailable(reason)) = client.get("starts").await {
        eprintln!("waiting for the cluster: {reason}");
    }
    let mut watch = client.watch_range(KeyRange::prefix("config/")).await?;
    println!("start number {}", client.increment("starts", 1).await?.value);
    loop {
        let WatchItem::Changes(changes) = watch.next().await? else { continue };
        for event in changes.events {
            match event.pair {
                Some(pair) => println!("{} = {}", pair.key, String::from_utf8_lossy(&pair.value)),
                None => println!("{} was deleted", event.key),
            }
        }
    }
}
