//! Tests the autopilot planner against an in-memory model of a cluster.

mod histories;
mod model;
mod rules;
