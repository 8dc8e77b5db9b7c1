//! The interpreter: Lua 5.4 in a sandbox.

#[cfg(fuzzing)]
pub(in crate::redis) mod fuzz;
mod json;
mod meter;
mod pattern;
mod source;
mod values;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, Result, StdLib, Table, Value, VmState,
};
use rand::RngExt;
use rand::rngs::SmallRng;

use self::meter::Meter;
use super::cache::sha1_hex;
use super::{Eval, Pace, Script, ScriptBudget};
use crate::redis::arguments::shown;
use crate::redis::attempt::Attempt;
use crate::redis::commands::{self, COMMANDS, Call, Effect, Kind, REDIS_VERSION};
use crate::redis::decode::ARGUMENT_BYTES;
use crate::redis::reply::{Answer, Failure, Reply};

/// Fixed cost of one `redis.call`, in Lua instructions.
const STEPS_PER_COMMAND: u64 = 100;

/// Maximum length of the error message of a failed script.
const MESSAGE_CHARS_MAX: usize = 1000;

/// Substrings of the error messages that indicate an unsupported Lua library or function.
const MISSING_FEATURES: [&str; 4] =
    ["nonexistent global variable", "attempt to call a nil value", "use redis.REPL_ALL", "in RESP2 only"];

/// A Lua interpreter that runs scripts one at a time. Each commit queue has its own interpreter.
pub(in crate::redis) struct Interpreter {
    budget: ScriptBudget,
    rng: SmallRng,
    /// The Lua state. It is created on first use, and discarded when it holds too much memory.
    sandbox: Option<Sandbox>,
    /// Tracks the budget that the scripts of one transaction share. `None` until the first of them runs.
    meter: Option<Meter>,
}

struct Sandbox {
    lua: Lua,
    run: Function,
    /// Compiled scripts by their hash. The flag is `true` for a script that declares itself read-only.
    compiled: BTreeMap<String, (Function, bool)>,
}

impl Interpreter {
    pub(in crate::redis) fn new(budget: ScriptBudget, rng: SmallRng) -> Self {
        Self { budget, rng, sandbox: None, meter: None }
    }

    /// Gives the following scripts a new budget.
    pub(in crate::redis) fn begin_step(&mut self) {
        self.meter = None;
    }

    pub(in crate::redis) fn run(&mut self, eval: &Eval, attempt: &mut Attempt) -> Answer {
        let unknown = || Failure::Command(Reply::error("NOSCRIPT No matching script. Please use EVAL."));
        let script = eval.script.as_deref().ok_or_else(unknown)?;
        let pace = script.pace();
        if pace == Pace::Runaway && self.budget.pace == Pace::Slow {
            return Err(Failure::Slow);
        }
        let sandbox = self.sandbox.take().map_or_else(|| Sandbox::new(self.budget), Ok);
        let mut sandbox = sandbox.map_err(|error| Failure::abort(format_args!("cannot start Lua: {error}")))?;
        let mut meter = self.meter.take().unwrap_or_else(|| Meter::new(self.budget));
        if pace != Pace::Quick && self.budget.pace == Pace::Quick {
            meter.shorten();
        }
        sandbox.lua.set_app_data(meter);
        // Catch panics, so that one script cannot fail the other commands in its batch.
        let answer = catch_unwind(AssertUnwindSafe(|| sandbox.eval(script, eval, attempt, self.rng.random())));
        let answer = answer
            .map_err(|_| Failure::abort("nothing was written: the script ran into a bug of mökv, see its log"))?;
        self.meter = sandbox.lua.remove_app_data();
        if let Some(meter) = &self.meter {
            script.set_pace(meter.pace(pace));
        }
        let stop = self.meter.as_mut().and_then(|meter| meter.stop.take());
        if sandbox.has_room(self.budget) {
            self.sandbox = Some(sandbox);
        }
        stop.map_or(answer, Err)
    }
}

impl Sandbox {
    fn new(budget: ScriptBudget) -> Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        let run = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(host(&lua)?)?;
        lua.set_memory_limit(budget.bytes)?;
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(budget.steps_per_check), move |lua, _| {
            meter::charge(lua, budget.steps_per_check.into()).map(|()| VmState::Continue)
        })?;
        Ok(Self { lua, run, compiled: BTreeMap::new() })
    }

    /// Returns `true` if at least half of the memory limit is free for the next script.
    fn has_room(&self, budget: ScriptBudget) -> bool {
        let is_small = || self.lua.used_memory() < budget.bytes / 2;
        is_small() || (self.lua.gc_collect().is_ok() && is_small())
    }

    fn eval(&mut self, script: &Script, eval: &Eval, attempt: &mut Attempt, seed: i64) -> Answer {
        let lua = &self.lua;
        if !self.compiled.contains_key(script.sha()) {
            self.compiled.insert(script.sha().into(), compile(lua, script)?);
        }
        let (function, declares_read_only) = &self.compiled[script.sha()];
        let is_read_only = eval.is_read_only || *declares_read_only;
        let list = |words: &[Bytes]| {
            let table = lua.create_table_with_capacity(words.len(), 0)?;
            words.iter().try_for_each(|word| table.raw_push(lua.create_string(word)?)).map(|()| table)
        };
        let ran = lua.scope(|scope| {
            let commands = scope.create_function_mut(|lua, words| command(lua, &words, eval, is_read_only, attempt))?;
            let (keys, arguments) = eval.arguments.split_at(eval.keys);
            match self.run.call((function, list(keys)?, list(arguments)?, commands, seed))? {
                (true, result) => values::to_reply(lua, &result, 0).map(Ok),
                (false, failure) => Ok(Err(values::argument(&failure).unwrap_or_else(|| "unknown error".into()))),
            }
        });
        let text = match ran {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(text)) => String::from_utf8_lossy(&text).into_owned(),
            Err(error) => {
                drop(meter::check(lua, is_out_of_memory(&error)));
                message(&error)
            }
        };
        let text: String = text.chars().take(MESSAGE_CHARS_MAX).collect();
        let has_code = text
            .split(' ')
            .next()
            .is_some_and(|code| !code.is_empty() && code.bytes().all(|byte| byte.is_ascii_uppercase()));
        if !has_code && MISSING_FEATURES.iter().any(|part| text.contains(part)) {
            return Err(Failure::abort(format_args!("nothing was written: {text} script: {}", script.sha())));
        }
        Ok(Reply::Error(format!("{}{text} script: {}", if has_code { "" } else { "ERR " }, script.sha())))
    }
}

/// Returns the functions that `sandbox.lua` needs from Rust.
fn host(lua: &Lua) -> Result<Table> {
    let check = |lua: &Lua, failure: Value| {
        let is_out_of_memory = match &failure {
            Value::Error(error) => is_out_of_memory(error),
            other => other.as_string().is_some_and(|text| *text == "not enough memory"),
        };
        meter::check(lua, is_out_of_memory)
    };
    let sha1hex = |lua: &Lua, text: LuaString| {
        meter::charge_copy(lua, text.as_bytes().len()).map(|()| sha1_hex(&text.as_bytes()))
    };
    let log = |_: &Lua, text: LuaString| {
        tracing::debug!(text = shown(&text.as_bytes()), "a script called redis.log");
        Ok(())
    };
    let host = lua.create_table_from([
        ("find", lua.create_function(pattern::find)?),
        ("parse_unsigned", lua.create_function(values::parse_unsigned)?),
        ("check", lua.create_function(check)?),
        ("message", lua.create_function(|_, error: Error| Ok(message(&error)))?),
        ("sha1hex", lua.create_function(sha1hex)?),
        ("log", lua.create_function(log)?),
        ("encode", lua.create_function(json::encode)?),
        ("decode", lua.create_function(json::decode)?),
    ])?;
    host.raw_set("version", REDIS_VERSION)?;
    host.raw_set("null", Value::NULL).map(|()| host)
}

/// `redis.pcall`: runs a command, and returns its reply or its error.
fn command(lua: &Lua, words: &MultiValue, eval: &Eval, is_read_only: bool, attempt: &mut Attempt) -> Result<Value> {
    let bytes = words.iter().map(|word| ARGUMENT_BYTES + word.as_string().map_or(0, |text| text.as_bytes().len()));
    meter::charge_copy(lua, bytes.sum())?;
    let before = attempt.used_bytes();
    let reply = match parse_call(words, eval, is_read_only).and_then(|call| call.run(attempt)) {
        Ok(reply) | Err(Failure::Command(reply)) => reply,
        Err(failure) => return meter::stop(lua, failure).map(|()| Value::Nil),
    };
    meter::charge(lua, STEPS_PER_COMMAND + meter::steps_to_copy(attempt.used_bytes() - before))?;
    values::from_reply(lua, &reply)
}

fn parse_call(words: &MultiValue, eval: &Eval, is_read_only: bool) -> Answer<Call> {
    let words: Option<Vec<_>> = words.iter().map(values::argument).collect();
    let words = words.ok_or_else(|| Failure::error("Lua redis lib command arguments must be strings or integers"))?;
    let name =
        words.first().ok_or_else(|| Failure::error("Please specify at least one argument for this redis lib call"))?;
    // An unsupported command also rolls back the script's earlier writes, because they may be an incomplete change,
    // such as a debit without its credit.
    let missing = |reason| Failure::abort(format_args!("{reason}. The script was stopped, and nothing was written"));
    let command = &COMMANDS[commands::find(name).ok_or_else(|| missing(commands::unknown(name)))?];
    command
        .check_arity(words.len())
        .map_err(|_| Failure::error("Wrong number of args calling Redis command from script"))?;
    match command.kind {
        Kind::Data(Effect::Writes, _) if is_read_only => {
            Err(Failure::error("Write commands are not allowed from read-only scripts."))
        }
        Kind::Data(effect, run) => Ok(Call { name: command.name, effect, run, database: eval.database, words }),
        Kind::Pipelined(_) | Kind::Control(_) => {
            Err(missing(format!("This Redis command is not allowed from script: {}", command.name)))
        }
    }
}

/// Compiles a script. Also returns `true` if the script declares itself read-only.
fn compile(lua: &Lua, script: &Script) -> Answer<(Function, bool)> {
    let (text, is_read_only) = source::prepare(&script.source)?;
    // Compile with an empty environment, so that Lua's real globals are unreachable. The sandbox passes in its own.
    let empty = lua.create_table().map_err(Failure::error)?;
    let chunk = lua.load(text).set_environment(empty).set_name("@user_script").set_mode(ChunkMode::Text);
    chunk.into_function().map(|function| (function, is_read_only)).map_err(|error| {
        drop(meter::check(lua, is_out_of_memory(&error)));
        Failure::error(format_args!("Error compiling script (new function): {}", message(&error)))
    })
}

pub(in crate::redis) fn check_syntax(script: &Script) -> Answer<()> {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::default()).map_err(Failure::error)?;
    compile(&lua, script).map(drop)
}

fn cause(error: &Error) -> &Error {
    match error {
        Error::CallbackError { cause: inner, .. } | Error::BadArgument { cause: inner, .. } => cause(inner),
        other => other,
    }
}

fn is_out_of_memory(error: &Error) -> bool {
    matches!(cause(error), Error::MemoryError(_))
}

fn message(error: &Error) -> String {
    match cause(error) {
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => {
            message.lines().next().unwrap_or_default().into()
        }
        other => other.to_string(),
    }
}
