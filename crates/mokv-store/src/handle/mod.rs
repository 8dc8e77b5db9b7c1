//! The methods of [`Store`](crate::Store), by subject. They take the lock and call the layers below.

mod access;
pub(crate) mod apply;
mod history;
mod leases;
mod limits;
pub(crate) mod memory;
pub(crate) mod reads;
pub(crate) mod status;
