//! Tracks the master names that Sentinel clients use.
//!
//! A client ignores a `+switch-master` event for any master name but its own, and does not send that name when it
//! subscribes. Each node therefore records the names in clients' queries, and shares them with its peers.

use std::collections::VecDeque;

use bytes::Bytes;

/// Maximum number of names in each list.
const NAMES_MAX: usize = 64;

/// Maximum size of the names that a ping carries, in bytes. A ping must fit into a small packet.
const ANNOUNCED_BYTES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Names {
    /// The names that clients have asked this node for, the latest first.
    asked: VecDeque<Bytes>,
    /// The names that other nodes have announced, the latest first.
    heard: VecDeque<Bytes>,
}

impl Names {
    pub(super) fn note_asked(&mut self, name: &[u8]) {
        put_first(&mut self.asked, name);
    }

    pub(super) fn note_heard(&mut self, name: &[u8]) {
        put_first(&mut self.heard, name);
    }

    /// Returns the master names that this node shares with its peers.
    pub(super) fn announced(&self) -> Vec<Bytes> {
        let mut bytes = 0;
        let fits = |name: &&Bytes| {
            bytes += name.len();
            bytes <= ANNOUNCED_BYTES_MAX
        };
        self.asked.iter().take_while(fits).cloned().collect()
    }

    /// Iterates over all names. There may be duplicates.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.asked.iter().chain(&self.heard)
    }
}

fn put_first(names: &mut VecDeque<Bytes>, name: &[u8]) {
    if name.len() <= ANNOUNCED_BYTES_MAX {
        let known = names.iter().position(|known| known == name).and_then(|index| names.remove(index));
        names.push_front(known.unwrap_or_else(|| Bytes::copy_from_slice(name)));
        names.truncate(NAMES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_names_displaces_only_unused_ones() {
        let mut names = Names::default();
        names.note_heard(b"of another node");
        for number in 0..10 * NAMES_MAX {
            names.note_asked(format!("name {number}").as_bytes());
            names.note_asked(b"in use");
        }
        assert_eq!(names.iter().count(), NAMES_MAX + 1);
        assert!(names.iter().any(|name| name == "of another node"));
        let announced = names.announced();
        assert!(announced[0] == "in use" && announced.concat().len() <= ANNOUNCED_BYTES_MAX);
    }
}
