//! The table of commands.

use bytes::Bytes;

use super::arguments::{Database, shown};
use super::attempt::Attempt;
use super::data::{self, Context, Run, expiry, keys, strings};
use super::reply::{Answer, Failure};

/// The Redis version that mökv reports. Clients use it to decide which commands to send. Valkey reports the same version.
pub(super) const REDIS_VERSION: &str = "7.2.4";

/// Whether a command may read or write keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    None,
    Reads,
    Writes,
}

/// Commands that are handled immediately, without waiting for earlier commands on the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pipelined {
    Discard,
    Eval,
    Exec,
    Flush,
    Multi,
    Quit,
}

/// Commands that run only after all earlier commands on the connection have finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Auth,
    Client,
    Cluster,
    Command,
    Config,
    DbSize,
    /// `DEL` or `UNLINK` with many keys.
    DeleteMany,
    Function,
    Hello,
    /// Answers `OK`, and changes nothing.
    Ignored,
    Info,
    Keys,
    Reset,
    Role,
    Scan,
    Script,
    Select,
    Sentinel,
    /// Adds or removes subscriptions.
    Subscribe,
    Unwatch,
    Wait,
    Watch,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    Data(Effect, Run),
    Pipelined(Pipelined),
    Control(Control),
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    /// The number of words, including the name. As in Redis, `-n` means at least `n`.
    pub(super) arity: i8,
    pub(super) kind: Kind,
}

const fn data(name: &'static str, arity: i8, effect: Effect, run: Run) -> Command {
    Command { name, arity, kind: Kind::Data(effect, run) }
}

const fn pipelined(name: &'static str, arity: i8, which: Pipelined) -> Command {
    Command { name, arity, kind: Kind::Pipelined(which) }
}

const fn control(name: &'static str, arity: i8, control: Control) -> Command {
    Command { name, arity, kind: Kind::Control(control) }
}

/// All commands, sorted by name.
pub(super) static COMMANDS: &[Command] = &[
    data("append", 3, Effect::Writes, strings::append),
    control("auth", -2, Control::Auth),
    control("client", -2, Control::Client),
    control("cluster", -2, Control::Cluster),
    control("command", -1, Control::Command),
    control("config", -2, Control::Config),
    data("copy", -3, Effect::Writes, keys::copy),
    control("dbsize", 1, Control::DbSize),
    data("decr", 2, Effect::Writes, strings::incr),
    data("decrby", 3, Effect::Writes, strings::incr),
    data("del", -2, Effect::Writes, keys::del),
    data("delex", -2, Effect::Writes, keys::delex),
    data("delifeq", 3, Effect::Writes, keys::delex),
    pipelined("discard", 1, Pipelined::Discard),
    data("echo", 2, Effect::None, data::ping),
    pipelined("eval", -3, Pipelined::Eval),
    pipelined("eval_ro", -3, Pipelined::Eval),
    pipelined("evalsha", -3, Pipelined::Eval),
    pipelined("evalsha_ro", -3, Pipelined::Eval),
    pipelined("exec", 1, Pipelined::Exec),
    data("exists", -2, Effect::Reads, keys::exists),
    data("expire", -3, Effect::Writes, expiry::expire),
    data("expireat", -3, Effect::Writes, expiry::expire),
    data("expiretime", 2, Effect::Reads, expiry::ttl),
    pipelined("flushall", -1, Pipelined::Flush),
    pipelined("flushdb", -1, Pipelined::Flush),
    control("function", -2, Control::Function),
    data("get", 2, Effect::Reads, strings::get),
    data("getdel", 2, Effect::Writes, strings::getdel),
    data("getex", -2, Effect::Writes, expiry::getex),
    data("getrange", 4, Effect::Reads, strings::getrange),
    data("getset", 3, Effect::Writes, strings::getset),
    control("hello", -1, Control::Hello),
    data("incr", 2, Effect::Writes, strings::incr),
    data("incrby", 3, Effect::Writes, strings::incr),
    data("incrbyfloat", 3, Effect::Writes, strings::incrbyfloat),
    control("info", -1, Control::Info),
    control("keys", 2, Control::Keys),
    data("mget", -2, Effect::Reads, strings::mget),
    data("mset", -3, Effect::Writes, strings::mset),
    data("msetnx", -3, Effect::Writes, strings::msetnx),
    pipelined("multi", 1, Pipelined::Multi),
    data("persist", 2, Effect::Writes, expiry::persist),
    data("pexpire", -3, Effect::Writes, expiry::expire),
    data("pexpireat", -3, Effect::Writes, expiry::expire),
    data("pexpiretime", 2, Effect::Reads, expiry::ttl),
    data("ping", -1, Effect::None, data::ping),
    data("psetex", 4, Effect::Writes, strings::setex),
    control("psubscribe", -2, Control::Subscribe),
    data("pttl", 2, Effect::Reads, expiry::ttl),
    control("punsubscribe", -1, Control::Subscribe),
    pipelined("quit", -1, Pipelined::Quit),
    control("readonly", 1, Control::Ignored),
    control("readwrite", 1, Control::Ignored),
    data("rename", 3, Effect::Writes, keys::rename),
    data("renamenx", 3, Effect::Writes, keys::rename),
    control("reset", 1, Control::Reset),
    control("role", 1, Control::Role),
    control("scan", -2, Control::Scan),
    control("script", -2, Control::Script),
    control("select", 2, Control::Select),
    control("sentinel", -2, Control::Sentinel),
    data("set", -3, Effect::Writes, strings::set),
    data("setex", 4, Effect::Writes, strings::setex),
    data("setnx", 3, Effect::Writes, strings::msetnx),
    data("setrange", 4, Effect::Writes, strings::setrange),
    data("strlen", 2, Effect::Reads, strings::strlen),
    control("subscribe", -2, Control::Subscribe),
    data("substr", 4, Effect::Reads, strings::getrange),
    data("time", 1, Effect::None, data::time),
    data("touch", -2, Effect::Reads, keys::exists),
    data("ttl", 2, Effect::Reads, expiry::ttl),
    data("type", 2, Effect::Reads, keys::type_of),
    data("unlink", -2, Effect::Writes, keys::del),
    control("unsubscribe", -1, Control::Subscribe),
    control("unwatch", 1, Control::Unwatch),
    control("wait", 3, Control::Wait),
    control("watch", -2, Control::Watch),
];

/// Returns the index in [`COMMANDS`] of the command called `name`, ignoring case.
pub(super) fn find(name: &[u8]) -> Option<usize> {
    COMMANDS.binary_search_by(|command| command.name.bytes().cmp(name.iter().map(u8::to_ascii_lowercase))).ok()
}

/// Returns the error message for an unsupported command.
pub(super) fn unknown(name: &[u8]) -> String {
    format!(
        "unknown command '{}': mökv has strings only, and no pub/sub. docs/redis.md lists its commands",
        shown(name)
    )
}

impl Command {
    pub(super) fn check_arity(&self, words: usize) -> Answer<()> {
        let needed = usize::from(self.arity.unsigned_abs());
        if words == needed || (self.arity < 0 && words > needed) { Ok(()) } else { Err(Failure::arity(self.name)) }
    }
}

/// A data command, such as `GET` or `SET`, with its arguments. The argument count has been checked.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) name: &'static str,
    pub(super) effect: Effect,
    pub(super) run: Run,
    pub(super) database: Database,
    /// The name as the client sent it, and the arguments.
    pub(super) words: Vec<Bytes>,
}

impl Call {
    pub(super) fn run(&self, attempt: &mut Attempt) -> Answer {
        (self.run)(&mut Context { attempt, database: self.database, name: self.name }, &self.words[1..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_found_and_documented() {
        let page = include_str!("../../../../docs/redis.md");
        for (index, command) in COMMANDS.iter().enumerate() {
            let name = command.name.to_uppercase();
            assert_eq!(find(name.as_bytes()), Some(index), "{name}");
            assert!(page.contains(&format!("`{name}`")) || page.contains(&format!("`{name} ")), "{name}");
        }
        assert_eq!(find(b"lpush"), None);
    }
}
