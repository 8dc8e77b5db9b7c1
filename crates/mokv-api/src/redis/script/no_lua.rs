//! A placeholder for the interpreter in builds without the `lua` feature. Such builds reject all scripts.

use rand::rngs::SmallRng;

use super::{Eval, Script, ScriptBudget};
use crate::redis::attempt::Attempt;
use crate::redis::reply::{Answer, Failure};

pub(in crate::redis) struct Interpreter;

impl Interpreter {
    pub(in crate::redis) fn new(_: ScriptBudget, _: SmallRng) -> Self {
        Self
    }

    pub(in crate::redis) fn begin_step(&mut self) {}

    pub(in crate::redis) fn run(&mut self, _: &Eval, _: &mut Attempt) -> Answer {
        Err(Failure::error("this build of mökv has no scripts"))
    }
}

pub(in crate::redis) fn check_syntax(_: &Script) -> Answer<()> {
    Err(Failure::error("this build of mökv has no scripts"))
}
