//! Collects the responses to a keyring command.

use std::collections::BTreeMap;

use crate::wire::Text;
use crate::wire::serf::{Message, QueryResponse};

/// The aggregated responses of all nodes to a [`KeyCommand`](super::KeyCommand).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// Number of nodes that were expected to respond.
    pub nodes: usize,
    /// Number of nodes that responded.
    pub answered: usize,
    /// Error messages from the nodes on which the command failed, keyed by node name.
    pub errors: BTreeMap<Text, String>,
    /// Maps each base64-encoded key to the number of nodes that have it installed. Only populated by
    /// [`KeyCommand::List`](super::KeyCommand::List).
    pub keys: BTreeMap<Text, usize>,
    /// Maps each base64-encoded key to the number of nodes that use it as their primary key. Only populated by
    /// [`KeyCommand::List`](super::KeyCommand::List).
    pub primary_keys: BTreeMap<Text, usize>,
}

impl KeyReport {
    /// Returns `true` if all nodes responded.
    pub fn is_complete(&self) -> bool {
        self.answered >= self.nodes
    }

    /// Returns `true` if the command succeeded on all nodes.
    pub fn is_done(&self) -> bool {
        self.is_complete() && self.errors.is_empty()
    }

    pub(super) fn add(&mut self, response: &QueryResponse) {
        self.answered += 1;
        let Ok(Message::KeyResponse(answer)) = Message::decode(&response.payload) else {
            self.errors.insert(response.from.clone(), "the node sent a malformed response".to_owned());
            return;
        };
        if !answer.result {
            self.errors.insert(response.from.clone(), answer.message.to_string());
        }
        for key in answer.keys {
            *self.keys.entry(key).or_default() += 1;
        }
        if !answer.primary_key.is_empty() {
            *self.primary_keys.entry(answer.primary_key).or_default() += 1;
        }
    }
}
