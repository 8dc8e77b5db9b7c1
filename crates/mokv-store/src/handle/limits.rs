//! Checks a command against the limits of the store before it is proposed.

use mokv_proto::internal::GrantLease;

use crate::command::{Command, Rejection};
use crate::estimate::cost::Cost;
use crate::map::size::Size;
use crate::prefixes::Prefix;
use crate::{Store, estimate};

impl Store {
    /// Estimates what `command` would cost to apply now.
    ///
    /// # Errors
    ///
    /// Fails if it would visit more than [`VISITS_MAX`](crate::VISITS_MAX) keys, or if its result would be too
    /// large.
    pub fn cost(&self, command: &Command) -> Result<Cost, Rejection> {
        match command.op.as_ref().filter(|op| estimate::cost::varies(op) || self.keeps_versions()) {
            Some(op) => self.shared.read().pairs.cost(op),
            None => Ok(Cost::default()),
        }
    }

    /// Returns the first limit of a prefix that `command` would exceed now.
    pub fn full_prefix(&self, command: &Command) -> Option<mokv_proto::internal::PrefixFull> {
        self.shared.read().pairs.full_prefix(command.op.as_ref()?)
    }

    /// Returns the bytes that `command` would add to the store as it is now.
    pub fn growth(&self, command: &Command) -> u64 {
        command.op.as_ref().map_or(0, |op| self.shared.read().pairs.growth(op))
    }

    /// Returns the most that `command` can add to the store, whatever other writes do before it.
    pub fn growth_max(&self, command: &Command, value_bytes_max: usize) -> u64 {
        let state = self.keeps_versions().then(|| self.shared.read());
        let kept_bytes = |key: &[u8]| {
            let pairs = &state.as_ref().filter(|state| state.pairs.prefixes.versions_to_keep(key) > 0)?.pairs;
            Some(pairs.get(key).map_or(0, |pair| Size::of_record(pair).bytes()))
        };
        command.op.as_ref().map_or(0, |op| estimate::growth::growth_max(op, value_bytes_max, kept_bytes))
    }

    /// Returns the prefixes that have a rule, in ascending order.
    pub fn prefixes(&self) -> Vec<Prefix> {
        self.shared.read().pairs.prefixes.iter().cloned().collect()
    }

    /// Fails if `grant` would exceed the limit of `max` leases.
    ///
    /// # Errors
    ///
    /// Returns [`Rejection::TooManyLeases`] or [`Rejection::LeaseShareUsed`].
    pub fn check_lease_room(&self, grant: &GrantLease, max: usize) -> Result<(), Rejection> {
        let state = self.shared.read();
        state.pairs.leases.check_room(grant, max, state.has_shares())
    }
}
