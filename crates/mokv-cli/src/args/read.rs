//! Consistency options shared by all read commands.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mokv_base::types::units::parse_duration;
use mokv_client::Consistency;

use crate::exit::Failure;

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Level {
    /// Includes every write that was acknowledged before the request
    Linearizable,
    /// Like linearizable, but a leader with a read lease answers at once. This relies on the nodes' clocks
    Lease,
    /// Reads the contacted node's local state, which may be stale
    Local,
}

/// Options that control the consistency and revision of a read.
#[derive(Debug, Args)]
pub struct ReadArgs {
    /// Consistency level of the read
    #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
    consistency: Level,

    /// Short for --consistency local
    #[arg(long, conflicts_with = "consistency")]
    local: bool,

    /// Minimum revision that the response must include
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub min_revision: u64,

    /// Approximate maximum staleness for --consistency local. If the node's data may be older than this, the node
    /// checks with the leader first
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub max_staleness: Option<Duration>,

    /// Read at this past revision, provided it has not been compacted
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub revision: u64,
}

impl ReadArgs {
    /// Returns the consistency that the options ask for.
    pub fn consistency(&self) -> Result<Consistency, Failure> {
        let level = if self.local { Level::Local } else { self.consistency };
        if self.max_staleness.is_some() && level != Level::Local {
            return Err(Failure::usage(
                "--max-staleness requires --consistency local, because other reads are never stale",
            ));
        }
        Ok(match level {
            Level::Linearizable => Consistency::Linearizable,
            Level::Lease => Consistency::Lease,
            Level::Local => Consistency::Local,
        })
    }
}

/// Applies the options in a `ReadArgs` to a read request builder.
#[macro_export]
macro_rules! with_read_args {
    ($read:expr, $args:expr) => {{
        let args = &$args;
        let mut read = $read.consistency(args.consistency()?).min_revision(args.min_revision);
        if let Some(staleness) = args.max_staleness {
            read = read.max_staleness(staleness);
        }
        if args.revision > 0 {
            read = read.at_revision(args.revision);
        }
        read
    }};
}
pub use with_read_args;
