//! The scripts that a node remembers for `EVALSHA`. Clients send a forgotten script again when they get `NOSCRIPT`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mokv_base::environment::lock::Locked;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::Pace;
use crate::redis::reply::{Answer, Failure};

/// Maximum size of a script. Compiling cannot be interrupted, and takes a few milliseconds at this size.
const SCRIPT_BYTES_MAX: usize = 256 << 10;

/// Maximum total size of the cached scripts of one user.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// Fixed memory overhead of each cached script, in bytes.
const ENTRY_BYTES: usize = 320;

#[derive(Debug)]
pub(in crate::redis) struct Script {
    sha: String,
    pub(super) source: Bytes,
    pace: Mutex<Pace>,
}

impl Script {
    /// Length of a script's hash.
    pub(in crate::redis) const SHA_CHARS: usize = 40;

    pub(in crate::redis) fn new(source: &Bytes) -> Answer<Self> {
        if source.len() > SCRIPT_BYTES_MAX {
            return Err(Failure::error(format_args!("a script may have {SCRIPT_BYTES_MAX} bytes at most")));
        }
        Ok(Self { sha: sha1_hex(source), source: source.clone(), pace: Mutex::new(Pace::Quick) })
    }

    pub(in crate::redis) fn sha(&self) -> &str {
        &self.sha
    }

    pub(in crate::redis) fn source(&self) -> &Bytes {
        &self.source
    }
}

#[cfg_attr(not(feature = "lua"), expect(dead_code))]
impl Script {
    /// Returns how long the script has recently taken.
    pub(super) fn pace(&self) -> Pace {
        *self.pace.locked()
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        *self.pace.locked() = pace;
    }
}

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    const_hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

/// A cache of scripts by their hash, in two generations. When `recent` is full, it replaces `older`. Using a script moves
/// it to `recent`, so only unused scripts are evicted.
#[derive(Debug, Default)]
pub(in crate::redis) struct Cache {
    recent: BTreeMap<Vec<u8>, Arc<Script>>,
    recent_bytes: usize,
    older: BTreeMap<Vec<u8>, Arc<Script>>,
}

impl Cache {
    pub(in crate::redis) fn add(&mut self, script: Arc<Script>) -> Arc<Script> {
        if let Some(known) = self.recent.get(script.sha.as_bytes()) {
            return known.clone();
        }
        if self.recent_bytes >= CACHE_BYTES_MAX / 2 {
            (self.older, self.recent_bytes) = (std::mem::take(&mut self.recent), 0);
        }
        self.recent_bytes += ENTRY_BYTES + script.source.len();
        self.recent.insert(script.sha.clone().into(), script.clone());
        script
    }

    pub(in crate::redis) fn get(&mut self, sha: &[u8]) -> Option<Arc<Script>> {
        let sha = sha.to_ascii_lowercase();
        self.recent.get(&sha).cloned().or_else(|| self.older.remove(&sha).map(|script| self.add(script)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_scripts_displaces_only_unused_ones() {
        let mut cache = Cache::default();
        let script = |number: usize| Arc::new(Script::new(&format!("return {number}").into()).expect("a script"));
        let (used, unused) = (cache.add(script(1)), cache.add(script(0)));
        assert_eq!(used.sha(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        for number in 2..2 * CACHE_BYTES_MAX / ENTRY_BYTES {
            cache.add(script(number));
            assert!(cache.get(used.sha().to_uppercase().as_bytes()).is_some());
        }
        assert!(cache.get(unused.sha().as_bytes()).is_none());
    }
}
