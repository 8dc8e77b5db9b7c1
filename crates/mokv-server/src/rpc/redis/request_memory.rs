//! The memory that a connection holds for the requests that it has read and not yet answered.

use super::socket::READ_BYTES;
use crate::node::CallError;
use crate::node::account::{CallBudget, Part, Reservation};

/// Requests and replies up to this size need no reservation. The limit on connections covers them.
pub(super) const FREE_BYTES: usize = 2 << 10;

/// One reservation that grows and shrinks with the requests.
#[derive(Debug, Default)]
pub(super) struct RequestMemory {
    reservation: Option<Reservation>,
    /// The size that was asked for. The reservation is smaller if that exceeds the whole pool.
    bytes: usize,
}

impl RequestMemory {
    pub(super) fn is_held(&self) -> bool {
        self.reservation.is_some()
    }

    pub(super) fn covers(&self, bytes: usize) -> bool {
        bytes <= self.bytes + FREE_BYTES
    }

    /// Makes the reservation cover `bytes` and the next read, if that needs no waiting. Returns whether it covers them.
    pub(super) fn try_cover(&mut self, budget: &CallBudget, bytes: usize) -> bool {
        if !self.covers(bytes)
            && let Some(reservation) = budget.connection().try_reserve(Part::Requests, bytes + READ_BYTES)
        {
            *self = Self { reservation: Some(reservation), bytes: bytes + READ_BYTES };
        }
        self.covers(bytes)
    }

    /// Charges for `bytes` that are in use already.
    pub(super) fn charge(&mut self, budget: &CallBudget, bytes: usize) {
        *self = Self { reservation: Some(budget.connection().charge(Part::Requests, bytes)), bytes };
    }

    /// Gives back what is held, and waits for `bytes`, of which `arrived` are in use. Fails if those cannot be kept
    /// meanwhile.
    pub(super) async fn wait(&mut self, budget: &CallBudget, bytes: usize, arrived: usize) -> Result<(), CallError> {
        *self = Self::default();
        // Ask for more the more has arrived, so that a request with many arguments waits only a few times.
        let bytes = bytes + arrived + READ_BYTES;
        *self = Self { reservation: Some(budget.admit_read(bytes, arrived.saturating_sub(FREE_BYTES)).await?), bytes };
        Ok(())
    }

    /// Gives back what exceeds `bytes` and the next read.
    pub(super) fn shrink(&mut self, bytes: usize) {
        match &mut self.reservation {
            Some(reservation) if bytes > FREE_BYTES => {
                self.bytes = self.bytes.min(bytes + READ_BYTES);
                reservation.resize(self.bytes.min(reservation.bytes()));
            }
            _ => *self = Self::default(),
        }
    }
}
