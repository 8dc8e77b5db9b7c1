//! Tracks the health of the local node, as described in the Lifeguard paper.
//!
//! A node whose probes time out, or that peers wrongly suspect, is probably slow or partitioned itself. The worse its
//! health score, the longer the node waits for an ack before it suspects a peer.

use std::time::Duration;

/// The local node's health score. Zero means healthy, and higher is worse.
#[derive(Debug)]
pub(super) struct Awareness {
    score: u32,
    /// Exclusive upper bound of the health score.
    limit: u32,
}

impl Awareness {
    pub(super) fn new(limit: u32) -> Self {
        Self { score: 0, limit: limit.max(1) }
    }

    pub(super) fn score(&self) -> u32 {
        self.score
    }

    /// Adds `delta` to the health score and clamps the result to the valid range. A positive `delta` means worse
    /// health.
    pub(super) fn change(&mut self, delta: i64) {
        let score = (i64::from(self.score) + delta).clamp(0, i64::from(self.limit) - 1);
        self.score = u32::try_from(score).expect("the score was clamped to a u32 limit");
    }

    /// Scales a timeout by the health score, so that an unhealthy node waits longer.
    pub(super) fn scaled(&self, duration: Duration) -> Duration {
        duration * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_is_clamped_and_scales_timeouts() {
        let mut awareness = Awareness::new(8);
        awareness.change(-1);
        assert_eq!(awareness.score(), 0);
        assert_eq!(awareness.scaled(Duration::from_secs(1)), Duration::from_secs(1));
        awareness.change(3);
        assert_eq!(awareness.score(), 3);
        assert_eq!(awareness.scaled(Duration::from_secs(1)), Duration::from_secs(4));
        awareness.change(100);
        assert_eq!(awareness.score(), 7);
        awareness.change(-1);
        assert_eq!(awareness.score(), 6);
    }
}
