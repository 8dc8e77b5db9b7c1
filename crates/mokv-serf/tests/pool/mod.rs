//! Tests that run clusters of [`Serf`](mokv_serf::serf::Serf) state machines in virtual time.
//!
//! The simulated network carries real wire-format packets, and drops or delays them based on a random seed. A failing
//! test prints its seed. Set `MOKV_SERF_SEED=n` to replay one seed, or `MOKV_SERF_SEEDS=n` to run `n` seeds.

mod chaos;
mod conflicts;
mod events;
mod harness;
mod hostile;
mod keys;
mod membership;
mod queries;
