//! The streams that carry confirmation rounds to the other voters.
//!
//! A round never waits for a connection. It uses the streams that are open, and the others open in the background.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::{BoxTask, Tasks};
use mokv_base::types::{NodeId, first_done};
use mokv_proto::internal::{ConfirmRequest, ConfirmResponse};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::peer::{Caller, ConnectionClass, Peer, PeerNetwork, RpcTarget};

/// Maximum number of requests that one voter may leave unanswered. It then gets no more until it answers.
const UNANSWERED_MAX: usize = 256;

/// Timeout for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause after a stream has failed, before it may be opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(250);

/// Receives the answers of one round, each with its sender. A broken stream counts as a refusal.
pub(crate) type Answers = mpsc::UnboundedSender<(NodeId, ConfirmResponse)>;

/// One stream to each voter that this node asks.
pub(crate) struct RoundStreams {
    /// Passes new streams to the task that runs all of them. A task for each would make tokio wake a second thread.
    opened: mpsc::UnboundedSender<BoxTask>,
    caller: Caller,
    peers: Arc<dyn PeerNetwork>,
    streams: Arc<Mutex<BTreeMap<NodeId, VoterStream>>>,
}

#[derive(Default)]
struct VoterStream {
    /// `None` while the stream opens, and during the pause after a failure.
    requests: Option<mpsc::UnboundedSender<ConfirmRequest>>,
    /// The rounds that await this voter's answer, in the order in which they were sent.
    unanswered: VecDeque<(u64, Answers)>,
}

impl RoundStreams {
    pub(crate) fn new(tasks: Tasks, caller: Caller, peers: Arc<dyn PeerNetwork>) -> Self {
        let (opened, mut new) = mpsc::unbounded_channel();
        tasks.spawn(async move {
            let mut running = Vec::new();
            loop {
                tokio::select! {
                    biased;
                    () = first_done(&mut running) => {}
                    stream = new.recv() => match stream {
                        Some(stream) => running.push(stream),
                        None => return,
                    },
                }
            }
        });
        Self { opened, caller, peers, streams: Arc::default() }
    }

    /// Sends `request` to `voter`. Returns `false` if the stream is not open or is backed up.
    pub(crate) fn ask(&self, voter: NodeId, rpc_addr: &str, request: ConfirmRequest, answers: &Answers) -> bool {
        let mut streams = self.streams.locked();
        let Some(stream) = streams.get_mut(&voter) else {
            streams.insert(voter, VoterStream::default());
            drop(streams);
            let target = RpcTarget { node_id: Some(voter), rpc_addr: rpc_addr.to_owned() };
            let peer = self.peers.peer(&self.caller, &target, ConnectionClass::Confirm);
            drop(self.opened.send(Box::pin(run(self.streams.clone(), voter, peer))));
            return false;
        };
        let is_sent = stream.unanswered.len() < UNANSWERED_MAX
            && stream.requests.as_ref().is_some_and(|requests| requests.send(request).is_ok());
        if is_sent {
            stream.unanswered.push_back((request.number, answers.clone()));
        }
        is_sent
    }
}

/// Opens the stream to `voter`, and passes its answers to their rounds until it breaks.
async fn run(streams: Arc<Mutex<BTreeMap<NodeId, VoterStream>>>, voter: NodeId, peer: Arc<dyn Peer>) {
    let (requests, mut queued) = mpsc::unbounded_channel();
    let queued = stream::poll_fn(move |context| queued.poll_recv(context));
    if let Ok(Ok(mut answers)) = timeout(OPEN_TIMEOUT, peer.confirm(queued.boxed())).await {
        streams.locked().entry(voter).or_default().requests = Some(requests);
        while let Some(Ok(answer)) = answers.next().await {
            let mut streams = streams.locked();
            let unanswered = &mut streams.entry(voter).or_default().unanswered;
            if let Some((_, latest)) = unanswered.back().filter(|_| mutant!(AnswerOfEarlierRound)) {
                drop(latest.send((voter, answer.clone())));
            }
            match unanswered.pop_front().filter(|(number, _)| *number == answer.number) {
                Some((_, round)) => drop(round.send((voter, answer))),
                None => break,
            }
        }
    }
    let broken = streams.locked().insert(voter, VoterStream::default());
    for (_, round) in broken.into_iter().flat_map(|stream| stream.unanswered) {
        drop(round.send((voter, ConfirmResponse::default())));
    }
    sleep(REOPEN_AFTER).await;
    streams.locked().remove(&voter);
}
