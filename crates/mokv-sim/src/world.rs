//! The components of a simulation run.

use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::trace::Trace;

/// Gives a test scenario access to the components of a simulation run.
#[derive(Clone)]
pub struct World {
    /// The simulated cluster.
    pub cluster: Cluster,
    /// Records the history of client calls.
    pub recorder: Recorder,
    /// The event trace, which also records invariant violations.
    pub trace: Trace,
}
