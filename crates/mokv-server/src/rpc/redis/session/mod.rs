//! The state of one connection, and what each command does with it.

mod about;
mod login;
mod multi;
mod scan;
mod scripts;

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use self::multi::Multi;
use super::arguments::{Database, integer, keyword};
use super::attempt::Attempt;
use super::commands::{self, COMMANDS, Call, Command, Control, Effect, Kind};
use super::decode::{ARGUMENT_BYTES, Request};
use super::lane::REPLY_TIMEOUT;
use super::reply::{Answer, Failure, OK, Protocol, Reply};
use super::shared::{Shared, User};
use super::step::Step;
use crate::node::account::{Payer, Reservation};
use crate::node::{Freshness, Node};
use crate::rpc::call::caller::STRANGER_REQUEST_BYTES_MAX;
use crate::rpc::port::open_connections::ConnectionInfo;
use crate::store::KeyRange;
use crate::store::access::Asker;
use crate::types::error::RequestError;

/// Reads stop sharing a view once their replies have this size, so that the client gets them first.
const READ_BYTES_MAX: usize = 1 << 20;

/// What the connection must do for a request.
#[derive(Debug)]
pub(super) enum Action {
    /// Run the step together with its neighbours. The memory is needed until then.
    Step(Step, Vec<Reservation>),
    /// Finish the earlier commands, and then call [`Session::control`].
    Control(&'static Command, Control, Vec<Bytes>),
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
    payer: Payer,
    id: u64,
    asker: Asker,
    has_logged_in: bool,
    /// The reply to every command while the client is not admitted.
    refusal: Option<Box<Reply>>,
    /// What the connections of `asker` share. It is looked up on first use.
    user: Option<Arc<User>>,
    protocol: Protocol,
    database: Database,
    name: Bytes,
    multi: Multi,
}

impl Session {
    /// Creates a session that refuses commands until [`Session::admit`] has run.
    pub(super) fn new(server: Arc<Shared>, connection: ConnectionInfo, payer: Payer) -> Self {
        Self {
            id: server.next_client_id(),
            server,
            connection,
            payer,
            asker: Asker::Plain,
            has_logged_in: false,
            refusal: Some(Box::new(Reply::Denied("NOAUTH Authentication required.".into()))),
            user: None,
            protocol: Protocol::default(),
            database: Database::default(),
            name: Bytes::new(),
            multi: Multi::default(),
        }
    }

    fn node(&self) -> &Node {
        &self.server.node
    }

    fn user(&mut self) -> &Arc<User> {
        self.user.get_or_insert_with(|| self.server.user(&self.asker))
    }

    fn deadline(&self) -> Instant {
        Instant::now() + REPLY_TIMEOUT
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

    fn check_admitted(&self) -> Answer<()> {
        self.refusal.as_deref().map_or(Ok(()), |refusal| Err(Failure::Command(refusal.clone())))
    }

    /// Decides what to do for a request.
    pub(super) fn prepare(&mut self, request: Request) -> Action {
        self.try_prepare(request).unwrap_or_else(|failure| {
            self.multi.spoil();
            Action::reply(failure)
        })
    }

    fn try_prepare(&mut self, request: Request) -> Answer<Action> {
        let Request::Words(words) = request else {
            self.check_admitted()?;
            return Err(Failure::error(format_args!(
                "the command exceeds max-request-bytes ({})",
                self.request_bytes_max()
            )));
        };
        let index = commands::find(&words[0]);
        self.server.metrics.count_command(index);
        let Some(command) = index.map(|index| &COMMANDS[index]) else {
            // A web page can make a browser send an HTTP request whose body has commands.
            let is_http = matches!(&*keyword(&words[0]), "post" | "host:");
            return if is_http { Ok(Action::Close(None)) } else { Err(commands::unknown(&words[0])) };
        };
        command.check_arity(words.len())?;
        if !matches!(command.kind, Kind::Control(Control::Auth | Control::Hello | Control::Quit | Control::Reset)) {
            self.check_admitted().inspect_err(|_| {
                // End the transaction, because `AUTH` is not allowed inside one.
                if matches!(command.kind, Kind::Control(Control::Exec | Control::Discard)) {
                    self.multi = Multi::default();
                }
            })?;
        }
        let bytes = words.iter().map(|word| ARGUMENT_BYTES + word.len()).sum();
        let reply = |answer: Answer| Ok(Action::reply(answer.unwrap_or_else(Reply::from)));
        let step = match command.kind {
            Kind::Data(effect, run) => {
                Step::Call(Call { name: command.name, effect, run, database: self.database, words })
            }
            Kind::Control(Control::Eval) => Step::Eval(self.eval(command.name, words)?),
            Kind::Control(Control::Multi) => return reply(self.multi.begin()),
            Kind::Control(Control::Discard) => return reply(self.multi.discard()),
            Kind::Control(Control::Exec) => return self.multi.exec().map(|(step, memory)| Action::Step(step, memory)),
            Kind::Control(Control::Quit) => return Ok(Action::Close(Some(OK))),
            Kind::Control(Control::Unwatch) if self.multi.is_open() => Step::Known(OK),
            Kind::Control(control) if self.multi.is_open() && !matches!(control, Control::Watch | Control::Reset) => {
                return Err(Failure::error(format_args!("'{}' is not allowed inside a transaction", command.name)));
            }
            Kind::Control(Control::Flush) => Step::Flush(self.flushed_range(command.name, &words[1..])?),
            Kind::Control(control) => return Ok(Action::Control(command, control, words)),
        };
        if self.multi.is_open() {
            self.queue(step, bytes).map(Action::reply)
        } else {
            Ok(Action::Step(step, Vec::new()))
        }
    }

    fn flushed_range(&self, name: &str, options: &[Bytes]) -> Answer<KeyRange> {
        let prefix = if name == "flushdb" { self.database.prefix() } else { Bytes::new() };
        if !is_flush_mode(options) {
            Err(Failure::syntax())
        } else if prefix.is_empty() && !self.server.options.allows_flush_all {
            Err(Failure::error(
                "this would delete every key of the cluster, also those of other APIs: use a database above 0, or set \
                 redis-flush-all",
            ))
        } else {
            Ok(KeyRange::prefix(prefix))
        }
    }

    /// Runs a command that changes the session, or that cannot be part of an attempt.
    pub(super) async fn control(&mut self, command: &Command, control: Control, words: &[Bytes]) -> Answer {
        let arguments = &words[1..];
        match control {
            Control::Auth => self.auth(arguments).await,
            Control::Hello => self.hello(arguments).await,
            Control::Client => self.client(arguments),
            Control::Command => about::command(arguments),
            Control::Config => self.config(arguments),
            Control::Info => Ok(self.info(arguments)),
            Control::Role => Ok(Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())])),
            Control::Wait => integer(&arguments[0]).and(integer(&arguments[1])).map(|_| self.replicas()),
            Control::Subscribe => about::subscribe(&words[0], arguments),
            Control::Cluster => Err(Failure::error("This instance has cluster support disabled")),
            // mökv has no functions, so there are none to delete.
            Control::Function if keyword(&arguments[0]) == "flush" => Ok(OK),
            Control::Ignored => Ok(OK),
            Control::Select => Database::parse(&arguments[0]).map(|database| self.database = database).map(|()| OK),
            Control::Reset => {
                *self =
                    Self { id: self.id, ..Self::new(self.server.clone(), self.connection.clone(), self.payer.clone()) };
                self.admit().await;
                Ok(Reply::status("RESET"))
            }
            Control::Watch => self.watch(arguments).await,
            Control::Unwatch => {
                self.multi = Multi::default();
                Ok(OK)
            }
            Control::Scan => self.scan(arguments).await,
            Control::Keys => self.keys(&arguments[0]).await,
            Control::DbSize => self.count_keys().await,
            Control::Script => self.script(arguments).await,
            _ => Err(about::unknown_subcommand(&command.name.to_uppercase(), arguments)),
        }
    }

    /// Runs steps from index `first` on, and returns the replies of at least one of them.
    pub(super) async fn run(&mut self, steps: &Arc<Vec<Step>>, first: usize) -> Vec<Reply> {
        let (rest, deadline, address) = (&steps[first..], self.deadline(), self.connection.address());
        let ready = match rest.iter().map(Step::effect).max() {
            Some(Effect::Writes) => match self.user().lanes.settle(deadline).await {
                Ok(()) => return self.user().lanes.run(steps, first, address, deadline).await,
                Err(error) => Err(error),
            },
            Some(Effect::Reads) => self.read_barrier().await,
            Some(Effect::None) | None => Ok(()),
        };
        if let Err(error) = ready.map_err(Reply::from) {
            return rest.iter().map(|step| step.failed(&error)).collect();
        }
        let (mut attempt, mut bytes) = (Attempt::new(self.node(), &self.asker), 0);
        let read = |step: &Step| {
            let reply = (bytes < READ_BYTES_MAX).then(|| step.run(&mut attempt, None).unwrap_or_else(Reply::from))?;
            attempt.roll_back();
            bytes += reply.bytes();
            Some(reply)
        };
        rest.iter().map_while(read).collect()
    }

    /// Waits until the store has every write that was acknowledged before.
    async fn read_barrier(&mut self) -> Result<(), RequestError> {
        let deadline = self.deadline();
        self.user().lanes.settle(deadline).await?;
        self.node().key_barrier(Freshness::LINEARIZABLE, deadline).await.map(drop)
    }
}

/// Returns whether `options` are valid for a command that flushes. Both modes do the same.
fn is_flush_mode(options: &[Bytes]) -> bool {
    options.len() <= 1 && options.iter().all(|mode| matches!(&*keyword(mode), "sync" | "async"))
}
