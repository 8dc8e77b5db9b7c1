//! Writes a key and reads it back. This is the example from the README.
//!
//! ```text
//! cargo run --profile quick -- dev                    # a cluster, in another terminal
//! cargo run -p mokv-client --example greeting
//! ```

#![allow(clippy::print_stdout)]

use mokv_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect("mokv://127.0.0.1:8400")?;

    client.set("greeting", "hello").await?;
    if let Some(pair) = client.get("greeting").await? {
        println!("{}", String::from_utf8_lossy(&pair.value));
    }
    Ok(())
}
