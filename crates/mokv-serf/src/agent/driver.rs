//! The driver task, which owns the `Serf` state machine. The driver feeds in network input, timer ticks and API
//! requests, and executes the resulting outputs.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Notify, Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::Members;
use super::connection::{self, Question, Room};
use super::request::{Reply, Request};
use super::transport::{BoxFuture, Transport};
use crate::gossip::DialId;
use crate::serf::{Event, KeyReport, Namesake, Output, QueryAnswer, QueryId, SendError, Serf};
use crate::wire::Side;
use crate::wire::keyring::Keyring;
use crate::wire::memberlist::{NodeState, StreamMessage};

/// Maximum number of concurrent connections in each direction. At the limit, new inbound connections wait in the listen
/// backlog and new outbound connections fail.
pub(super) const CONNECTIONS_MAX: usize = 128;

/// Maximum number of consecutive datagrams to handle before other work gets to run.
///
/// Datagrams have priority because pings must be acknowledged within 500 ms. This limit keeps a flood of datagrams from
/// starving timers and connections.
const DATAGRAMS_IN_A_ROW_MAX: u32 = 64;

/// Maximum number of unread responses buffered per query. Further responses are dropped.
const QUERY_ANSWERS_MAX: usize = 1024;

/// Delay before retrying a failed receive or accept. These calls can fail temporarily when the process runs out of file
/// descriptors or memory.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;
type Answer = Result<Option<StreamMessage>, String>;

pub(super) struct Driver {
    pub(super) serf: Serf,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) spawn: Spawn,
    /// Generates nonces for outbound connections and seeds the RNGs of inbound connections.
    pub(super) rng: StdRng,
    pub(super) requests: mpsc::Receiver<Request>,
    pub(super) shutdown: Arc<Notify>,
    pub(super) members: watch::Sender<Arc<Members>>,
    pub(super) keyring: watch::Sender<Option<Keyring>>,
    pub(super) namesake: watch::Sender<Option<(Instant, Namesake)>>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) stopped: watch::Sender<Option<Stopped>>,
    /// Start time of the agent. All times passed to the state machine are relative to this instant.
    pub(super) start: Instant,
    pub(super) waiting: Waiting,
}

/// Reply channels of pending API requests. An entry is removed when the state machine reports that its operation has
/// finished.
#[derive(Default)]
pub(super) struct Waiting {
    joins: BTreeMap<DialId, Reply<Result<Vec<NodeState>, String>>>,
    leaves: Vec<Reply<()>>,
    has_left: bool,
    queries: BTreeMap<QueryId, mpsc::Sender<QueryAnswer>>,
    keys: BTreeMap<QueryId, Reply<Result<KeyReport, SendError>>>,
}

/// Resource limits and the result channel shared by all outbound connections.
struct Dials {
    places: Arc<Semaphore>,
    room: Room,
    answers: mpsc::Sender<(DialId, Answer)>,
}

impl Driver {
    /// Runs the event loop until shutdown is requested, all handles are dropped, or this node loses a name conflict.
    pub(super) async fn run(mut self) {
        let (questions_in, mut questions) = mpsc::channel(CONNECTIONS_MAX);
        let (answers_in, mut answers) = mpsc::channel(CONNECTIONS_MAX);
        let dials = Dials { places: Arc::new(Semaphore::new(CONNECTIONS_MAX)), room: Room::new(), answers: answers_in };
        self.listen(questions_in);

        let (transport, shutdown) = (Arc::clone(&self.transport), Arc::clone(&self.shutdown));
        let mut datagram = transport.recv_from();
        let mut datagrams_in_a_row = 0;
        let reason = loop {
            if let Some(reason) = self.carry_out(&dials) {
                break reason;
            }
            let tick = sleep_until(self.start + self.serf.next_tick());
            tokio::select! {
                biased;
                () = shutdown.notified() => break Stopped::Shutdown,
                received = &mut datagram, if datagrams_in_a_row < DATAGRAMS_IN_A_ROW_MAX => {
                    datagrams_in_a_row += 1;
                    match received {
                        Ok((from, bytes)) => {
                            datagram = transport.recv_from();
                            self.serf.receive(self.now(), from, &bytes);
                        }
                        Err(error) => {
                            tracing::warn!("cannot receive datagrams: {error}");
                            datagram = Box::pin(async {
                                sleep(FAILURE_PAUSE).await;
                                transport.recv_from().await
                            });
                        }
                    }
                    continue;
                }
                () = tick => self.serf.tick(self.now()),
                Some(Question { message, answer }) = questions.recv() => {
                    // Ignore send errors, because the connection task may already have exited.
                    let _ = answer.send(self.serf.answer(self.now(), message));
                }
                Some((id, answer)) = answers.recv() => self.serf.dial_finished(self.now(), id, answer),
                request = self.requests.recv() => match request {
                    Some(request) => self.obey(request),
                    None => break Stopped::Shutdown,
                },
                // Yield after a burst of datagrams so that other tasks can run.
                () = yield_now(), if datagrams_in_a_row >= DATAGRAMS_IN_A_ROW_MAX => {}
            }
            datagrams_in_a_row = 0;
        };
        self.stopped.send_replace(Some(reason));
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Executes all pending outputs of the state machine. Returns `Some` if the agent must stop.
    fn carry_out(&mut self, dials: &Dials) -> Option<Stopped> {
        loop {
            let outputs = self.serf.take_outputs();
            if outputs.is_empty() {
                return None;
            }
            if outputs.iter().any(|output| matches!(output, Output::Event(_))) {
                self.publish_members();
            }
            for output in outputs {
                match output {
                    Output::Datagram { to, bytes } => self.transport.send_to(to, bytes),
                    Output::Dial { id, to, message, awaits_answer, timeout } => {
                        self.dial(dials, id, to, &message, awaits_answer, timeout);
                    }
                    Output::Event(event) => {
                        // Ignore the send error, which only means that there are no subscribers.
                        let _ = self.events.send(event);
                    }
                    Output::JoinFinished { id, result } => reply(self.waiting.joins.remove(&id), result),
                    Output::QueryAnswer { id, answer: QueryAnswer::Finished } => {
                        self.waiting.queries.remove(&id);
                    }
                    Output::QueryAnswer { id, answer } => self.tell_answer(id, answer),
                    Output::KeysFinished { id, report } => reply(self.waiting.keys.remove(&id), Ok(report)),
                    Output::Left => {
                        self.waiting.has_left = true;
                        for leave in self.waiting.leaves.drain(..) {
                            reply(Some(leave), ());
                        }
                    }
                    Output::Namesake(namesake) => drop(self.namesake.send_replace(Some((Instant::now(), namesake)))),
                    Output::NameTaken => return Some(Stopped::NameTaken),
                    Output::KeyringChanged(keyring) => {
                        self.keyring.send_replace(Some(keyring));
                    }
                }
            }
        }
    }

    fn publish_members(&self) {
        self.members.send_if_modified(|published| {
            let changed = **published != *self.serf.members();
            if changed {
                *published = Arc::new(self.serf.members().clone());
            }
            changed
        });
    }

    fn tell_answer(&self, id: QueryId, answer: QueryAnswer) {
        let Some(asker) = self.waiting.queries.get(&id) else { return };
        if let Err(mpsc::error::TrySendError::Full(_)) = asker.try_send(answer) {
            tracing::warn!("dropped a query response because {QUERY_ANSWERS_MAX} responses are still unread");
        }
    }

    fn obey(&mut self, request: Request) {
        let now = self.now();
        match request {
            Request::Join { to, reply } => {
                let id = self.serf.join(now, to);
                self.waiting.joins.insert(id, reply);
            }
            Request::Leave { reply: leave } if self.waiting.has_left => reply(Some(leave), ()),
            Request::Leave { reply } => {
                self.waiting.leaves.push(reply);
                self.serf.leave(now);
            }
            Request::ForceLeave { node, prune, reply: done } => {
                self.serf.force_leave(now, &node, prune);
                reply(Some(done), ());
            }
            Request::SetTags { tags, reply: done } => reply(Some(done), self.serf.set_tags(now, tags)),
            Request::UserEvent { name, payload, coalesce, reply: done } => {
                reply(Some(done), self.serf.user_event(now, name, payload, coalesce));
            }
            Request::Query { name, payload, options, reply: done } => {
                let asked = self.serf.query(now, name, payload, options).map(|id| {
                    let (asker, answers) = mpsc::channel(QUERY_ANSWERS_MAX);
                    self.waiting.queries.insert(id, asker);
                    answers
                });
                reply(Some(done), asked);
            }
            Request::Respond { query, payload, reply: done } => {
                reply(Some(done), self.serf.respond(now, &query, payload));
            }
            Request::Keys { command, reply: done } => match self.serf.key_command(now, command) {
                Ok(id) => {
                    self.waiting.keys.insert(id, done);
                }
                Err(error) => reply(Some(done), Err(error)),
            },
            Request::SetKeyring { keyring, reply: done } => {
                self.serf.set_keyring(keyring);
                reply(Some(done), ());
            }
            Request::Counters { reply: done } => reply(Some(done), self.serf.counters()),
        }
    }

    /// Spawns a task that sends `message` to a peer over a new connection. The task reports the result on
    /// `dials.answers`.
    fn dial(
        &mut self,
        dials: &Dials,
        id: DialId,
        to: SocketAddr,
        message: &StreamMessage,
        awaits_answer: bool,
        timeout: Duration,
    ) {
        let Ok(place) = Arc::clone(&dials.places).try_acquire_owned() else {
            self.serf.dial_finished(self.now(), id, Err("too many connections".to_owned()));
            return;
        };
        let codec = self.serf.codec_for(to);
        let sealed = codec.seal_stream(message, Side::Initiator, &mut self.rng);
        let decoder = awaits_answer.then(|| codec.stream(Side::Acceptor));
        let (transport, room, answers) = (Arc::clone(&self.transport), dials.room.clone(), dials.answers.clone());
        self.start_task(async move {
            let answer = connection::ask(&*transport, to, sealed, decoder, room, timeout).await;
            // Ignore the send error, which only means that the agent has stopped.
            let _ = answers.send((id, answer)).await;
            drop(place);
        });
    }

    /// Spawns the task that accepts inbound connections.
    fn listen(&mut self, questions: mpsc::Sender<Question>) {
        let (transport, spawn, stopped) =
            (Arc::clone(&self.transport), Arc::clone(&self.spawn), self.stopped.subscribe());
        let (codec, keyring) = (self.serf.codec().clone(), self.keyring.subscribe());
        let mut rng = StdRng::from_rng(&mut self.rng);
        let (places, room, strangers) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Room::new(), Arc::default());
        self.start_task(async move {
            while let Ok(place) = Arc::clone(&places).acquire_owned().await {
                let (stream, from) = match transport.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!("cannot accept connections: {error}");
                        sleep(FAILURE_PAUSE).await;
                        continue;
                    }
                };
                let mut codec = codec.clone();
                codec.keyring.clone_from(&keyring.borrow());
                let rng = StdRng::from_rng(&mut rng);
                let (room, strangers) = (room.clone(), Arc::clone(&strangers));
                let exchange = connection::serve(stream, from, codec, rng, room, strangers, questions.clone());
                until_stopped(&spawn, stopped.clone(), async move {
                    exchange.await;
                    drop(place);
                });
            }
        });
    }

    /// Spawns a task that is cancelled when the agent stops.
    fn start_task(&self, task: impl Future<Output = ()> + Send + 'static) {
        until_stopped(&self.spawn, self.stopped.subscribe(), task);
    }
}

fn until_stopped(
    spawn: &Spawn,
    mut stopped: watch::Receiver<Option<Stopped>>,
    task: impl Future<Output = ()> + Send + 'static,
) {
    spawn(Box::pin(async move {
        tokio::select! {
            biased;
            _ = stopped.wait_for(Option::is_some) => {}
            () = task => {}
        }
    }));
}

/// Sends `outcome` to the caller, if the caller is still waiting.
fn reply<T>(waiting: Option<oneshot::Sender<T>>, outcome: T) {
    if let Some(waiting) = waiting {
        let _ = waiting.send(outcome);
    }
}

/// The reason why an agent stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// Shutdown was requested, or all handles to the agent were dropped.
    Shutdown,
    /// Another node has the same name, and this node lost the vote that resolves the conflict.
    NameTaken,
    /// The agent's tasks were aborted externally.
    Aborted,
}
