//! Selects the seeds for simulation runs and derives random number generators from them.

use rand::SeedableRng;
use rand::rngs::StdRng;

/// Derives an RNG for the component named `label` from the run's seed. Each component has its own RNG, so an extra draw
/// in one component does not affect the others.
pub(crate) fn generator(seed: u64, label: &str) -> StdRng {
    let mut bytes = [0; 32];
    let label = label.as_bytes();
    assert!(label.len() <= 24, "the label must be at most 24 bytes to fit in the seed");
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8..8 + label.len()].copy_from_slice(label);
    StdRng::from_seed(bytes)
}

/// Calls `run` for each seed in `0..count`, or only for the seed in `MOKV_SERF_SEED` if that variable is set.
pub(crate) fn each(count: u64, run: impl Fn(u64)) {
    let one = std::env::var("MOKV_SERF_SEED").ok().map(|seed| seed.parse().expect("MOKV_SERF_SEED must be a number"));
    let seeds = one.map_or(0..count, |seed: u64| seed..seed + 1);
    for seed in seeds {
        let _told = TellOnPanic(seed);
        run(seed);
    }
}

struct TellOnPanic(u64);

impl Drop for TellOnPanic {
    #[allow(clippy::print_stderr)]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with MOKV_SERF_SEED={}", self.0);
        }
    }
}
