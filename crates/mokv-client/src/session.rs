//! [`CausalSession`] provides read-your-writes consistency and monotonic reads.

use std::ops::Deref;
use std::sync::Arc;

use crate::client::{Client, Token};

impl Client {
    /// Creates a session in which every read, even a local one, reflects the session's earlier reads and writes.
    pub fn causal_session(&self) -> CausalSession {
        let token = Arc::new(Token::default());
        CausalSession { client: self.with_token(token.clone()), token }
    }
}

/// A client whose reads always reflect its own earlier reads and writes.
///
/// Linearizable reads already have this guarantee. A session extends it to [`Get::local`](crate::Get::local) reads,
/// which may wait briefly for a lagging node to catch up. The session's only state is a
/// [revision](CausalSession::revision), which you can pass to another process.
///
/// ```no_run
/// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
/// let session = client.causal_session();
/// session.set("cart", "apples").await?;
/// let found = session.get("cart").local().await?.expect("a session always sees its own writes");
///
/// // Continue the session in another process, for example by passing the revision in a cookie.
/// let revision = session.revision();
/// let other = client.causal_session();
/// other.saw(revision);
/// # drop((found, other));
/// # Ok(())
/// # }
/// ```
///
/// Sessions use no server resources, so you can create one per user. Clones share the same revision.
#[derive(Debug, Clone)]
pub struct CausalSession {
    client: Client,
    token: Arc<Token>,
}

impl CausalSession {
    /// Returns the highest revision that this session has seen.
    pub fn revision(&self) -> u64 {
        self.token.revision()
    }

    /// Ensures that all later reads in this session are served at `revision` or later.
    pub fn saw(&self, revision: u64) {
        self.token.saw(revision);
    }
}

impl Deref for CausalSession {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
