//! Command-line interface of the simulator. See `docs/testing.md` for usage.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};
use mokv_sim::cluster;
use mokv_sim::plan::Plan;
use mokv_sim::run::{self, Report};

/// mimalloc makes simulation runs about 10% faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Deterministic simulation testing for the mökv server.
#[derive(Debug, Parser)]
#[command(name = "mokv-sim")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Simulate a range of seeds. Exits with status 1 if an invariant is violated.
    Run {
        /// Number of seeds to run.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// First seed of the range.
        #[arg(long, default_value_t = 0)]
        first: u64,
        /// Stop starting new seeds after this many minutes.
        #[arg(long)]
        minutes: Option<u64>,
        /// Number of seeds to run in parallel. Defaults to the number of CPU cores.
        #[arg(long)]
        jobs: Option<NonZeroUsize>,
        /// Continue with the remaining seeds after a failure.
        #[arg(long)]
        keep_going: bool,
    },
    /// Replay a single seed and print every event.
    Replay {
        /// The seed to replay.
        seed: u64,
        /// Also print server logs that match this filter, such as `debug` or `mokv_raft=trace`.
        #[arg(long)]
        log: Option<String>,
        /// Print only the report, not the individual events.
        #[arg(long)]
        quiet: bool,
        /// Write the operation history to this file, for use with `mokv-check`.
        #[arg(long)]
        history: Option<PathBuf>,
    },
    /// Enable each of the server's deliberate test bugs (mutants) in turn, and run seeds until the bug is detected.
    #[cfg(mokv_mutants)]
    Mutants {
        /// Maximum number of seeds to run per mutant.
        #[arg(long, default_value_t = 500)]
        seeds: u64,
        /// Run only the mutants whose name contains this string.
        #[arg(default_value = "")]
        name: String,
    },
    /// Print the trace hash of each seed. A hash that differs between runs indicates nondeterminism.
    Hashes {
        /// The seeds to run, in order.
        seeds: Vec<u64>,
    },
}

fn main() -> ExitCode {
    cluster::note_panics();
    match Args::parse().command {
        Command::Run { seeds, first, minutes, jobs, keep_going } => {
            let jobs = jobs.or_else(|| std::thread::available_parallelism().ok()).map_or(1, NonZeroUsize::get);
            let until = minutes.map(|minutes| started() + Duration::from_secs(60 * minutes));
            sweep(first..first.saturating_add(seeds), until, jobs, keep_going)
        }
        Command::Replay { seed, log, quiet, history } => replay(seed, log.as_deref(), quiet, history),
        #[cfg(mokv_mutants)]
        Command::Mutants { seeds, name } => mutants::show(seeds, &name),
        Command::Hashes { seeds } => {
            for seed in seeds {
                say(format_args!("{seed} {:016x}", run::run_seed(seed, false).hash));
            }
            ExitCode::SUCCESS
        }
    }
}

#[cfg(mokv_mutants)]
mod mutants {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::thread;

    use mokv_base::environment::mutants::{Mutant, activate};

    use super::{ExitCode, NonZeroUsize, run, say};

    /// Runs each mutant and prints how many seeds it took to detect the bug.
    pub(super) fn show(seeds: u64, name: &str) -> ExitCode {
        let is_meant = |mutant: &Mutant| mutant.is_for_seeds() && format!("{mutant:?}").contains(name);
        let mutants: Vec<Mutant> = Mutant::ALL.iter().copied().filter(is_meant).collect();
        let (next, all_caught) = (AtomicUsize::new(0), AtomicBool::new(true));
        let jobs = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        thread::scope(|threads| {
            for _ in 0..jobs {
                threads.spawn(|| {
                    while let Some(mutant) = mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
                        if !is_caught(*mutant, seeds) {
                            all_caught.store(false, Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        match all_caught.into_inner() {
            true => ExitCode::SUCCESS,
            false => ExitCode::FAILURE,
        }
    }

    fn is_caught(mutant: Mutant, seeds: u64) -> bool {
        activate(Some(mutant));
        let mut reports = (0..seeds).map(|seed| run::run_seed(seed, false));
        let caught = reports.find_map(|report| Some((report.seed, report.violation?)));
        activate(None);
        let name = format!("{mutant:?}");
        match caught {
            Some((seed, violation)) => {
                let violation: String = violation.chars().take(140).collect();
                say(format_args!("{name:<26} caught in {:>3} seeds: {violation}", seed + 1));
                true
            }
            None => {
                say(format_args!("{name:<26} NOT CAUGHT in {seeds} seeds: {}", mutant.describe().trim()));
                false
            }
        }
    }
}

/// Statistics aggregated over all seeds that were run.
#[derive(Default)]
struct Total {
    seeds: u64,
    events: u64,
    simulated: Duration,
    counts: BTreeMap<String, u64>,
    failed: Vec<u64>,
}

fn sweep(seeds: std::ops::Range<u64>, until: Option<Instant>, jobs: usize, keep_going: bool) -> ExitCode {
    let begin = started();
    let next = AtomicU64::new(seeds.start);
    let stop = AtomicBool::new(false);
    let total = Mutex::new(Total::default());
    std::thread::scope(|threads| {
        for _ in 0..jobs {
            threads.spawn(|| {
                while !stop.load(Ordering::Relaxed) && until.is_none_or(|until| started() < until) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let report = run::run_seed(seed, false);
                    let mut total = total.lock().unwrap_or_else(PoisonError::into_inner);
                    total.add(&report);
                    if report.violation.is_some() {
                        show_violation(&report);
                        stop.fetch_or(!keep_going, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let total = total.into_inner().unwrap_or_else(PoisonError::into_inner);
    total.show(begin.elapsed());
    if total.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.events += report.events;
        self.simulated += report.simulated;
        for (what, count) in &report.counts {
            *self.counts.entry(what.clone()).or_default() += count;
        }
        if report.violation.is_some() {
            self.failed.push(report.seed);
        }
    }

    fn show(&self, took: Duration) {
        let simulated = self.simulated.as_secs_f64();
        say(format_args!(
            "{} seeds, {:.2} simulated hours in {:.0} s of real time ({:.0} x), {} events",
            self.seeds,
            simulated / 3600.0,
            took.as_secs_f64(),
            simulated / took.as_secs_f64(),
            self.events
        ));
        for (what, count) in &self.counts {
            say(format_args!("{count:>12} {what}"));
        }
        match self.failed.as_slice() {
            [] => say(format_args!("no promise was broken")),
            failed => say(format_args!("BROKEN PROMISES in seeds {failed:?}")),
        }
    }
}

fn replay(seed: u64, log: Option<&str>, quiet: bool, history: Option<PathBuf>) -> ExitCode {
    if let Some(level) = log {
        tracing_subscriber::fmt().with_env_filter(level).without_time().with_ansi(false).init();
    }
    say(format_args!("{:#?}", Plan::from_seed(seed)));
    let report = run::run_seed(seed, !quiet);
    if let Some(path) = history
        && let Err(error) = write_history(&report, &path)
    {
        say(format_args!("can't write {}: {error}", path.display()));
        return ExitCode::FAILURE;
    }
    for (what, count) in &report.counts {
        say(format_args!("{count:>12} {what}"));
    }
    say(format_args!("{:.3} simulated seconds, hash {:016x}", report.simulated.as_secs_f64(), report.hash));
    if report.violation.is_none() {
        return ExitCode::SUCCESS;
    }
    show_violation(&report);
    ExitCode::FAILURE
}

// The history goes to the real file system, so `std::fs` is allowed here.
#[allow(clippy::disallowed_methods)]
fn write_history(report: &Report, path: &std::path::Path) -> std::io::Result<()> {
    report.history.write(std::io::BufWriter::new(std::fs::File::create(path)?))
}

fn show_violation(report: &Report) {
    for event in &report.recent {
        say(event);
    }
    say(format_args!("seed {}: {}", report.seed, report.violation.as_deref().unwrap_or_default()));
    say(format_args!("again: make sim SEED={}", report.seed));
}

/// Returns the current real time, as opposed to simulated time.
#[allow(clippy::disallowed_methods)]
fn started() -> Instant {
    Instant::now()
}

#[allow(clippy::print_stdout)]
fn say(line: impl std::fmt::Display) {
    println!("{line}");
}
