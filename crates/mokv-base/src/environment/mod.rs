//! Abstractions over tasks, time and disks. All nondeterminism enters through this module, so that tests can simulate
//! it.

pub mod disk;
pub mod histogram;
pub mod huge_pages;
pub mod lease_clock;
pub mod lock;
pub mod mutants;
pub(crate) mod problem_list;
pub mod process;
pub mod runtime;
pub(crate) mod stopwatch;
pub mod traces;
