//! A placeholder for the interpreter in builds without the `lua` feature. Such builds reject all scripts.

use rand::rngs::SmallRng;

use super::{Budget, Eval, Script};
use crate::rpc::redis::attempt::Attempt;
use crate::rpc::redis::reply::{Answer, Failure};

pub(in crate::rpc::redis) struct Interpreter;

impl Interpreter {
    pub(in crate::rpc::redis) fn new(_: Budget, _: SmallRng) -> Self {
        Self
    }

    pub(in crate::rpc::redis) fn begin_step(&mut self) {}

    pub(in crate::rpc::redis) fn run(&mut self, _: &Eval, _: &mut Attempt) -> Answer {
        Err(Failure::error("this build of mökv has no scripts"))
    }
}

pub(in crate::rpc::redis) fn check_syntax(_: &Script) -> Answer<()> {
    Err(Failure::error("this build of mökv has no scripts"))
}
