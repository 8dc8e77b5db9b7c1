//! What `mokv import` and `mokv export` share: the file format, and copying to and from etcd.

pub(crate) mod etcd;
pub(crate) mod exported;
