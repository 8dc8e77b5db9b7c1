//! Tests for the gossip wire format, using captured traffic, round trips and malicious input.

mod captures;
mod hostile;
mod layers;
mod messages;
mod strategies;
