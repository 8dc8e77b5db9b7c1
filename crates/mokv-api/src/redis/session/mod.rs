//! The state of one connection, and what each command does with it.

mod about;
mod delete;
mod info;
mod login;
mod multi;
mod scan;
mod scripts;
mod sentinel;
mod subscriptions;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_node::account::{CallBudget, Reservation};
use mokv_node::{CallError, Fresh, Freshness, Gate, Missing, Named, Node, Staleness};
use mokv_store::KeyRange;
use mokv_store::access::{Needs, Principal};
use tokio::time::Instant;

use self::multi::Multi;
use self::subscriptions::Subscriptions;
use super::arguments::{Database, integer, keyword};
use super::attempt::{Attempt, Bulk, STEP_KEYS_MAX};
use super::commands::{self, COMMANDS, Call, Control, Effect, Kind, Pipelined};
use super::decode::{self, ARGUMENT_BYTES, DELETE_TIMES_LARGER, Discard, Request};
use super::queue::{CommitQueue, REPLY_TIMEOUT};
use super::reply::{Answer, Failure, OK, Protocol, Reply};
use super::shared::{Shared, User};
use super::step::Step;
use crate::call::caller::STRANGER_REQUEST_BYTES_MAX;
use crate::port::open_connections::ConnectionInfo;

/// Maximum size of the replies to one batch of reads. They are sent before further reads run.
const READ_BYTES_MAX: usize = 1 << 20;

/// How long a connection stays open after an `OUTCOME_UNKNOWN` error, even during an outage. This gives the client time
/// to find out whether its write was applied.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// What the connection must do for a request.
#[derive(Debug)]
pub(super) enum Action {
    /// Add the step to the current batch. The memory reservations must be held until it has run.
    Step(Step, Vec<Reservation>),
    /// Finish the earlier commands, and then call [`Session::control`].
    Control(Control, Vec<Bytes>),
    /// Finish the earlier commands, send this reply if there is one, and close the connection.
    Close(Option<Reply>),
}

impl Action {
    fn reply(reply: impl Into<Reply>) -> Self {
        Self::Step(Step::Known(reply.into()), Vec::new())
    }
}

#[derive(Debug)]
pub(super) struct Session {
    server: Arc<Shared>,
    connection: ConnectionInfo,
    budget: CallBudget,
    id: u64,
    principal: Principal,
    has_logged_in: bool,
    /// The error that commands get until the client has authenticated.
    refusal: Option<Box<CallError>>,
    /// Whether a setup command such as `AUTH` failed temporarily. The connection is then closed, because
    /// many clients ignore the error and would continue as the wrong user or in the wrong database.
    is_half_set_up: bool,
    /// State shared by all connections of this user. It is looked up on first use.
    user: Option<Arc<User>>,
    /// Set after a write with an unknown outcome. Holds the write's commit queue and the time of the failure.
    unsettled: Option<(CommitQueue, Instant)>,
    protocol: Protocol,
    database: Database,
    name: Bytes,
    multi: Multi,
    /// Whether the first command after `AUTH` and `HELLO` was `SENTINEL`. See [`Session::mode`].
    began_with_sentinel: Option<bool>,
    subscriptions: Option<Box<Subscriptions>>,
}

impl Session {
    /// Creates a session that refuses commands until [`Session::admit`] has run.
    pub(super) fn new(server: Arc<Shared>, connection: ConnectionInfo, budget: CallBudget) -> Self {
        // Name the call now, because `become_user` skips a client that never logs in.
        budget.name(&Principal::Plain, "redis");
        Self {
            id: server.next_client_id(),
            server,
            connection,
            budget,
            principal: Principal::Plain,
            has_logged_in: false,
            refusal: Some(Box::new(CallError::Unauthenticated { missing: Missing::Login, reason: String::new() })),
            is_half_set_up: false,
            user: None,
            unsettled: None,
            protocol: Protocol::default(),
            database: Database::default(),
            name: Bytes::new(),
            multi: Multi::default(),
            began_with_sentinel: None,
            subscriptions: None,
        }
    }

    pub(super) fn node(&self) -> &Node {
        &self.server.node
    }

    fn user(&mut self) -> &Arc<User> {
        self.user.get_or_insert_with(|| self.server.user(&self.principal))
    }

    /// Creates the `Gate` through which one command accesses the node. The command's timeout starts now.
    fn gate(&self) -> Gate {
        Gate::new(self.node().clone(), self.principal.clone(), self.budget.clone(), Instant::now() + REPLY_TIMEOUT)
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.refusal.is_none()
    }

    pub(super) fn request_bytes_max(&self) -> usize {
        if self.is_admitted() { self.node().limits().request_bytes_max } else { STRANGER_REQUEST_BYTES_MAX }
    }

    /// Returns whether the connection must be closed after the latest reply.
    pub(super) fn is_half_set_up(&self) -> bool {
        self.is_half_set_up
    }

    /// Returns whether to disconnect the client, so that it fails over to another node.
    ///
    /// A client is never disconnected between `MULTI` and `EXEC`. A client that watches keys is disconnected only if
    /// its last reply was an error (`has_error`). Without an error, it might reconnect and not notice that its `WATCH`
    /// is lost.
    pub(super) fn should_leave(&self, has_error: bool) -> bool {
        let may_settle = || self.unsettled.as_ref().is_some_and(|(_, since)| since.elapsed() < SETTLE_TIME);
        let must_leave = self.server.sentinel.sends_away() || (self.node().has_outage() && !may_settle());
        must_leave && !self.multi.is_open() && (has_error || !self.multi.is_watching())
    }

    /// Waits until this node cannot serve.
    pub(super) fn until_outage(&self) -> impl Future<Output = ()> + Send + use<> {
        let (stale, sent_away) =
            (self.node().until_stale(Staleness::NotReady), self.server.sentinel.until_sending_away());
        async move {
            tokio::select! {
                biased;
                _ = stale => {}
                () = sent_away => {}
            }
        }
    }

    fn check_admitted(&mut self) -> Answer<()> {
        let Some(refusal) = self.refusal.as_deref() else { return Ok(()) };
        self.is_half_set_up |= refusal.is_temporary();
        Err(Failure::Command(refusal.clone().into()))
    }

    /// Decides what to do for a request.
    pub(super) fn prepare(&mut self, request: Request) -> Action {
        self.try_prepare(request).unwrap_or_else(|failure| {
            self.multi.spoil();
            if self.is_half_set_up { Action::Close(Some(failure.into())) } else { Action::reply(failure) }
        })
    }

    /// Returns the error for a request that was discarded.
    fn refuse(&mut self, reason: Discard, is_watch: bool) -> Answer<Action> {
        self.check_admitted()?;
        if is_watch {
            self.multi.fail_watch();
        }
        Err(match reason {
            Discard::NoMemory => CallError::TooManyRequests.into(),
            Discard::TooLarge => Failure::error(format_args!(
                "the command exceeds max-request-bytes ({}), or {DELETE_TIMES_LARGER} times that for DEL and UNLINK",
                self.request_bytes_max()
            )),
        })
    }

    fn try_prepare(&mut self, request: Request) -> Answer<Action> {
        let words = match request {
            Request::Words(words) => words,
            Request::Discarded { reason, is_watch } => return self.refuse(reason, is_watch),
        };
        let index = commands::find(&words[0]);
        self.server.metrics.count_command(index);
        let Some(command) = index.map(|index| &COMMANDS[index]) else {
            // Close the connection if this is an HTTP request. A malicious web page could use one to send Redis
            // commands.
            let is_http = matches!(&*keyword(&words[0]), "post" | "host:");
            return if is_http { Ok(Action::Close(None)) } else { Err(Failure::error(commands::unknown(&words[0]))) };
        };
        command.check_arity(words.len())?;
        if self.began_with_sentinel.is_none() && !matches!(command.name, "auth" | "hello") {
            self.began_with_sentinel = Some(command.name == "sentinel");
        }
        match command.kind {
            Kind::Control(Control::Auth | Control::Hello | Control::Reset) | Kind::Pipelined(Pipelined::Quit) => {}
            Kind::Control(Control::Client | Control::Sentinel | Control::Subscribe) => self.check_may_discover()?,
            _ if command.name == "ping" && self.subscriptions.is_some() && !self.multi.is_open() => {
                return Ok(Action::reply(self.subscribed_pong(words.get(1))));
            }
            _ => self.check_admitted().inspect_err(|_| {
                // End the transaction, because `AUTH` is not allowed inside one.
                if matches!(command.kind, Kind::Pipelined(Pipelined::Exec | Pipelined::Discard)) {
                    self.multi = Multi::default();
                }
            })?,
        }
        // Fail `PING` if the node is not ready, because load balancers and connection pools use it as a health check.
        if command.name == "ping" && !self.multi.is_open() {
            self.node().check_ready().map_err(|error| Failure::Command(error.into()))?;
        }
        let bytes = words.iter().map(|word| ARGUMENT_BYTES + word.len()).sum();
        let memory_bytes = decode::memory_bytes(&words);
        let reply = |answer: Answer| Ok(Action::reply(answer.unwrap_or_else(Reply::from)));
        let outside_only = || Failure::error(format_args!("'{}' is not allowed inside a transaction", command.name));
        let step = match command.kind {
            Kind::Data(..) if self.deletes_many(&words) => return Ok(Action::Control(Control::DeleteMany, words)),
            Kind::Data(effect, run) => {
                Step::Call(Call { name: command.name, effect, run, database: self.database, words })
            }
            Kind::Pipelined(Pipelined::Eval) => Step::Eval(self.eval(command.name, words)?),
            Kind::Pipelined(Pipelined::Multi) => return reply(self.multi.begin()),
            Kind::Pipelined(Pipelined::Discard) => return reply(self.multi.discard()),
            Kind::Pipelined(Pipelined::Exec) => {
                return self.multi.exec().map(|(step, memory)| Action::Step(step, memory));
            }
            Kind::Pipelined(Pipelined::Quit) => return Ok(Action::Close(Some(OK))),
            Kind::Control(Control::Unwatch) if self.multi.is_open() => Step::Known(OK),
            Kind::Control(control) if self.multi.is_open() && !matches!(control, Control::Watch | Control::Reset) => {
                return Err(outside_only());
            }
            Kind::Pipelined(Pipelined::Flush) if self.multi.is_open() => return Err(outside_only()),
            Kind::Pipelined(Pipelined::Flush) => {
                Step::Bulk(Bulk::Ranges(self.flushed_ranges(command.name, &words[1..])?))
            }
            Kind::Control(control) => return Ok(Action::Control(control, words)),
        };
        if self.multi.is_open() {
            self.queue(step, bytes, memory_bytes).map(Action::reply)
        } else {
            Ok(Action::Step(step, Vec::new()))
        }
    }

    fn flushed_ranges(&self, name: &str, options: &[Bytes]) -> Answer<Vec<KeyRange>> {
        let is_all = name == "flushall";
        if !is_flush_mode(options) {
            Err(Failure::syntax())
        } else if (is_all || self.database.0 == 0) && !self.server.options.allows_flush_all {
            Err(Failure::error(
                "this would also delete the keys of other APIs: use a database above 0, or set redis-flush-all",
            ))
        } else {
            Ok(if is_all { vec![KeyRange::all()] } else { self.database.ranges(&Bytes::new()) })
        }
    }

    /// Runs a command that is handled outside of the commit queue, such as `AUTH` or `SCAN`.
    pub(super) async fn control(&mut self, control: Control, words: &[Bytes]) -> Answer {
        let arguments = &words[1..];
        match control {
            Control::Auth => self.auth(arguments).await,
            Control::Hello => self.hello(arguments).await,
            Control::Client => self.client(arguments),
            Control::Command => {
                self.gate().reserve_result(about::COMMANDS_BYTES).await?;
                about::command(arguments)
            }
            Control::Config => self.config(arguments),
            Control::Info => Ok(self.info(arguments)),
            Control::Role => Ok(Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())])),
            Control::Wait => integer(&arguments[0]).and(integer(&arguments[1])).map(|_| self.replicas()),
            Control::Sentinel => self.sentinel(arguments).await,
            Control::Subscribe => self.change_subscriptions(&keyword(&words[0]), arguments),
            Control::Cluster => Err(Failure::error("This instance has cluster support disabled")),
            // mökv has no functions, so there are none to delete.
            Control::Function if keyword(&arguments[0]) == "flush" => Ok(OK),
            Control::Ignored => Ok(OK),
            Control::Select => Database::parse(&arguments[0]).map(|database| self.database = database).map(|()| OK),
            Control::Reset => {
                let new = Self::new(self.server.clone(), self.connection.clone(), self.budget.clone());
                *self = Self { id: self.id, unsettled: self.unsettled.take(), ..new };
                self.admit().await;
                Ok(Reply::status("RESET"))
            }
            Control::Watch => self.watch(arguments).await,
            Control::Unwatch => {
                self.multi = Multi::default();
                Ok(OK)
            }
            Control::DeleteMany => self.delete_many(arguments).await,
            Control::Scan => self.scan(arguments).await,
            Control::Keys => self.keys(&arguments[0]).await,
            Control::DbSize => self.count_keys().await,
            Control::Script => self.script(arguments).await,
            Control::Function => Err(about::unknown_subcommand("FUNCTION", arguments)),
        }
    }

    /// Runs one or more steps, starting at index `first`, and returns their replies. Call it again for the remaining steps.
    pub(super) async fn run(&mut self, steps: &Arc<Vec<Step>>, first: usize) -> Vec<Reply> {
        let gate = self.gate();
        let rest = &steps[first..];
        let ready = match rest.iter().map(Step::effect).max() {
            Some(Effect::Writes) => match self.settle(&gate).await {
                Ok(()) => {
                    let (replies, unsettled) = self
                        .user()
                        .queues
                        .run(steps, first, gate.budget().connection().address(), gate.deadline())
                        .await;
                    self.unsettled = unsettled.map(|queue| (queue, Instant::now()));
                    return replies;
                }
                Err(error) => Err(error),
            },
            Some(Effect::Reads) => self.fresh_keys(&gate).await,
            Some(Effect::None) | None => Ok(Fresh::LOCAL),
        };
        let fresh = match ready.map_err(Reply::from) {
            Ok(fresh) => fresh,
            Err(error) => return rest.iter().map(|step| step.failed(&error)).collect(),
        };
        let (mut replies, overdue) = read(&gate, fresh, rest);
        if overdue.is_empty() {
            return replies;
        }
        let keys: Vec<Bytes> = overdue.iter().flat_map(|(_, keys)| keys).cloned().collect();
        // Begin a new timeout, because the connection may have waited for its turn.
        let gate = self.gate();
        match Box::pin(gate.expire(&keys)).await.map_err(Reply::from) {
            Ok(()) => replies = read(&gate, fresh, &rest[..replies.len()]).0,
            Err(error) => overdue.iter().for_each(|(step, _)| replies[*step] = error.clone()),
        }
        replies
    }

    /// Waits until a write that got `OUTCOME_UNKNOWN` can no longer take effect, so that a read shows its outcome.
    async fn settle(&mut self, gate: &Gate) -> Result<(), RequestError> {
        gate.require(Needs::nothing)?;
        if let Some((queue, _)) = &self.unsettled {
            queue.settle(gate.deadline()).await?;
            self.unsettled = None;
        }
        Ok(())
    }

    /// Waits until this node has applied all acknowledged writes, so that the next read is linearizable.
    async fn fresh_keys(&mut self, gate: &Gate) -> Result<Fresh, RequestError> {
        self.settle(gate).await?;
        gate.fresh_keys(Freshness::LINEARIZABLE, Named::Nothing).await
    }
}

/// Runs the read-only commands in `steps` in order, and returns their replies. Stops early once the replies reach
/// `READ_BYTES_MAX`.
///
/// The second result lists the possibly expired keys that each step has read, with the step's index. The caller must
/// find out whether those keys have expired before it sends that step's reply.
fn read(gate: &Gate, fresh: Fresh, steps: &[Step]) -> (Vec<Reply>, Vec<(usize, Vec<Bytes>)>) {
    let (mut attempt, mut bytes, mut overdue) = (Attempt::new(gate, fresh), 0, Vec::new());
    let run = |(index, step): (usize, &Step)| {
        attempt.records_reads = !matches!(step, Step::Call(_)) || step.keys() > STEP_KEYS_MAX;
        let reply = (bytes < READ_BYTES_MAX).then(|| step.run(&mut attempt, None).unwrap_or_else(Reply::from))?;
        if !attempt.step_overdue().is_empty() {
            overdue.push((index, attempt.step_overdue().to_vec()));
        }
        attempt.roll_back();
        bytes += reply.bytes();
        Some(reply)
    };
    (steps.iter().enumerate().map_while(run).collect(), overdue)
}

/// Returns `true` if `options` is empty, `SYNC` or `ASYNC`. mökv treats all three alike.
fn is_flush_mode(options: &[Bytes]) -> bool {
    options.len() <= 1 && options.iter().all(|mode| matches!(&*keyword(mode), "sync" | "async"))
}
