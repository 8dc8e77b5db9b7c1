//! Enumerates the possible outcomes of a crash on a simulated disk.
//!
//! Any subset of the unsynced changes may survive a crash. Each change (an "atom") is one sector write, file resize or
//! directory update, so the subsets also cover partially completed writes.
//!
//! If there are only a few changes, every subset is tested. Otherwise, the following groups are tested, once as the
//! only changes kept and once as the only changes lost:
//!
//! - The first `n` changes, for every `n`.
//! - Each change on its own.
//! - A few random pairs of changes.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sim::SimDisk;

/// Maximum number of unsynced changes for which every subset is tested (2^6 = 64 crashes).
const ALL_CHOICES_MAX: usize = 6;

/// Number of random pairs of unsynced changes to test when there are too many to test every subset.
const PAIRS: usize = 8;

/// Generates post-crash disk states and counts how many were tested.
pub struct CrashPoints {
    rng: SmallRng,
    /// Number of crash points visited. `moments_exhausted` counts the points at which every outcome was tested.
    moments: usize,
    moments_exhausted: usize,
    pending_max: usize,
    crashes: usize,
    /// Number of crashes simulated during recovery from an earlier crash.
    second_crashes: usize,
}

impl CrashPoints {
    pub fn new(seed: u64) -> Self {
        let rng = SmallRng::seed_from_u64(seed);
        Self { rng, moments: 0, moments_exhausted: 0, pending_max: 0, crashes: 0, second_crashes: 0 }
    }

    /// Returns disk states that could result from a crash at this point.
    pub fn crashes(&mut self, disk: &SimDisk) -> Vec<SimDisk> {
        let pending = disk.pending();
        let choices: Vec<Vec<bool>> = if pending <= ALL_CHOICES_MAX {
            self.moments_exhausted += 1;
            (0..1_usize << pending).map(|choice| (0..pending).map(|atom| choice >> atom & 1 == 1).collect()).collect()
        } else {
            self.some_choices(pending).into_iter().collect()
        };
        self.moments += 1;
        self.pending_max = self.pending_max.max(pending);
        self.crashes += choices.len();
        choices.into_iter().map(|kept| disk.crash(|atom| kept[atom])).collect()
    }

    /// Returns a sample of distinct bit masks. Each mask selects the unsynced changes that survive a crash.
    fn some_choices(&mut self, pending: usize) -> BTreeSet<Vec<bool>> {
        let choice = |kept: &dyn Fn(usize) -> bool| (0..pending).map(kept).collect::<Vec<bool>>();
        let mut choices = BTreeSet::from([choice(&|_| false), choice(&|_| true)]);
        for chosen in 0..pending {
            choices.insert(choice(&|atom| atom < chosen));
            choices.insert(choice(&|atom| atom >= chosen));
            choices.insert(choice(&|atom| atom == chosen));
            choices.insert(choice(&|atom| atom != chosen));
        }
        for _ in 0..PAIRS {
            let pair = [self.rng.random_range(0..pending), self.rng.random_range(0..pending)];
            choices.insert(choice(&|atom| pair.contains(&atom)));
            choices.insert(choice(&|atom| !pair.contains(&atom)));
        }
        choices
    }

    /// Simulates a second crash during recovery. Returns three possible disk states, in which the unsynced changes are
    /// all lost, all kept, or each kept with a 50% chance.
    pub fn second_crashes(&mut self, during: &SimDisk) -> [SimDisk; 3] {
        self.second_crashes += 3;
        let rng = &mut self.rng;
        [during.crash(|_| false), during.crash(|_| true), during.crash(|_| rng.random_bool(0.5))]
    }

    /// Prints crash statistics (visible with `--nocapture`) and asserts that enough crashes were tested.
    #[allow(clippy::print_stdout, reason = "shown by --nocapture only")]
    pub fn report(&self, what: &str, crashes_min: usize, second_crashes_min: usize) {
        let Self { moments, moments_exhausted, pending_max, crashes, second_crashes, .. } = self;
        println!(
            "{what}: {crashes} crashes at {moments} moments ({moments_exhausted} with every choice; at most {pending_max} \
             atoms pending), {second_crashes} second crashes"
        );
        assert!(*crashes >= crashes_min, "only {crashes} crashes");
        assert!(*second_crashes >= second_crashes_min, "only {second_crashes} second crashes");
    }
}
