//! Tracks the memory that a connection has reserved for its pending requests.

use mokv_node::CallError;
use mokv_node::account::{CallBudget, Part, Reservation};

use super::socket::READ_BYTES;

/// Requests and replies up to this size need no memory reservation, because the connection limit bounds their total.
pub(super) const FREE_BYTES: usize = 2 << 10;

/// The memory reserved for a connection's pending requests. It grows and shrinks as needed.
#[derive(Debug, Default)]
pub(super) struct RequestMemory {
    reservations: Vec<Reservation>,
    /// Total bytes that the connection has asked to reserve. `reservations` may hold less, because a reservation is
    /// capped at the size of the memory pool.
    bytes: usize,
}

impl RequestMemory {
    pub(super) fn is_held(&self) -> bool {
        self.bytes > 0
    }

    /// Returns whether the reserved memory covers `bytes` plus one full socket read.
    pub(super) fn covers_read(&self, bytes: usize) -> bool {
        self.covers(bytes + READ_BYTES)
    }

    fn covers(&self, bytes: usize) -> bool {
        bytes <= self.bytes + FREE_BYTES
    }

    /// Tries to grow the reservation to `bytes` plus one socket read, without waiting. Returns whether it covers
    /// `bytes`.
    pub(super) fn try_cover(&mut self, budget: &CallBudget, bytes: usize) -> bool {
        if !self.covers(bytes)
            && let Some(more) = budget.connection().try_reserve(Part::Requests, bytes + READ_BYTES - self.bytes)
        {
            self.reservations.push(more);
            self.bytes = bytes + READ_BYTES;
        }
        self.covers(bytes)
    }

    /// Grows the reservation to `bytes`, even beyond the memory budget, because that memory is already in use.
    pub(super) fn charge(&mut self, budget: &CallBudget, bytes: usize) {
        if bytes > self.bytes {
            self.reservations.push(budget.connection().charge(Part::Requests, bytes - self.bytes));
            self.bytes = bytes;
        }
    }

    /// Releases the current reservation, then waits to reserve at least `bytes`.
    ///
    /// `arrived` is the number of input bytes that are already buffered. They stay in memory during the wait, so the
    /// call fails if no memory can be borrowed for them.
    pub(super) async fn wait(&mut self, budget: &CallBudget, bytes: usize, arrived: usize) -> Result<(), CallError> {
        *self = Self::default();
        // Add `arrived`, so that the reservation grows in ever larger steps. A request with many arguments then has to
        // wait for memory only a few times.
        let bytes = bytes + arrived + READ_BYTES;
        let reservation = budget.admit_read(bytes, arrived.saturating_sub(FREE_BYTES)).await?;
        *self = Self { reservations: vec![reservation], bytes };
        Ok(())
    }

    /// Shrinks the reservation to at most `bytes` plus one socket read.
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
    use mokv_base::environment::runtime::{DiskTasks, Tasks};
    use mokv_node::account::Account;

    use super::*;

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
