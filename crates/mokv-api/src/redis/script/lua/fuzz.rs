//! Entry points for fuzzing the parts of Lua that we wrote. Each runs a script in the real sandbox, without a store.

use bytes::Bytes;
use mlua::{MultiValue, Result, Value};

use super::{Meter, Sandbox, Script, ScriptBudget, compile, values};

/// Fuzzes the translation of a script from Lua 5.1 to Lua 5.4, and runs the translated script.
pub fn fuzz_lua_source(source: &[u8]) {
    drop(run(source, &[]));
}

/// Fuzzes the pattern matcher. The input's first line is the pattern, and the rest is the text.
pub fn fuzz_lua_pattern(input: &[u8]) {
    let source = b"
        local pattern, text = ARGV[1], ARGV[2] or ''
        for _ in text:gmatch(pattern) do end
        return {text:find(pattern), text:match(pattern, 2), text:gsub(pattern, '%0'), text:gsub(text, pattern)}";
    drop(run(source, &input.splitn(2, |byte| *byte == b'\n').collect::<Vec<_>>()));
}

/// Fuzzes `cjson.decode`, and `cjson.encode` with its result.
pub fn fuzz_lua_json(text: &[u8]) {
    drop(run(b"return cjson.encode(cjson.decode(ARGV[1]))", &[text]));
}

fn run(source: &[u8], arguments: &[&[u8]]) -> Result<()> {
    let Sandbox { lua, run, .. } = Sandbox::new(ScriptBudget::QUICK).expect("the sandbox should start");
    lua.set_app_data(Meter::new(ScriptBudget::QUICK));
    let compiled = Script::new(&Bytes::copy_from_slice(source)).and_then(|script| compile(&lua, &script));
    let Ok((function, _)) = compiled else { return Ok(()) };
    let arguments = arguments.iter().map(|argument| lua.create_string(argument)).collect::<Result<Vec<_>>>()?;
    let commands = lua.create_function(|_, _: MultiValue| Ok(false))?;
    let (_, result): (bool, Value) = run.call((function, lua.create_table()?, arguments, commands, 0))?;
    values::to_reply(&lua, &result, 0).map(drop)
}
