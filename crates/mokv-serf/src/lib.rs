//! Gossip-based cluster membership, wire-compatible with HashiCorp's Serf (memberlist and Serf protocol versions 2 to
//! 5).
//!
//! The crate has four layers. Each layer depends only on the ones listed before it, and only the last one does I/O.
//!
//! - [`wire`] encodes and decodes messages.
//! - [`gossip`] tracks membership and detects failures using SWIM with the Lifeguard extensions, like HashiCorp's
//!   memberlist.
//! - [`serf`] adds join and leave intents, Lamport clocks, reaping, reconnection, user events and queries.
//! - [`agent`] runs the protocol on sockets and timers.

pub mod agent;
pub mod gossip;
pub mod serf;
pub mod wire;
