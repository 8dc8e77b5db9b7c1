//! Finds free ports on the loopback interface.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering};

/// Port range for test nodes. It is below the ephemeral range, so outgoing connections cannot take a port before a node
/// binds it.
const PORTS: Range<u16> = 20_000..30_000;

/// Reserves `count` consecutive free ports and returns the first. Each call returns a different range.
pub(crate) fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let ports = PORTS.end - PORTS.start;
    // Derive the starting port from the process ID to avoid collisions with concurrent test runs.
    let begin = u16::try_from(std::process::id() % u32::from(ports)).expect("a place");
    loop {
        let first = PORTS.start + (begin + NEXT.fetch_add(count, Ordering::Relaxed)) % ports;
        if (first..first + count).all(is_free) {
            return first;
        }
    }
}

/// Returns whether `port` can be bound for both TCP and UDP.
pub(crate) fn is_free(port: u16) -> bool {
    let address = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
}

pub(crate) fn free_port() -> u16 {
    free_ports(1)
}
