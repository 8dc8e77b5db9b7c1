//! Fault injection tests with real `mokv` processes and disks. Acknowledged writes must survive, rejected writes must
//! have no effect, and reads must never be stale.
//!
//! Each test runs a workload ([`load`]), injects a fault, and then checks the recorded [`history`] against the
//! cluster's final state.
//!
//! `cargo test -p mokv --test processes faults::` runs the tests that need only the binary. The others need root and the Linux
//! tools installed by `tests/faults/install`. Add `-- --include-ignored` to run them, and see [`tools`] for how missing
//! tools are handled. These environment variables control the tests:
//!
//! | Variable | Meaning |
//! |---|---|
//! | `MOKV_FAULTS_KILLS` | Number of kills in the random kill test |
//! | `MOKV_FAULTS_SEED` | Random seed for kills and bit flips |
//! | `MOKV_FAULTS_SYNCS` | Number of different syncs at which a node is killed |
//! | `MOKV_FAULTS_POWER_LOSSES` | Number of cluster-wide power losses |
//! | `MOKV_FAULTS_FLIPS` | Number of bit flips per file |
//! | `MOKV_FAULTS_BACKUP_ROUNDS` | Number of times the backup test kills the leader and the S3 server |
//! | `MOKV_FAULTS_PROXY_SECONDS` | Duration of the nginx and HAProxy test |
//! | `CRASH_TEST_LINES` | File whose lines are imported while the leader is killed |

#![allow(clippy::print_stderr)]
// Some helpers are used only by the Linux-specific tests.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod cluster;
mod config_story;
mod history;
mod load;
mod node;
mod tools;

#[cfg(target_os = "linux")]
mod image;
#[cfg(target_os = "linux")]
mod network;
#[cfg(target_os = "linux")]
mod strace;

mod backup;
mod client;
mod damage;
mod directory;
mod discovery;
mod import;
mod kill;
mod pause;
mod stop;
mod torn_tail;

#[cfg(target_os = "linux")]
mod clock;
#[cfg(target_os = "linux")]
mod disk;
#[cfg(target_os = "linux")]
mod findings;
#[cfg(target_os = "linux")]
mod full;
#[cfg(target_os = "linux")]
mod partition;
#[cfg(target_os = "linux")]
mod power_loss;
#[cfg(target_os = "linux")]
mod proxies;
#[cfg(target_os = "linux")]
mod sync;
