//! Generated types and the codec for mökv's gRPC APIs.
//!
//! - [`api`]: the public key-value service, wire-compatible with the original project.
//! - [`auth`]: users, roles and permissions.
//! - [`cluster`]: cluster administration.
//! - [`etcd`]: the etcd v3 API.
//! - [`inspect`]: diagnostics, such as locks and memory usage.
//! - [`internal`]: the peer protocol and on-disk formats. Not intended for clients.

// Generated code is documented in the .proto files.
#![allow(missing_docs, unreachable_pub)]

mod codec;
pub mod duration;
mod names;
pub mod phrases;

pub mod pattern;

pub use codec::Codec;

/// The public key-value service, `api.KV`.
pub mod api {
    tonic::include_proto!("api");
}

impl api::SetRequest {
    /// Returns `key`, or `key_bytes` if `key` is empty.
    pub fn any_key(&self) -> &[u8] {
        if self.key.is_empty() { &self.key_bytes } else { self.key.as_bytes() }
    }
}

/// A gRPC metadata key. If a `LogIn` request has it, the call fails during an outage instead of waiting for a leader.
pub const FAIL_FAST: &str = "mokv-fail-fast";

/// A gRPC metadata key. If a `ListMembers` request has it, the list includes every acknowledged membership change, and
/// the call fails without a majority.
pub const LINEARIZABLE: &str = "mokv-linearizable";

/// The `mokv.*` protobuf packages. The module tree mirrors the package names, because the generated code uses relative
/// paths.
mod mokv {
    pub mod auth {
        pub mod v1 {
            tonic::include_proto!("mokv.auth.v1");
        }
    }
    pub mod cluster {
        pub mod v1 {
            tonic::include_proto!("mokv.cluster.v1");
        }
    }
    pub mod inspect {
        pub mod v1 {
            tonic::include_proto!("mokv.inspect.v1");
        }
    }
    pub mod internal {
        #[expect(
            clippy::large_enum_variant,
            reason = "nearly every forwarded call is a command, so a box would not help"
        )]
        pub mod v1 {
            tonic::include_proto!("mokv.internal.v1");
        }
    }
}

pub use mokv::auth::v1 as auth;
pub use mokv::cluster::v1 as cluster;
pub use mokv::inspect::v1 as inspect;
pub use mokv::internal::v1 as internal;

/// The etcd v3 API. Its packages must be sibling modules, because the generated code uses relative paths.
pub mod etcd {
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
}

/// Encoded protobuf file descriptors of the etcd services.
pub const ETCD_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"));

/// Encoded protobuf file descriptors of the public services, used for gRPC server reflection.
pub const PUBLIC_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));
