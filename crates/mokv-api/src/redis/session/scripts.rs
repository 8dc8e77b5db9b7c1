//! `EVAL`, `EVALSHA` and `SCRIPT`.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::Session;
use super::about::unknown_subcommand;
use crate::redis::arguments::{integer, keyword};
use crate::redis::decode::Request;
use crate::redis::remembered::SCRIPT_TIMEOUT;
use crate::redis::reply::{Answer, Failure, OK, Reply};
use crate::redis::script::{self, Eval, Script};

impl Session {
    fn check_has_scripts(&self) -> Answer<()> {
        match self.server.options.has_scripts {
            true if cfg!(feature = "lua") => Ok(()),
            true => Err(Failure::error("this build of mökv has no scripts: build it with the feature lua")),
            false => Err(Failure::error("scripts are turned off on this node (redis-scripts)")),
        }
    }

    /// If `request` calls a script that this node lacks, returns the script's hash.
    pub(in crate::redis) fn missing_script(&mut self, request: &Request) -> Option<Bytes> {
        let Request::Words(words) = request else { return None };
        let [name, sha, _, ..] = &words[..] else { return None };
        let is_call = ["evalsha", "evalsha_ro"].iter().any(|call| name.eq_ignore_ascii_case(call.as_bytes()));
        let may_call = is_call && self.is_admitted() && self.check_has_scripts().is_ok();
        (may_call && self.user().remembered.scripts().get(sha).is_none()).then(|| sha.clone())
    }

    /// Gets a script from another node, if one has it.
    pub(in crate::redis) async fn fetch_script(&mut self, sha: &Bytes) {
        self.user().remembered.fetch_script(sha, Instant::now() + SCRIPT_TIMEOUT).await;
    }

    /// Prepares `EVAL`, `EVALSHA`, or one of their read-only forms.
    pub(super) fn eval(&mut self, name: &str, mut words: Vec<Bytes>) -> Answer<Eval> {
        self.check_has_scripts()?;
        let keys =
            usize::try_from(integer(&words[2])?).map_err(|_| Failure::error("Number of keys can't be negative"))?;
        if keys > words.len() - 3 {
            return Err(Failure::error("Number of keys can't be greater than number of args"));
        }
        let script = match name.starts_with("evalsha") {
            true => self.user().remembered.scripts().get(&words[1]),
            false => Some(self.user().remembered.scripts().add(Arc::new(Script::new(&words[1])?))),
        };
        words.drain(..3);
        Ok(Eval { script, keys, arguments: words, database: self.database, is_read_only: name.ends_with("_ro") })
    }

    pub(super) async fn script(&mut self, arguments: &[Bytes]) -> Answer {
        self.check_has_scripts()?;
        let remembered = self.user().remembered.clone();
        match (&*keyword(&arguments[0]), &arguments[1..]) {
            ("load", [source]) => {
                let script = Arc::new(Script::new(source)?);
                let is_known = remembered.scripts().get(script.sha().as_bytes()).is_some();
                if !is_known {
                    let checked = script.clone();
                    let checked = self.budget.connection().compute(move || script::check_syntax(&checked)).await;
                    checked.ok_or_else(|| Failure::error("the node is stopping"))??;
                    remembered.load_script(script.clone()).await;
                }
                Ok(Reply::text(script.sha()))
            }
            ("exists", shas @ [_, ..]) => {
                let deadline = Instant::now() + SCRIPT_TIMEOUT;
                for sha in shas {
                    remembered.fetch_script(sha, deadline).await;
                }
                let mut scripts = remembered.scripts();
                Ok(Reply::Array(shas.iter().map(|sha| scripts.get(sha).is_some().into()).collect()))
            }
            ("flush", options) if super::is_flush_mode(options) => {
                remembered.flush_scripts().await;
                Ok(OK)
            }
            _ => Err(unknown_subcommand("SCRIPT", arguments)),
        }
    }
}
