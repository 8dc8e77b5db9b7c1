//! Decides whether this node serves, and who should lead.
//!
//! `observe` gathers what the node knows into one value. `judge` turns that into a [`Verdict`], without I/O. `act` runs
//! the one task that publishes the verdict, campaigns against an absent leader (`election`) and hands the leadership
//! over. Everything else only reads the verdict. No decision here affects safety.

mod act;
mod election;
mod favourite;
mod handle;
mod judge;
mod observe;
mod timing;
mod verdict;

pub use self::act::processor_problem;
pub use self::handle::{Health, until_cut_off};
pub use self::observe::{Host, Sources};
pub use self::verdict::{Absence, CutOff, HandOver, Readiness, Shortage, Staleness, Stall, Verdict};
