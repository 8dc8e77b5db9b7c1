//! What all layers of the mökv server share. `ARCHITECTURE.md` describes the layers.

#[doc(hidden)]
pub mod problems;

#[doc(hidden)]
pub mod types;

#[doc(hidden)]
pub mod environment;
