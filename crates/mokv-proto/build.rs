//! Compiles the `.proto` files with protox, so that the build does not need `protoc`.

use std::env;
use std::error::Error;
use std::fs;
use std::path::PathBuf;

use prost::Message;

const ROOT: &str = "proto";
const PUBLIC: &[&str] = &["api/kv.proto", "auth/auth.proto", "cluster/cluster.proto", "inspect/inspect.proto"];
const KV: &[&str] = &["api/kv.proto"];
const ETCD: &[&str] = &["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
const INTERNAL: &[&str] = &[
    "internal/access.proto",
    "internal/backup.proto",
    "internal/command.proto",
    "internal/raft.proto",
    "internal/peer.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    let out = PathBuf::from(env::var("OUT_DIR")?);

    let public = protox::compile(PUBLIC, [ROOT])?;
    fs::write(out.join("public.bin"), public.encode_to_vec())?;

    let etcd = protox::compile(ETCD, [ROOT])?;
    fs::write(out.join("etcd.bin"), etcd.encode_to_vec())?;
    tonic_prost_build::configure().bytes(".").codec_path("crate::Codec").compile_fds(etcd)?;

    // Use our small-buffer codec for the KV service. The remaining services keep tonic's default codec, because
    // internal services have few streams and send large messages.
    let kv = protox::compile(KV, [ROOT])?;
    tonic_prost_build::configure().bytes(".").codec_path("crate::Codec").compile_fds(kv)?;
    let others = protox::compile(PUBLIC.iter().chain(INTERNAL).filter(|file| !KV.contains(file)), [ROOT])?;
    tonic_prost_build::configure()
        .bytes(".")
        // Box this large, rarely used field to keep `Command` small.
        .boxed(".mokv.internal.v1.InstallBegin.timeline")
        .message_attribute(".mokv.internal.v1.BackupRecord", "#[derive(Eq)]")
        .compile_fds(others)?;
    Ok(())
}
