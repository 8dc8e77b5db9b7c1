//! Runs read-only commands, which need no commit.
//!
//! A command reads all its keys from one snapshot, which can take ten milliseconds. So large reads run on another
//! thread. Otherwise, a thousand of them would delay lease renewals by seconds.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::node::{CallError, Fresh, Gate};
use crate::rpc::redis::attempt::Attempt;
use crate::rpc::redis::reply::Reply;
use crate::rpc::redis::step::Step;

/// Maximum size of the replies to one batch of reads. They are sent before further reads run.
const READ_BYTES_MAX: usize = 1 << 20;

/// Estimated CPU cost of reading one key. The unit is the cost of formatting one byte.
const KEY_WORK: usize = 64;

/// The result of a batch of reads.
struct Batch {
    replies: Vec<Reply>,
    /// The possibly expired keys that each step has read, with the index of its reply. That reply must not be sent
    /// before the leader has said whether the keys have expired.
    overdue: Vec<(usize, Vec<Bytes>)>,
}

/// Runs one or more steps, starting at index `first`, and returns their replies.
pub(super) async fn run(
    gate: &Gate,
    fresh: Fresh,
    steps: &Arc<Vec<Step>>,
    first: usize,
) -> Result<Vec<Reply>, CallError> {
    let Batch { mut replies, overdue } = compute(gate, fresh, steps, first..steps.len()).await?;
    if overdue.is_empty() {
        return Ok(replies);
    }
    let keys: Vec<Bytes> = overdue.iter().flat_map(|(_, keys)| keys).cloned().collect();
    if let Err(error) = Box::pin(gate.expire(&keys)).await.map_err(Reply::from) {
        overdue.iter().for_each(|(step, _)| replies[*step] = error.clone());
        return Ok(replies);
    }
    let answered = first..first + replies.len();
    // Free the first replies, because the second run may have to wait for a thread.
    drop((replies, overdue, keys));
    Ok(compute(gate, fresh, steps, answered).await?.replies)
}

/// Runs the steps in `range`. If they read many keys, they run on another thread.
async fn compute(gate: &Gate, fresh: Fresh, steps: &Arc<Vec<Step>>, range: Range<usize>) -> Result<Batch, CallError> {
    let work = steps[range.clone()].iter().map(Step::reads_max).sum::<usize>() * KEY_WORK;
    let (own_gate, steps) = (gate.clone(), steps.clone());
    gate.budget().compute(work, move || read(&own_gate, fresh, &steps[range])).await
}

/// Runs `steps` in order. Stops early once the replies reach [`READ_BYTES_MAX`].
fn read(gate: &Gate, fresh: Fresh, steps: &[Step]) -> Batch {
    let (mut attempt, mut bytes, mut overdue) = (Attempt::new(gate, fresh), 0, Vec::new());
    let run = |(index, step): (usize, &Step)| {
        let reply = (bytes < READ_BYTES_MAX).then(|| step.run(&mut attempt, None).unwrap_or_else(Reply::from))?;
        if !attempt.step_overdue().is_empty() {
            overdue.push((index, attempt.step_overdue().to_vec()));
        }
        attempt.roll_back();
        bytes += reply.bytes();
        Some(reply)
    };
    Batch { replies: steps.iter().enumerate().map_while(run).collect(), overdue }
}
