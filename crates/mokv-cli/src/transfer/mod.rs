//! What `mokv import`, `mokv export` and `mokv bench` share: the file format, and the clients of other stores.

pub(crate) mod etcd;
pub(crate) mod exported;
pub(crate) mod redis;
pub(crate) mod stream;

use std::time::Duration;

/// Time after which a copy gives up on another store that does not answer.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(30);
