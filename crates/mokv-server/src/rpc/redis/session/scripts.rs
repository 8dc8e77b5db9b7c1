//! `EVAL`, `EVALSHA` and `SCRIPT`.

use std::sync::Arc;

use bytes::Bytes;

use super::Session;
use super::about::unknown_subcommand;
use crate::rpc::redis::arguments::{integer, keyword};
use crate::rpc::redis::reply::{Answer, Failure, OK, Reply};
use crate::rpc::redis::script::{self, Eval, Script};

impl Session {
    fn check_has_scripts(&self) -> Answer<()> {
        match self.server.options.has_scripts {
            true if cfg!(feature = "lua") => Ok(()),
            true => Err(Failure::error("this build of mökv has no scripts: build it with the feature lua")),
            false => Err(Failure::error("scripts are turned off on this node (redis-scripts)")),
        }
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
            true => self.user().scripts().get(&words[1]),
            false => Some(self.user().scripts().add(Arc::new(Script::new(&words[1])?))),
        };
        words.drain(..3);
        Ok(Eval { script, keys, arguments: words, database: self.database, is_read_only: name.ends_with("_ro") })
    }

    pub(super) async fn script(&mut self, arguments: &[Bytes]) -> Answer {
        self.check_has_scripts()?;
        match (&*keyword(&arguments[0]), &arguments[1..]) {
            ("load", [source]) => {
                let script = Arc::new(Script::new(source)?);
                if self.user().scripts().get(script.sha().as_bytes()).is_none() {
                    let checked = script.clone();
                    let checked = self.budget.connection().compute(move || script::check_syntax(&checked)).await;
                    checked.ok_or_else(|| Failure::error("the node is stopping"))??;
                }
                Ok(Reply::text(self.user().scripts().add(script).sha()))
            }
            ("exists", shas @ [_, ..]) => {
                let mut scripts = self.user().scripts();
                Ok(Reply::Array(shas.iter().map(|sha| scripts.get(sha).is_some().into()).collect()))
            }
            ("flush", options) if super::is_flush_mode(options) => {
                *self.user().scripts() = script::Cache::default();
                Ok(OK)
            }
            _ => Err(unknown_subcommand("SCRIPT", arguments)),
        }
    }
}
