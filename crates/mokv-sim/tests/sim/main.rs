//! Simulation tests: a determinism check, a range of random seeds, and scenarios for specific faults.
//!
//! In addition to a scenario's own assertions, every run checks the invariants, the cluster's recovery and the
//! consistency of the history. To replay a failing seed and print its events, run `MOKV_SIM_SEED=7 cargo test -p
//! mokv-sim --test sim s19`.

mod backups;
mod calls;
mod discovery;
mod disks;
mod etcd_members;
mod expiry;
mod failover;
mod files;
mod full_disk;
mod gray;
mod hand_over;
mod incarnations;
mod joining;
mod leadership;
mod levels;
mod lifecycle;
mod lives;
mod logins;
mod names;
mod only_voter;
mod permissions;
mod read_leases;
mod reads;
mod redis;
mod repeatable;
mod restarts;
mod round_trips;
mod scenario;
mod sentinel;
mod sessions;
mod snapshots;
mod states;
mod swarm;
mod two_voters;
mod voters;
mod watches;
mod zones;
