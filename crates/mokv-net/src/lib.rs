//! Resolves host names and opens connections for mökv nodes and clients.
//!
//! A lookup can take many seconds, for example while the first of two name servers is down. So lookups run in the
//! background and outside the timeout for connecting, and an answer that is too late for one attempt serves the next.

mod connector;
mod resolver;

pub use connector::{BoxError, Connector, Remote, Stream};
pub use resolver::{Reply, Resolver};
