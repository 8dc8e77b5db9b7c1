//! A session store for a website. Sessions expire after 30 minutes of inactivity.
//!
//! ```text
//! cargo run --profile quick -- dev                    # a cluster, in another terminal
//! cargo run -p mokv-client --example session_store
//! ```

#![allow(clippy::print_stdout)]

use std::env;
use std::time::Duration;

use mokv_client::{Client, Error};

const IDLE: Duration = Duration::from_secs(30 * 60);

/// A session store that any number of processes can share.
struct Sessions {
    client: Client,
}

impl Sessions {
    /// Creates a session. Returns `false` if a session with this ID already exists.
    async fn begin(&self, id: &str, user: &str) -> Result<bool, Error> {
        let set = self.client.set(key(id), user.to_owned()).ttl(IDLE).if_absent();
        Ok(set.await?.ok)
    }

    /// Returns the user who owns the session, and resets the session's idle timeout.
    async fn user(&self, id: &str) -> Result<Option<String>, Error> {
        let Some(pair) = self.client.get(key(id)).await? else { return Ok(None) };
        // Use `touch` rather than `set`, which would recreate a session that ended after we read it.
        self.client.touch(key(id)).ttl(IDLE).await?;
        Ok(Some(String::from_utf8_lossy(&pair.value).into_owned()))
    }

    async fn end(&self, id: &str) -> Result<(), Error> {
        self.client.delete(key(id)).await.map(drop)
    }
}

fn key(id: &str) -> String {
    format!("sessions/{id}")
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".into());
    let sessions = Sessions { client: Client::connect(&endpoints)? };
    // A real application would generate a random session ID.
    let id = std::process::id().to_string();

    println!("session created: {}", sessions.begin(&id, "alice").await?);
    println!("duplicate session created: {}", sessions.begin(&id, "mallory").await?);
    println!("session user: {:?}", sessions.user(&id).await?);
    let pair = sessions.client.get(key(&id)).await?;
    println!("session expires in: {:?}", pair.and_then(|pair| pair.ttl));
    sessions.end(&id).await?;
    println!("session user after logout: {:?}", sessions.user(&id).await?);
    Ok(())
}
