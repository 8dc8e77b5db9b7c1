//! Simulates clusters of up to 100 nodes in virtual time, with packet loss, delays and partitions.
//!
//! Each run is determined by its seed, which is printed on failure. To replay a seed, run for example `MOKV_SERF_SEED=7
//! cargo test -p mokv-serf --test serf sim::faults`.
//!
//! To print measurements, run `cargo test -p mokv-serf --test serf sim::figures -- --nocapture`.

mod convergence;
mod faults;
mod figures;
mod network;
mod pool;
mod seeds;
