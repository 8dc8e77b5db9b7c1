//! Serf's built-in queries for reachability checks, name conflict resolution and key management.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use tracing::{debug, info, warn};

use super::key_report::KeyReport;
use super::output::{Output, QueryId};
use super::queries::{AskedBy, LIST_KEYS, QUERY_BYTES_MAX, QueryOptions};
use super::{SendError, Serf};
use crate::wire::Text;
use crate::wire::keyring::Keyring;
use crate::wire::serf::{KeyResponse, Message, Query};

/// Name of the query that checks reachability. Nodes only send an ack, and only if the query requests one.
const PING: &str = "_serf_ping";

/// Name of the query that resolves a conflict between two nodes with the same name.
pub(super) const CONFLICT: &str = "_serf_conflict";

const INSTALL_KEY: &str = "_serf_install-key";
const USE_KEY: &str = "_serf_use-key";
const REMOVE_KEY: &str = "_serf_remove-key";

/// Maximum number of encryption keys that can be installed. The number is limited because decrypting a message may have
/// to try every key.
const KEYS_MAX: usize = 64;

/// A keyring operation to run on every node in the cluster.
#[derive(Clone, PartialEq, Eq)]
pub enum KeyCommand {
    /// Adds a key to the keyring, so that it can be used for decryption.
    Install(Bytes),
    /// Makes an installed key the primary key, which encrypts outgoing messages.
    Use(Bytes),
    /// Removes a key from the keyring.
    Remove(Bytes),
    /// Lists the installed keys.
    List,
}

/// Omits the secret key, because debug output may end up in logs.
impl fmt::Debug for KeyCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Install(_) => "Install",
            Self::Use(_) => "Use",
            Self::Remove(_) => "Remove",
            Self::List => "List",
        })
    }
}

impl Serf {
    /// Runs a keyring command on all nodes. Emits [`Output::KeysFinished`] when all nodes have responded or the query
    /// times out.
    ///
    /// To rotate keys, install the new key, make it the primary key, and then remove the old key. Each step must
    /// succeed on all nodes before the next one starts. Nodes that accept plaintext refuse all keyring commands.
    ///
    /// # Errors
    ///
    /// Fails without sending anything if too many queries are in flight.
    pub fn key_command(&mut self, now: Duration, command: KeyCommand) -> Result<QueryId, SendError> {
        let (name, key) = match command {
            KeyCommand::Install(key) => (INSTALL_KEY, key),
            KeyCommand::Use(key) => (USE_KEY, key),
            KeyCommand::Remove(key) => (REMOVE_KEY, key),
            KeyCommand::List => (LIST_KEYS, Bytes::new()),
        };
        let report = KeyReport { nodes: self.layer.members.alive(), ..KeyReport::default() };
        let payload = Message::KeyRequest(key).encode();
        let id = self.ask(now, name.into(), payload, QueryOptions::default(), AskedBy::Keys(report))?;
        self.settle(now);
        Ok(id)
    }

    /// Returns `true` if `query` manages keys while this node accepts plaintext.
    ///
    /// Such a query may come from a peer without a key, and both the query and its response can contain keys. The node
    /// must neither run it nor pass it on, because nodes that accept only encrypted messages would trust it.
    pub(super) fn refuses_key_query(&self, query: &Query) -> bool {
        self.config.codec.takes_plain
            && matches!(query.name.as_str(), Some(INSTALL_KEY | USE_KEY | REMOVE_KEY | LIST_KEYS))
    }

    /// Dispatches one of Serf's built-in queries to its handler.
    pub(super) fn internal_query(&mut self, now: Duration, query: &Query) {
        match query.name.as_str() {
            _ if self.refuses_key_query(query) => {
                self.answer_key_error(
                    now,
                    query,
                    "keys cannot be listed or changed while this node accepts unencrypted gossip",
                );
            }
            Some(PING) => {}
            Some(CONFLICT) => self.vote(now, query),
            Some(INSTALL_KEY) => self.change_keys(now, query, |keyring, key| {
                if keyring.keys().len() >= KEYS_MAX {
                    return Err(format!("the keyring is full ({KEYS_MAX} keys); remove a key first"));
                }
                keyring.install(key).map_err(|error| error.to_string())
            }),
            Some(USE_KEY) => {
                self.change_keys(now, query, |keyring, key| keyring.use_key(key).map_err(|error| error.to_string()));
            }
            Some(REMOVE_KEY) => {
                self.change_keys(now, query, |keyring, key| keyring.remove(key).map_err(|error| error.to_string()));
            }
            Some(LIST_KEYS) => self.list_keys(now, query),
            _ => warn!(name = %query.name, from = %query.source_node, "ignoring an unknown internal Serf query"),
        }
    }

    /// Sends the response to a built-in query. A failure is only logged.
    pub(super) fn answer_query(&mut self, now: Duration, query: &Query, answer: Bytes) {
        if let Err(error) = self.send_response(now, query, 0, answer) {
            debug!(name = %query.name, %error, "failed to respond to an internal Serf query");
        }
    }

    /// Replaces the keyring of this node alone.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.config.codec.keyring = Some(keyring.clone());
        self.outputs.push(Output::KeyringChanged(keyring));
    }

    fn change_keys(
        &mut self,
        now: Duration,
        query: &Query,
        change: impl FnOnce(&mut Keyring, &[u8]) -> Result<(), String>,
    ) {
        let result = match (Message::decode(&query.payload), self.config.codec.keyring.clone()) {
            (_, None) => Err("No keyring to modify (encryption not enabled)".to_owned()),
            (Ok(Message::KeyRequest(key)), Some(mut keyring)) => change(&mut keyring, &key).map(|()| keyring),
            _ => Err("the request does not contain a key".to_owned()),
        };
        let message = match result {
            Ok(keyring) => {
                info!(query = %query.name, by = %query.source_node, "updated the gossip keyring");
                self.set_keyring(keyring);
                None
            }
            Err(message) => Some(message),
        };
        let response = KeyResponse {
            result: message.is_none(),
            message: message.unwrap_or_default().into(),
            keys: Vec::new(),
            primary_key: Text::default(),
        };
        self.answer_query(now, query, Message::KeyResponse(response).encode());
    }

    fn answer_key_error(&mut self, now: Duration, query: &Query, message: &str) {
        let response =
            KeyResponse { result: false, message: message.into(), keys: Vec::new(), primary_key: Text::default() };
        self.answer_query(now, query, Message::KeyResponse(response).encode());
    }

    fn list_keys(&mut self, now: Duration, query: &Query) {
        let Some(keyring) = &self.config.codec.keyring else {
            return self.answer_key_error(now, query, "Keyring is empty (encryption not enabled)");
        };
        let keys: Vec<Text> = keyring.keys().map(key_text).collect();
        let (all, primary_key) = (keys.len(), key_text(keyring.primary()));
        let mut response = KeyResponse { result: true, message: Text::default(), keys, primary_key };
        let mut encoded = Message::KeyResponse(response.clone()).encode();
        while encoded.len() + RESPONSE_HEAD_BYTES + self.config.gossip.name.as_bytes().len() > QUERY_BYTES_MAX
            && response.keys.pop().is_some()
        {
            response.message = format!("showing only the first {} of {all} keys", response.keys.len()).into();
            encoded = Message::KeyResponse(response.clone()).encode();
        }
        self.answer_query(now, query, encoded);
    }
}

/// Upper bound on the encoded size of a query response, excluding the payload and the responder's name.
const RESPONSE_HEAD_BYTES: usize = 64;

fn key_text(key: &[u8]) -> Text {
    BASE64.encode(key).into()
}
