//! Tests of the crate's public interface. They are one binary, which builds faster than several.

#![allow(missing_docs)]

mod interop;
mod pool;
mod sim;
mod wire;
