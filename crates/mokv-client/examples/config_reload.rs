//! A service that reloads its configuration whenever a setting changes.
//!
//! ```text
//! cargo run --profile quick -- dev                    # a cluster, in another terminal
//! cargo run -p mokv-client --example config_reload
//! target/quick/mokv set config/log-level debug        # in a third terminal
//! target/quick/mokv delete config/log-level
//! ```

#![allow(clippy::print_stdout)]

use std::collections::BTreeMap;
use std::env;

use mokv_client::{Client, Error, KeyRange, WatchItem};

const PREFIX: &str = "config/";

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".into());
    let client = Client::connect(&endpoints)?;
    let mut settings = BTreeMap::new();
    // List the current settings, then watch for changes. No update is missed in between, even if a node fails.
    let mut watch = client.watch_range(KeyRange::prefix(PREFIX)).list_first().await?;
    loop {
        match watch.next().await {
            Ok(WatchItem::Listed { pairs, .. }) => {
                settings = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
            }
            // All changes of a revision arrive together, so settings updated in one transaction are applied atomically.
            Ok(WatchItem::Changes(changes)) => {
                for event in changes.events {
                    match event.pair {
                        Some(pair) => settings.insert(pair.key, pair.value),
                        None => settings.remove(&event.key),
                    };
                }
            }
            Err(Error::Unavailable(reason)) => {
                println!("cluster unavailable, keeping the current settings: {reason}");
                continue;
            }
            Err(error) => return Err(error),
        }
        println!("as of revision {}:", watch.revision());
        for (key, value) in &settings {
            println!("  {} = {}", key.trim_start_matches(PREFIX), String::from_utf8_lossy(value));
        }
    }
}
