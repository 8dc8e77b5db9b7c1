//! Limits the number of requests per user and minute across all processes of a service.
//!
//! ```text
//! cargo run --profile quick -- dev                    # a cluster, in another terminal
//! cargo run -p mokv-client --example rate_limiter
//! ```

#![allow(clippy::print_stdout)]

use std::env;
use std::time::Duration;

use mokv_client::{Client, Error};

const WINDOW: Duration = Duration::from_secs(60);
const REQUESTS_MAX: i64 = 3;

/// Counts a request and returns whether the user is still within the rate limit.
///
/// The time window starts with the user's first request. The count is exact, because a retried increment is applied
/// only once.
async fn is_allowed(client: &Client, user: &str) -> Result<bool, Error> {
    let counted = client.increment(format!("rate/{user}"), 1).ttl(WINDOW).await?;
    Ok(counted.value <= REQUESTS_MAX)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".into());
    let client = Client::connect(&endpoints)?;
    let user = format!("user-{}", std::process::id());
    for request in 1..=REQUESTS_MAX + 2 {
        println!("request {request}: {}", if is_allowed(&client, &user).await? { "served" } else { "too many" });
    }
    let pair = client.get(format!("rate/{user}")).await?;
    println!("the limit resets in {:?}", pair.and_then(|pair| pair.ttl));
    Ok(())
}
