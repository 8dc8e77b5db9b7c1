//! Derives random number generators from the run's seed.
//!
//! Each component has its own generator, derived from the seed and a label. Adding a random draw to one component
//! therefore doesn't change the numbers that other components get.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Derives the seed for the component named `label`.
pub fn derived(seed: u64, label: &str) -> u64 {
    xxh3_64_with_seed(label.as_bytes(), seed)
}

/// Returns a deterministic random number generator for the component named `label`.
pub fn generator(seed: u64, label: &str) -> SmallRng {
    SmallRng::seed_from_u64(derived(seed, label))
}
