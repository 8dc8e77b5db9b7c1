//! Watch requests and responses, as recorded in a history.

use serde::{Deserialize, Serialize};

use crate::answer::Pair;
use crate::op::{Range, is_false, is_zero};

/// The parameters of a watch request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The key or key range to watch.
    pub keys: Watched,
    /// The first revision to deliver, or 0 to start from the current revision.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub start_revision: u64,
    /// Whether the watch may start at the node's own latest revision, even if the node lags behind the cluster. Ignored
    /// if `start_revision` is set.
    #[serde(default, skip_serializing_if = "is_false")]
    pub local: bool,
    /// Whether to send the existing key-value pairs before the first event.
    #[serde(default, skip_serializing_if = "is_false")]
    pub list_first: bool,
    /// Whether each event includes the previous key-value pair.
    #[serde(default, skip_serializing_if = "is_false")]
    pub previous: bool,
    /// Whether to omit values from the responses.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keys_only: bool,
    /// Whether to filter out put events.
    #[serde(default, skip_serializing_if = "is_false")]
    pub no_puts: bool,
    /// Whether to filter out delete events.
    #[serde(default, skip_serializing_if = "is_false")]
    pub no_deletes: bool,
}

/// The keys that a watch covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Watched {
    /// A single key.
    Key(String),
    /// A range of keys.
    Range(Range),
}

/// One response on a watch stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seen {
    /// The revision up to which all events have been delivered. If `more` is set, the rest of this revision follows in
    /// the next response.
    pub revision: u64,
    /// The events in this response, in revision order.
    pub events: Vec<WatchEvent>,
    /// The key-value pairs that existed when the watch started, if `list_first` was set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pairs: Vec<Pair>,
    /// True if the data was too large for one response and continues in the next. This can happen to the initial key
    /// listing or to the events of a single revision.
    #[serde(default, skip_serializing_if = "is_false")]
    pub more: bool,
}

/// A change to one key, as delivered to a watcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchEvent {
    /// The key that changed.
    pub key: String,
    /// The revision of the change.
    pub revision: u64,
    /// The new key-value pair, or `None` if the key was deleted.
    pub pair: Option<Pair>,
    /// The previous key-value pair, if it was requested and the key existed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Pair>,
}

impl Default for Watched {
    fn default() -> Self {
        Self::Range(Range::default())
    }
}

impl Watched {
    /// Returns `true` if the watch covers `key`.
    pub fn has(&self, key: &str) -> bool {
        match self {
            Self::Key(one) => one == key,
            Self::Range(range) => range.contains(key),
        }
    }
}
