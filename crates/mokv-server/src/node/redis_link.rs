//! Lets a node call its Redis server without depending on the `rpc` module.

use std::sync::{Arc, Weak};

use mokv_proto::internal::{RedisPort, RedisRequest, RedisResponse};

use super::Node;

/// What other nodes need from this node's Redis port.
pub(crate) trait RedisSource: Send + Sync {
    /// Describes the port, for the answer to a ping.
    fn describe(&self) -> RedisPort;

    /// Handles another node's request about a script or a cursor.
    fn answer(&self, request: RedisRequest) -> RedisResponse;
}

impl Node {
    /// Registers the node's Redis port. Only the first call has an effect.
    pub(crate) fn link_redis(&self, source: Weak<dyn RedisSource>) {
        self.inner.redis.get_or_init(|| source);
    }

    /// Returns the node's Redis port, or `None` if it is off.
    pub(super) fn redis(&self) -> Option<Arc<dyn RedisSource>> {
        self.inner.redis.get()?.upgrade()
    }
}
