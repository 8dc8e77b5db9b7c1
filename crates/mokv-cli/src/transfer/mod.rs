//! What `mokv import`, `mokv export` and `mokv bench` share: the file format, and the clients of other stores.

pub(crate) mod etcd;
pub(crate) mod exported;
pub(crate) mod redis;
pub(crate) mod stream;
