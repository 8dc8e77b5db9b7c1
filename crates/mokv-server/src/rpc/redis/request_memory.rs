//! The memory that a connection holds for the requests that it has read and not yet answered.

use super::socket::READ_BYTES;
use crate::node::CallError;
use crate::node::account::{CallBudget, Part, Reservation};

/// Requests and replies up to this size need no reservation. The limit on connections covers them.
pub(super) const FREE_BYTES: usize = 2 << 10;

/// The reservations for a connection's requests, which grow and shrink with them.
#[derive(Debug, Default)]
pub(super) struct RequestMemory {
    reservations: Vec<Reservation>,
    /// The total size that was asked for. A reservation is smaller if that exceeds the whole pool.
    bytes: usize,
}

impl RequestMemory {
    pub(super) fn is_held(&self) -> bool {
        self.bytes > 0
    }

    /// Returns whether a full read fits beside the `bytes` that are in use.
    pub(super) fn covers_read(&self, bytes: usize) -> bool {
        self.covers(bytes + READ_BYTES)
    }

    fn covers(&self, bytes: usize) -> bool {
        bytes <= self.bytes + FREE_BYTES
    }

    /// Reserves up to `bytes` and the next read, if that needs no waiting. Returns whether `bytes` are covered.
    pub(super) fn try_cover(&mut self, budget: &CallBudget, bytes: usize) -> bool {
        if !self.covers(bytes)
            && let Some(more) = budget.connection().try_reserve(Part::Requests, bytes + READ_BYTES - self.bytes)
        {
            self.reservations.push(more);
            self.bytes = bytes + READ_BYTES;
        }
        self.covers(bytes)
    }

    /// Charges for what is not reserved yet of `bytes`, which are in use already.
    pub(super) fn charge(&mut self, budget: &CallBudget, bytes: usize) {
        if bytes > self.bytes {
            self.reservations.push(budget.connection().charge(Part::Requests, bytes - self.bytes));
            self.bytes = bytes;
        }
    }

    /// Gives back what is held, and waits for `bytes`, of which `arrived` are in use. Fails if those cannot be kept
    /// meanwhile.
    pub(super) async fn wait(&mut self, budget: &CallBudget, bytes: usize, arrived: usize) -> Result<(), CallError> {
        *self = Self::default();
        // Reserve twice what has arrived, so that a request with many arguments waits only a few times.
        let bytes = bytes + arrived + READ_BYTES;
        let reservation = budget.admit_read(bytes, arrived.saturating_sub(FREE_BYTES)).await?;
        *self = Self { reservations: vec![reservation], bytes };
        Ok(())
    }

    /// Gives back what exceeds `bytes` and the next read.
    pub(super) fn shrink(&mut self, bytes: usize) {
        self.bytes = if bytes > FREE_BYTES { self.bytes.min(bytes + READ_BYTES) } else { 0 };
        let mut left = self.bytes;
        for reservation in &mut self.reservations {
            reservation.resize(reservation.bytes().min(left));
            left -= reservation.bytes();
        }
        self.reservations.retain(|reservation| reservation.bytes() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::runtime::{DiskTasks, Tasks};
    use crate::node::account::Account;

    #[tokio::test]
    async fn connections_that_outgrow_the_pool_overdraw_it_only_by_their_last_command() {
        const COMMAND_BYTES: usize = 500;
        let account = Account::start(&Tasks::new(1, DiskTasks::Inline), 32 << 20);
        let fill = |_| {
            let budget = CallBudget::new(account.open(None), false);
            let mut memory = RequestMemory::default();
            let bytes = (0..).step_by(COMMAND_BYTES).find(|bytes| !memory.try_cover(&budget, *bytes));
            memory.charge(&budget, bytes.expect("the pool is finite"));
            memory
        };
        let mut held: Vec<RequestMemory> = (0..100).map(fill).collect();
        let requests = || account.stats()[Part::Requests as usize];
        assert!(requests().used <= requests().capacity + 100 * (FREE_BYTES + COMMAND_BYTES), "{account:?}");
        held.iter_mut().for_each(|memory| memory.shrink(0));
        assert_eq!(requests().used, 0);
    }
}
