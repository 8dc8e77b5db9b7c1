//! Commands on keys. They can run on their own, in a transaction, or in a script.

pub(super) mod expiry;
pub(super) mod keys;
pub(super) mod strings;

use bytes::Bytes;

use super::arguments::Database;
use super::attempt::{Attempt, Value};
use super::reply::{Answer, Failure, Reply};

/// What a command runs with.
pub(super) struct Context<'a> {
    pub(super) attempt: &'a mut Attempt,
    pub(super) database: Database,
    /// The command's name, in lowercase.
    pub(super) name: &'static str,
}

/// The function that implements a command. It receives the arguments without the command's name.
pub(super) type Run = fn(&mut Context<'_>, &[Bytes]) -> Answer;

impl Context<'_> {
    fn get(&mut self, name: &Bytes) -> Answer<Option<Value>> {
        self.attempt.get(&self.database.key(name))
    }

    fn bytes(&mut self, name: &Bytes) -> Answer<Option<Bytes>> {
        Ok(self.get(name)?.map(|value| value.bytes))
    }

    /// Stores a value. If its time to live is zero, deletes the key instead.
    fn put(&mut self, name: &Bytes, value: Value) -> Answer<()> {
        let key = self.database.key(name);
        let value = self.attempt.keeping_lease(&key, value);
        self.attempt.put(&key, Some(value).filter(|value| value.ttl.is_none_or(|ttl| ttl.millis > 0)))
    }

    /// Deletes a key, and returns its value.
    fn take(&mut self, name: &Bytes) -> Answer<Option<Value>> {
        let value = self.get(name)?;
        if value.is_some() {
            self.attempt.put(&self.database.key(name), None)?;
        }
        Ok(value)
    }
}

pub(super) fn ping(_: &mut Context<'_>, arguments: &[Bytes]) -> Answer {
    match arguments {
        [] => Ok(Reply::status("PONG")),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err(Failure::arity("ping")),
    }
}

pub(super) fn time(context: &mut Context<'_>, _: &[Bytes]) -> Answer {
    let now = context.attempt.report_time();
    Ok(Reply::Array(vec![Reply::text(now.as_secs().to_string()), Reply::text(now.subsec_micros().to_string())]))
}
