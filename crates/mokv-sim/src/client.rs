//! Simulated clients, which send random requests through the public API and record the results.
//!
//! Like a real client, a simulated client relies on the error reason to tell whether a failed write may have taken
//! effect. If the server reports the wrong reason, the history check fails.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_check::{
    Answer, Compare, Comparison, Condition, Consistency, Delete, List, Op, Outcome, Range, Read, Set, Target, Txn,
    TxnOp,
};
use mokv_proto::api::{self, GetRequest, OpenSessionRequest, RequestId};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Request, Response, Status};
use tonic_types::StatusExt;

use crate::cluster::{Cluster, Running};
use crate::messages::{self, brief};
use crate::plan::{Load, PAGE_KEYS};
use crate::recorder::Recorder;
use crate::redis_client;
use crate::seed;
use crate::watcher;

/// Maximum one-way latency between a client and a node.
const LATENCY_MAX: Duration = Duration::from_millis(2);

/// Probability that a response is lost on its way to the client.
const ANSWER_LOST: f64 = 0.005;

/// Maximum delay before a client retries a write in a session.
const RETRY_PAUSE: Duration = Duration::from_millis(40);

/// Maximum number of lease IDs that a client keeps for later requests.
const LEASES_MAX: usize = 4;

/// State of an exactly-once session, which several clients may share.
struct Session {
    client_id: Option<u64>,
    last_sequence: u64,
    unanswered: BTreeSet<u64>,
}

type SharedSession = Arc<Mutex<Session>>;

/// A simulated client that makes one call at a time and records it in the history.
pub struct Client {
    number: u64,
    cluster: Cluster,
    recorder: Recorder,
    load: Load,
    rng: SmallRng,
    session: SharedSession,
    /// The host that receives all of this client's requests. If `None`, each request goes to a random host.
    home: Option<usize>,
    tokens: u64,
    /// IDs of the leases recently granted to this client, oldest first.
    leases: Vec<u64>,
    /// The highest revision that this client has seen.
    revision: u64,
}

/// Starts the plan's clients, which run until `stop` becomes `true`. The returned channel closes once all clients have
/// finished.
pub fn start(cluster: &Cluster, recorder: &Recorder, stop: &watch::Receiver<bool>) -> watch::Receiver<()> {
    let (over, ended) = watch::channel(());
    let over = Arc::new(over);
    let load = cluster.plan().load.clone();
    let mut session = new_session();
    for number in 0..load.clients {
        if number % load.per_session == 0 {
            session = new_session();
        }
        let mut client = Client::new(number as u64, cluster, recorder, session.clone());
        let (mut stop, over) = (stop.clone(), over.clone());
        let mut of_redis = load.redis.then(|| redis_client::Client::new(number as u64, cluster, recorder));
        if load.whole && !load.redis && number < cluster.len() {
            watcher::start(cluster, recorder, &stop, over.clone(), number);
        }
        crate::task::harness(async move {
            while !*stop.borrow() {
                tokio::select! {
                    biased;
                    _ = stop.changed() => break,
                    () = client.think() => {}
                }
                match &mut of_redis {
                    Some(client) => client.step().await,
                    None => client.step().await,
                }
            }
            drop(over);
        });
    }
    ended
}

fn new_session() -> SharedSession {
    Arc::new(Mutex::new(Session { client_id: None, last_sequence: 0, unanswered: BTreeSet::new() }))
}

/// A failed call, classified by whether it may have taken effect.
enum Failure {
    /// The call had no effect and never will.
    None(String),
    /// The call may have taken effect.
    Unknown(String),
    /// The session no longer accepts this write, so retrying is pointless. This attempt had no effect, but an earlier
    /// one may have.
    NoneNow(String),
    /// The lease doesn't exist. This is recorded as a valid result rather than a failure.
    NoLease(String),
}

impl Client {
    /// Creates a client that doesn't share its session with other clients.
    pub fn alone(number: u64, cluster: &Cluster, recorder: &Recorder) -> Self {
        Self::new(number, cluster, recorder, new_session())
    }

    fn new(number: u64, cluster: &Cluster, recorder: &Recorder, session: SharedSession) -> Self {
        let mut rng = seed::generator(cluster.plan().seed, &format!("client {number}"));
        let load = cluster.plan().load.clone();
        let is_at_home = rng.random_bool(f64::from(load.at_home) / 100.0);
        let home = is_at_home.then(|| rng.random_range(0..cluster.len()));
        let (cluster, recorder) = (cluster.clone(), recorder.clone());
        Self { number, cluster, recorder, load, rng, session, home, tokens: 0, leases: Vec::new(), revision: 0 }
    }

    /// Makes the client send all requests to `host`.
    #[must_use]
    pub fn at(mut self, host: usize) -> Self {
        self.home = Some(host);
        self
    }

    /// Sets the timeout for the client's calls.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.load.timeout = timeout;
        self
    }

    async fn think(&mut self) {
        sleep(self.load.think_max.mul_f64(self.rng.random())).await;
    }

    async fn step(&mut self) {
        // Only draw a random number if extra lease calls are enabled. An unnecessary draw would shift the random
        // sequence, and so change the runs that don't use this option.
        if self.load.lease_calls > 0 && self.draw(self.load.lease_calls) {
            match self.leases.is_empty() {
                true => {
                    let grant = self.any_grant();
                    self.write(grant, false).await;
                }
                false => self.lease_call().await,
            }
            return;
        }
        if self.draw(self.load.writes) {
            let in_session = self.draw(self.load.in_session);
            let op = if self.load.whole { self.any_write() } else { self.simple_write() };
            self.write(op, in_session).await;
            return;
        }
        let key = self.any_key();
        let read = self.read_options();
        if !self.load.whole {
            match self.rng.random_range(0..20) {
                0..=13 => drop(self.get(&key, read).await),
                14..=18 => drop(self.list("key-", read).await),
                _ => self.servers().await,
            }
            return;
        }
        match self.rng.random_range(0..40) {
            0..=25 => drop(self.get(&key, read).await),
            26..=33 => {
                let list = List { read, ..self.any_list() };
                drop(self.list_of(list).await);
            }
            34..=36 => {
                let range = self.any_range();
                drop(self.count(range, read).await);
            }
            37..=38 => self.lease_call().await,
            _ => self.servers().await,
        }
    }

    fn any_key(&mut self) -> String {
        format!("key-{}", self.rng.random_range(0..self.load.keys))
    }

    fn any_range(&mut self) -> Range {
        match self.draw(60) {
            true => Range::prefix("key-"),
            false => {
                let (start, end) = (self.any_key(), self.any_key());
                Range { start: start.clone().min(end.clone()), end: start.max(end), ..Range::default() }
            }
        }
    }

    fn any_list(&mut self) -> List {
        List {
            range: self.any_range(),
            limit: if self.draw(30) { self.rng.random_range(1..4) } else { 0 },
            reverse: self.draw(30),
            keys_only: self.draw(20),
            read: Read::default(),
        }
    }

    fn simple_write(&mut self) -> Op {
        let key = self.any_key();
        if self.draw(25) { Op::delete(key) } else { Op::set(key, self.token()) }
    }

    fn any_write(&mut self) -> Op {
        if self.load.keys > PAGE_KEYS && self.draw(10) {
            return Op::Txn(self.many_sets());
        }
        match self.rng.random_range(0..100) {
            0..=44 => Op::Set(self.any_set()),
            45..=59 => {
                let (key, condition) = (self.any_key(), self.any_condition());
                Op::Delete(Delete { key, condition, previous: self.draw(20) })
            }
            60..=63 => Op::DeleteRange { range: self.any_range() },
            64..=77 => {
                let key = format!("number-{}", self.rng.random_range(0..2));
                let ttl_ms = if self.draw(20) { self.any_life() } else { 0 };
                Op::Increment { key, delta: self.rng.random_range(-3..9), ttl_ms }
            }
            78..=91 => Op::Txn(self.any_txn(true)),
            92..=97 => self.any_grant(),
            _ => match self.any_lease() {
                0 => self.any_grant(),
                lease => Op::RevokeLease { lease },
            },
        }
    }

    /// Generates a transaction that sets many keys, so that the pages of the store's map fill up and split. Single
    /// writes add keys too slowly for that, because the clients also delete whole ranges.
    fn many_sets(&mut self) -> Txn {
        let first = self.rng.random_range(0..self.load.keys - PAGE_KEYS / 2);
        let value = self.token().trim_end_matches('.').to_owned();
        let set = |key| TxnOp::Set(Set { key: format!("key-{key}"), value: format!("{value}{key}"), ..Set::default() });
        Txn { then: (first..first + PAGE_KEYS / 2).map(set).collect(), ..Txn::default() }
    }

    fn any_life(&mut self) -> u64 {
        self.rng.random_range(self.load.lives_ms.clone())
    }

    fn any_grant(&mut self) -> Op {
        Op::GrantLease { ttl_ms: self.any_life(), lease: 0 }
    }

    fn any_lease(&mut self) -> u64 {
        match self.leases.len() {
            0 => 0,
            count => self.leases[self.rng.random_range(0..count)],
        }
    }

    fn any_condition(&mut self) -> Option<Condition> {
        match self.rng.random_range(0..10) {
            0 => Some(Condition::Absent),
            1 => Some(Condition::Present),
            2 => Some(Condition::ModRevision(self.rng.random_range(1..=self.revision.max(1)))),
            _ => None,
        }
    }

    fn any_set(&mut self) -> Set {
        let mut set = Set { key: self.any_key(), value: self.token(), ..Set::default() };
        set.condition = self.any_condition();
        set.previous = self.draw(15);
        match self.rng.random_range(0..10) {
            0 | 1 => set.ttl_ms = self.any_life(),
            2 | 3 => set.lease = self.any_lease(),
            4 => set.keep_ttl = true,
            5 => {
                (set.keep_value, set.ttl_ms) = (true, self.any_life());
                set.value.clear();
            }
            _ => {}
        }
        set
    }

    /// Generates a random transaction. Within a branch, each key is written at most once.
    fn any_txn(&mut self, may_nest: bool) -> Txn {
        let compare = (0..self.rng.random_range(0..3)).map(|_| self.any_compare()).collect();
        let then = self.any_ops(may_nest);
        // Leave the `otherwise` branch of a nested transaction empty. If both of its branches wrote the same key, that
        // would be rejected as a duplicate write, even though only one branch runs.
        let otherwise = if may_nest { self.any_ops(false) } else { Vec::new() };
        Txn { compare, then, otherwise }
    }

    fn any_compare(&mut self) -> Compare {
        let all = [Comparison::Equal, Comparison::Greater, Comparison::Less, Comparison::NotEqual];
        let is = all[self.rng.random_range(0..all.len())];
        let target = match self.rng.random_range(0..4) {
            0 => Target::Version(self.rng.random_range(0..3)),
            1 => Target::CreateRevision(self.rng.random_range(0..=self.revision)),
            2 => Target::ModRevision(self.rng.random_range(0..=self.revision)),
            _ => Target::Lease(0),
        };
        let range_end = self.draw(15).then(|| "key-9".to_owned());
        Compare { key: self.any_key(), range_end, is, target }
    }

    fn any_ops(&mut self, may_nest: bool) -> Vec<TxnOp> {
        let mut ops = Vec::new();
        for key in 0..self.load.keys.min(4) {
            let key = format!("key-{key}");
            match self.rng.random_range(0..12) {
                0..=3 => {
                    let lease = if self.draw(20) { self.any_lease() } else { 0 };
                    ops.push(TxnOp::Set(Set { key, value: self.token(), lease, ..Set::default() }));
                }
                4 => ops.push(TxnOp::Delete(Delete { key, previous: self.draw(30), ..Delete::default() })),
                5 => ops.push(TxnOp::Get { key }),
                6 => ops.push(TxnOp::List(List { keys_only: false, ..self.any_list() })),
                _ => {}
            }
        }
        if may_nest && ops.is_empty() && self.draw(50) {
            ops.push(TxnOp::Txn(self.any_txn(false)));
        }
        ops
    }

    async fn lease_call(&mut self) {
        let lease = self.any_lease();
        if lease != 0 {
            let keeps = self.draw(70);
            self.ask_for_lease(lease, keeps).await;
        }
    }

    /// Renews the lease if `keeps` is `true`, or else only queries it. Records the outcome in the history.
    pub async fn ask_for_lease(&mut self, lease: u64, keeps: bool) -> Outcome {
        let deadline = Instant::now() + self.load.timeout;
        let op = if keeps { Op::KeepAlive { lease } } else { Op::GetLease { lease } };
        let call = self.recorder.call(self.number, op.clone());
        let answered = match keeps {
            true => {
                let keep = |running: Running, request: Request<u64>| async move {
                    let message = api::KeepLeaseAliveRequest { lease_id: request.into_inner() };
                    let asked = futures_util::stream::iter([message]);
                    let mut answers = running.kv().keep_lease_alive(asked).await?.into_inner();
                    let answer = answers.message().await?;
                    answer.map(Response::new).ok_or_else(|| Status::unavailable("no answer"))
                };
                let kept = self.call("KeepLeaseAlive", lease, deadline, keep).await;
                kept.map(|kept| match kept.ttl_ms {
                    0 => Answer::NoLease,
                    ttl_ms => Answer::KeepAlive { ttl_ms },
                })
            }
            false => {
                let message = api::GetLeaseRequest { lease_id: lease, keys: true, ..api::GetLeaseRequest::default() };
                let get = |running: Running, request| async move { running.kv().get_lease(request).await };
                let found = self.call("GetLease", message, deadline, get).await;
                found.map(|found| {
                    let api::GetLeaseResponse { ttl_ms, remaining_ms, keys, .. } = found;
                    Answer::GetLease { ttl_ms, remaining_ms, keys }
                })
            }
        };
        let outcome = match answered {
            Ok(answer) => Outcome::Ok { answer },
            Err(Failure::NoLease(_)) => Outcome::Ok { answer: Answer::NoLease },
            // Record any other failure as unknown, because a failed renewal may still have extended the lease.
            Err(failure) => Outcome::Unknown { reason: failure.into_reason() },
        };
        if matches!(outcome, Outcome::Ok { answer: Answer::NoLease }) {
            self.leases.retain(|known| *known != lease);
        }
        self.cluster.trace().note(format_args!("client {} call {call} {op:?}: {outcome:?}", self.number));
        self.recorder.answer(call, outcome.clone());
        outcome
    }

    fn draw(&mut self, of_100: u32) -> bool {
        self.rng.random_range(0..100) < of_100
    }

    /// Returns a unique value, so that the checker can trace each read back to a single write.
    pub fn token(&mut self) -> String {
        self.tokens += 1;
        let padding = self.rng.random_range(0..=self.load.padding_max);
        format!("{}-{}-{}", self.number, self.tokens, ".".repeat(padding))
    }

    fn read_options(&mut self) -> Read {
        match self.draw(self.load.local) {
            true => {
                let min_revision = if self.rng.random_bool(0.5) { self.revision } else { 0 };
                let is_bounded = self.load.whole && self.rng.random_bool(0.2);
                let max_staleness_ms = if is_bounded { self.rng.random_range(1..2000) } else { 0 };
                Read { consistency: Consistency::Local, min_revision, max_staleness_ms, at_revision: 0 }
            }
            false if self.load.whole && self.revision > 0 && self.draw(8) => {
                Read { at_revision: self.rng.random_range(1..=self.revision), ..Read::default() }
            }
            false if self.load.whole && self.draw(20) => Read { consistency: Consistency::Lease, ..Read::default() },
            false => Read::linearizable(),
        }
    }

    /// Executes a write and records the outcome in the history.
    pub async fn write(&mut self, op: Op, in_session: bool) -> Outcome {
        let deadline = Instant::now() + self.load.timeout;
        let request_id = match in_session {
            true => match self.open_session(deadline).await {
                Ok(client_id) => Some(self.next_request(client_id)),
                Err(reason) => return Outcome::Failed { reason },
            },
            false => None,
        };
        let call = self.recorder.call(self.number, op.clone());
        if let Some(id) = &request_id {
            self.recorder.request(id.client_id, id.sequence, call);
        }
        let written = self.attempts(&op, request_id, deadline).await;
        if let Some(id) = &request_id {
            let mut session = self.session();
            // Only update the session if another client hasn't replaced it in the meantime.
            if session.client_id == Some(id.client_id) {
                session.unanswered.remove(&id.sequence);
            }
        }
        let outcome = match written {
            Ok(answer) => {
                self.saw(&answer);
                if let Answer::GrantLease { lease, .. } = answer {
                    self.leases.push(lease);
                    let surplus = self.leases.len().saturating_sub(LEASES_MAX);
                    self.leases.drain(..surplus);
                }
                if let Some(revision) = answer.revision() {
                    self.cluster.observer().acknowledged(revision).await;
                }
                Outcome::Ok { answer }
            }
            Err(Failure::NoLease(_)) => Outcome::Ok { answer: Answer::NoLease },
            Err(Failure::None(reason) | Failure::NoneNow(reason)) => Outcome::Failed { reason },
            Err(Failure::Unknown(reason)) => Outcome::Unknown { reason },
        };
        self.cluster.trace().note(format_args!("client {} call {call} {}", self.number, report(&op, &outcome)));
        self.recorder.answer(call, outcome.clone());
        outcome
    }

    /// Sends a write. If the write has a request ID, it is retried until it has a final result or the deadline passes.
    async fn attempts(&mut self, op: &Op, id: Option<RequestId>, deadline: Instant) -> Result<Answer, Failure> {
        let mut earlier: Option<String> = None;
        loop {
            let failure = match self.attempt(op, id, deadline).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            let is_final = id.is_none() || Instant::now() + RETRY_PAUSE >= deadline;
            match failure {
                Failure::NoneNow(reason) => {
                    let mut session = self.session();
                    if session.client_id == id.map(|id| id.client_id) {
                        session.client_id = None;
                    }
                    drop(session);
                    return Err(earlier.map_or(Failure::None(reason), Failure::Unknown));
                }
                Failure::NoLease(reason) => {
                    return Err(earlier.map_or(Failure::NoLease(reason), Failure::Unknown));
                }
                Failure::Unknown(reason) => {
                    if is_final {
                        return Err(Failure::Unknown(reason));
                    }
                    earlier = Some(reason);
                }
                Failure::None(reason) => {
                    if is_final {
                        return Err(earlier.map_or(Failure::None(reason), Failure::Unknown));
                    }
                }
            }
            self.cluster.trace().count("client.retry");
            sleep(RETRY_PAUSE.mul_f64(self.rng.random())).await;
        }
    }

    async fn attempt(&mut self, op: &Op, id: Option<RequestId>, deadline: Instant) -> Result<Answer, Failure> {
        match op {
            Op::Set(set) => {
                let message = messages::set(set, id);
                let call = |running: Running, request| async move { running.kv().set(request).await };
                Ok(messages::set_answer(self.call("Set", message, deadline, call).await?))
            }
            Op::Delete(delete) => {
                let message = messages::delete(delete, id);
                let call = |running: Running, request| async move { running.kv().delete(request).await };
                Ok(messages::delete_answer(self.call("Delete", message, deadline, call).await?))
            }
            Op::DeleteRange { range } => {
                let message = messages::delete_range(range, id);
                let call = |running: Running, request| async move { running.kv().delete_range(request).await };
                let done = self.call("DeleteRange", message, deadline, call).await?;
                Ok(Answer::DeleteRange { deleted: done.deleted, revision: done.revision })
            }
            Op::Increment { key, delta, ttl_ms } => {
                let message =
                    api::IncrementRequest { key: key.clone(), delta: *delta, request_id: id, ttl_ms: *ttl_ms };
                let call = |running: Running, request| async move { running.kv().increment(request).await };
                let api::IncrementResponse { value, revision, create_revision, version } =
                    self.call("Increment", message, deadline, call).await?;
                Ok(Answer::Increment { value, revision, create_revision, version })
            }
            Op::Txn(txn) => {
                let message = messages::txn(txn, id);
                let call = |running: Running, request| async move { running.kv().txn(request).await };
                let done = self.call("Txn", message, deadline, call).await?;
                messages::txn_answer(done).ok_or_else(|| Failure::Unknown("the response was truncated".into()))
            }
            Op::GrantLease { ttl_ms, lease } => {
                let message = api::GrantLeaseRequest { ttl_ms: *ttl_ms, lease_id: *lease, request_id: id };
                let call = |running: Running, request| async move { running.kv().grant_lease(request).await };
                let done = self.call("GrantLease", message, deadline, call).await?;
                Ok(Answer::GrantLease { lease: done.lease_id, revision: done.revision })
            }
            Op::RevokeLease { lease } => {
                let message = api::RevokeLeaseRequest { lease_id: *lease, request_id: id };
                let call = |running: Running, request| async move { running.kv().revoke_lease(request).await };
                let done = self.call("RevokeLease", message, deadline, call).await?;
                Ok(Answer::RevokeLease { revision: done.revision, deleted: done.deleted })
            }
            Op::Get { .. } | Op::List(_) | Op::Count { .. } | Op::KeepAlive { .. } | Op::GetLease { .. } => {
                unreachable!("the operation is not a write")
            }
        }
    }

    /// Reads a key and records the outcome in the history.
    pub async fn get(&mut self, key: &str, read: Read) -> Outcome {
        let op = Op::Get { key: key.to_owned(), read };
        let call = self.recorder.call(self.number, op.clone());
        let message = GetRequest {
            key: key.to_owned(),
            consistency: consistency(read).into(),
            min_revision: read.min_revision,
            max_staleness_ms: read.max_staleness_ms,
            revision: read.at_revision,
        };
        let deadline = Instant::now() + self.load.timeout;
        let get = |running: Running, request| async move {
            match running.kv().get(request).await {
                Ok(found) => Ok(Response::new(Ok(found.into_inner()))),
                Err(status) => match revision_of_nothing(&status) {
                    Some(revision) => Ok(Response::new(Err(revision))),
                    None => Err(status),
                },
            }
        };
        let outcome = match self.call("Get", message, deadline, get).await {
            Ok(Ok(found)) => {
                let revision = found.revision;
                Outcome::Ok { answer: Answer::Get { revision, pair: Some(messages::pair(found)) } }
            }
            Ok(Err(revision)) => Outcome::Ok { answer: Answer::Get { revision, pair: None } },
            Err(failure) => failed_read(failure),
        };
        self.end_read(call, &op, outcome)
    }

    /// Lists the keys under `prefix` and records the outcome in the history.
    pub async fn list(&mut self, prefix: &str, read: Read) -> Outcome {
        self.list_of(List { range: Range::prefix(prefix), read, ..List::default() }).await
    }

    async fn list_of(&mut self, asked: List) -> Outcome {
        let read = asked.read;
        let op = Op::List(asked.clone());
        let call = self.recorder.call(self.number, op.clone());
        let message = api::ListRequest {
            consistency: consistency(read).into(),
            min_revision: read.min_revision,
            max_staleness_ms: read.max_staleness_ms,
            revision: read.at_revision,
            ..messages::list(&asked)
        };
        let deadline = Instant::now() + self.load.timeout;
        let list = |running: Running, request| async move {
            let response = running.kv().list(request).await?;
            let revision = response.metadata().get(mokv_api::REVISION);
            let revision = revision.and_then(|text| text.to_str().ok()?.parse::<u64>().ok());
            let revision = revision.ok_or_else(|| Status::internal("the list response has no revision header"))?;
            let mut stream = response.into_inner();
            let mut pairs = Vec::new();
            while let Some(found) = stream.message().await? {
                pairs.push(messages::pair(found));
            }
            Ok(Response::new((revision, pairs)))
        };
        let outcome = match self.call("List", message, deadline, list).await {
            Ok((revision, pairs)) => Outcome::Ok { answer: Answer::List { revision, pairs } },
            Err(failure) => failed_read(failure),
        };
        self.end_read(call, &op, outcome)
    }

    async fn count(&mut self, range: Range, read: Read) -> Outcome {
        let op = Op::Count { range: range.clone(), read };
        let call = self.recorder.call(self.number, op.clone());
        let message = api::CountRequest {
            prefix: range.prefix,
            start: range.start,
            end: range.end,
            consistency: consistency(read).into(),
            min_revision: read.min_revision,
            max_staleness_ms: read.max_staleness_ms,
            revision: read.at_revision,
        };
        let deadline = Instant::now() + self.load.timeout;
        let count = |running: Running, request| async move { running.kv().count(request).await };
        let outcome = match self.call("Count", message, deadline, count).await {
            Ok(found) => Outcome::Ok { answer: Answer::Count { revision: found.revision, count: found.count } },
            Err(failure) => failed_read(failure),
        };
        self.end_read(call, &op, outcome)
    }

    fn end_read(&mut self, call: u64, op: &Op, outcome: Outcome) -> Outcome {
        if let Outcome::Ok { answer } = &outcome {
            self.saw(answer);
        }
        self.cluster.trace().note(format_args!("client {} call {call} {}", self.number, report(op, &outcome)));
        self.recorder.answer(call, outcome.clone());
        outcome
    }

    async fn servers(&mut self) {
        let call = |running: Running, request| async move { running.kv().get_servers(request).await };
        let deadline = Instant::now() + self.load.timeout;
        drop(self.call("GetServers", (), deadline, call).await);
    }

    /// Returns the session's client ID, opening a session first if necessary.
    async fn open_session(&mut self, deadline: Instant) -> Result<u64, String> {
        if let Some(client_id) = self.session().client_id {
            return Ok(client_id);
        }
        let call = |running: Running, request| async move { running.kv().open_session(request).await };
        let opened = self.call("OpenSession", OpenSessionRequest {}, deadline, call).await;
        let opened = opened.map_err(|failure| format!("failed to open a session: {}", failure.into_reason()))?;
        let mut session = self.session();
        if session.client_id.is_none() {
            *session = Session { client_id: Some(opened.client_id), last_sequence: 0, unanswered: BTreeSet::new() };
        }
        session.client_id.ok_or_else(|| "no session".into())
    }

    fn next_request(&self, client_id: u64) -> RequestId {
        let mut session = self.session();
        session.last_sequence += 1;
        let sequence = session.last_sequence;
        session.unanswered.insert(sequence);
        let first_unanswered = session.unanswered.first().copied().unwrap_or(sequence);
        RequestId { client_id, sequence, first_unanswered }
    }

    /// Sends one request to a node, simulating network latency and lost responses.
    async fn call<Q, A, F, R>(
        &mut self,
        name: &'static str,
        message: Q,
        deadline: Instant,
        call: F,
    ) -> Result<A, Failure>
    where
        Q: Send + 'static,
        A: Send + 'static,
        F: FnOnce(Running, Request<Q>) -> R + Send + 'static,
        R: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        let trace = self.cluster.trace().clone();
        let up: Vec<usize> = (0..self.cluster.len()).collect();
        let host = self.home.unwrap_or_else(|| up[self.rng.random_range(0..up.len())]);
        sleep(LATENCY_MAX.mul_f64(self.rng.random())).await;
        let Some(running) = self.cluster.running(host) else {
            trace.count("client.connection refused");
            return Err(Failure::None("connection refused".into()));
        };
        trace.count(format!("rpc.{name}"));
        let mut request = Request::new(message);
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        let tasks = running.node.tasks().clone();
        let mut calling = tasks.spawn(async move { call(running, request).await });
        let answered = timeout_at(deadline, &mut calling).await;
        sleep(LATENCY_MAX.mul_f64(self.rng.random())).await;
        let is_lost = self.rng.random_bool(ANSWER_LOST);
        match answered {
            _ if is_lost => {
                trace.count("client.answer lost");
                Err(Failure::Unknown("the response was lost".into()))
            }
            Err(_) => {
                calling.abort();
                trace.count("client.timeout");
                Err(Failure::Unknown("the client timed out".into()))
            }
            Ok(Err(_)) => {
                trace.count("client.connection lost");
                Err(Failure::Unknown("the node died".into()))
            }
            Ok(Ok(Ok(response))) => Ok(response.into_inner()),
            Ok(Ok(Err(status))) => {
                let reason = reason(&status);
                trace.note(format_args!("client {} gets {reason} from {host}: {}", self.number, status.message()));
                trace.count(format!("error.{reason}"));
                Err(failure(&reason, &status))
            }
        }
    }

    fn saw(&mut self, answer: &Answer) {
        self.revision = self.revision.max(answer.revision().unwrap_or(0));
    }

    fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Failure {
    fn into_reason(self) -> String {
        let (Self::None(reason) | Self::Unknown(reason) | Self::NoneNow(reason) | Self::NoLease(reason)) = self;
        reason
    }
}

/// Converts a read error into a definite failure. A read has no side effects, so its outcome is never unknown.
fn failed_read(failure: Failure) -> Outcome {
    Outcome::Failed { reason: failure.into_reason() }
}

/// Returns the reason from the status's `ErrorInfo`, falling back to the gRPC code.
fn reason(status: &Status) -> String {
    status.get_details_error_info().map_or_else(|| format!("{:?}", status.code()), |info| info.reason)
}

/// Classifies an error reason by whether the request may have taken effect. This mirrors the table in the server's
/// `mokv_base::types::status` module.
fn failure(reason: &str, status: &Status) -> Failure {
    let text = format!("{reason}: {}", status.message());
    match reason {
        "NO_LEADER"
        | "UNAVAILABLE"
        | "READ_TIMEOUT"
        | "REVISION_NOT_REACHED"
        | "DISK_FULL"
        | "QUOTA_EXCEEDED"
        | "PREFIX_FULL"
        | "SESSION_FULL"
        | "LIST_TOO_SLOW"
        | "INVALID"
        | "DEADLINE_EXCEEDED"
        | "NOT_A_NUMBER"
        | "TOO_MANY_LEASES"
        | "COMPACTED"
        | "FUTURE_REVISION" => Failure::None(text),
        "LEASE_NOT_FOUND" => Failure::NoLease(text),
        "SESSION_EXPIRED" | "SEQUENCE_FORGOTTEN" => Failure::NoneNow(text),
        _ => Failure::Unknown(text),
    }
}

/// Extracts the store revision from a "key not found" error. Returns `None` for other errors.
fn revision_of_nothing(status: &Status) -> Option<u64> {
    let info = status.get_details_error_info().filter(|_| status.code() == Code::NotFound)?;
    info.metadata.get("revision")?.parse().ok()
}

fn consistency(read: Read) -> api::Consistency {
    match read.consistency {
        Consistency::Linearizable => api::Consistency::Linearizable,
        Consistency::Lease => api::Consistency::Lease,
        Consistency::Local => api::Consistency::Local,
    }
}

/// Formats an operation and its outcome as a single line for the trace.
fn report(op: &Op, outcome: &Outcome) -> String {
    let op = brief(op);
    match outcome {
        Outcome::Ok { answer: Answer::Get { revision, pair } } => {
            let value = pair.as_ref().map_or("nothing", |pair| pair.value.trim_end_matches('.'));
            format!("{op}: {value} at {revision}")
        }
        Outcome::Ok { answer } => format!("{op}: ok at {}", answer.revision().unwrap_or(0)),
        Outcome::Failed { reason } => format!("{op}: failed, {reason}"),
        Outcome::Unknown { reason } => format!("{op}: unknown, {reason}"),
    }
}
