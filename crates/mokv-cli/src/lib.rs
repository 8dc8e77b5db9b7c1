//! What the commands of `mokv` share, and the commands that move many keys: import, export, list, watch and bench.
//!
//! A release build optimises this crate, but not the binary. `ARCHITECTURE.md` describes the layers.

pub mod args;
pub mod atomic_file;
pub mod bench;
pub mod exit;
pub mod export;
pub mod host;
pub mod import;
pub mod input;
pub mod list;
pub mod logging;
pub mod output;
pub mod process;
mod transfer;
pub mod watch;

/// The allocator of the binary. It stands here because every allocation runs code that is compiled beside it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
