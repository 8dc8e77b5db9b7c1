//! Tests that run the `mokv` binary. They are one binary, which builds faster than several.

#![allow(missing_docs)]

mod cli;
mod etcd;
mod faults;
mod launcher;
mod support;
