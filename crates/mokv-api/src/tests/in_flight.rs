//! Tests that a pipeline stops reading requests at its limits.

use futures_util::{FutureExt, StreamExt, stream};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::{PipelineOperation, PipelineRequest};
use tokio::sync::watch;

use super::{Running, Setup, get, of, set};
use crate::kv::operations::Operations;
use crate::kv::pipeline;

/// The server stops reading requests at the in-flight limit, but eventually processes all of them.
#[tokio::test]
async fn in_flight_operations_are_limited() {
    const MESSAGES: usize = 30;
    const OPERATIONS: usize = 1000;
    let server = Running::start(Setup::leaderless()).await;
    let (taken, messages_taken) = watch::channel(0);
    let message = |number: usize| {
        let reads = (0..OPERATIONS).map(|n| PipelineOperation {
            number: (number * OPERATIONS + n) as u64,
            ..of(Operation::Get(get(&format!("key-{n}"))))
        });
        PipelineRequest { operations: reads.collect() }
    };
    let requests = stream::iter(0..MESSAGES).map(move |number| {
        taken.send_modify(|taken| *taken += 1);
        Ok(message(number))
    });
    let (_stop, stopping) = watch::channel(false);
    let mut answers = pipeline::answers(Operations::new(server.gate()), requests, None, stopping);
    assert!(answers.next().now_or_never().is_none(), "nothing can be answered yet");
    assert_eq!(*messages_taken.borrow(), 5, "the fifth message reaches 4096 operations");
    let answered: usize = answers.map(|answer| answer.expect("answer").results.len()).fold(0, async |a, b| a + b).await;
    assert_eq!(answered, MESSAGES * OPERATIONS);
}

#[tokio::test]
async fn in_flight_bytes_are_limited() {
    let server = Running::start(Setup::leaderless()).await;
    let (taken, messages_taken) = watch::channel(0);
    let requests = stream::iter(0..20_u64).map(move |number| {
        taken.send_modify(|taken| *taken += 1);
        let set = of(Operation::Set(set("k", vec![0; 1 << 20])));
        Ok(PipelineRequest { operations: vec![PipelineOperation { number, ..set }] })
    });
    let (_stop, stopping) = watch::channel(false);
    let mut answers = pipeline::answers(Operations::new(server.gate()), requests, None, stopping);
    assert!(answers.next().now_or_never().is_none(), "nothing can be answered yet");
    assert_eq!(*messages_taken.borrow(), 8, "8 MiB");
    let answered: usize = answers.map(|answer| answer.expect("answer").results.len()).fold(0, async |a, b| a + b).await;
    assert_eq!(answered, 20);
}
