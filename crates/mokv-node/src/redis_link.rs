//! Lets a node call its Redis server without depending on `mokv-api`.

use std::sync::{Arc, Weak};

use mokv_proto::internal::{RedisPort, RedisRequest, RedisResponse};

use crate::Node;

/// The operations of this node's Redis server that other nodes use.
pub trait RedisSource: Send + Sync {
    /// Returns the details of the Redis port, to be sent in a ping response.
    fn describe(&self) -> RedisPort;

    /// Handles another node's request to find, store or flush scripts, or to look up a scan cursor.
    fn answer(&self, request: RedisRequest) -> RedisResponse;
}

impl Node {
    /// Registers the node's Redis server. Only the first call has an effect.
    pub fn link_redis(&self, source: Weak<dyn RedisSource>) {
        self.inner.redis.get_or_init(|| source);
    }

    /// Returns the node's Redis server, or `None` if it is disabled.
    pub(crate) fn redis(&self) -> Option<Arc<dyn RedisSource>> {
        self.inner.redis.get()?.upgrade()
    }
}
