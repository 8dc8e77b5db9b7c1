//! Redis' protocol, on a port of its own. `docs/redis.md` describes it for users.
//!
//! | file | job |
//! |---|---|
//! | `connection.rs`, `socket.rs` | read requests and send replies, in order |
//! | `decode.rs`, `reply.rs` | the wire format |
//! | `commands.rs` | the table of commands |
//! | `session/` | the state of a connection, and the commands that use it |
//! | `data/` | the commands on keys |
//! | `script/` | Lua |
//! | `sentinel/` | names a master to Sentinel clients |
//! | `remembered.rs`, `cursors.rs` | the scripts and cursors that the nodes share |
//! | `attempt.rs`, `step.rs` | run commands over a view, and turn their effects into a transaction |
//! | `queue/` | commits the writes of many connections together |

mod arguments;
mod attempt;
mod commands;
mod connection;
mod cursors;
mod data;
mod decode;
mod glob;
mod numbers;
mod queue;
mod remembered;
mod reply;
mod script;
mod sentinel;
mod session;
mod shared;
mod socket;
mod step;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_base::problems::{self, Problem};
use mokv_node::Node;
use mokv_node::account::{CallBudget, Culprit};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::net::TcpListener;
use tokio::sync::watch;

pub use self::arguments::REDIS_DATABASES;
use self::commands::COMMANDS;
use self::connection::Connection;
#[cfg(fuzzing)]
pub use self::decode::fuzz_redis_requests;
#[cfg(all(fuzzing, feature = "lua"))]
pub use self::script::{fuzz_lua_json, fuzz_lua_pattern, fuzz_lua_source};
use self::session::Session;
use self::shared::Shared;
pub use self::shared::{RedisOptions, USUAL_REDIS_CONNECTIONS};
use self::socket::{Io, READ_BYTES, Socket};
use crate::metrics::GrpcMetrics;
use crate::metrics::redis::RedisMetrics;
use crate::port::incoming;
use crate::port::open_connections::{ConnectionAddresses, OpenConnections};
use crate::port::strangers::UnauthenticatedConnections;
use crate::port::tls::{Tls, Transport};

/// The server of the Redis port. See [`GrpcServer::redis`](crate::GrpcServer::redis).
#[derive(Debug)]
pub struct Redis {
    shared: Arc<Shared>,
    tls: Option<Tls>,
    open: OpenConnections,
    strangers: UnauthenticatedConnections,
    /// Dropping this tells the connections to close.
    stopping: watch::Sender<()>,
}

impl Redis {
    pub(crate) fn new(
        node: Node,
        options: RedisOptions,
        tls: Option<Tls>,
        open: OpenConnections,
        page: &GrpcMetrics,
    ) -> Self {
        let metrics =
            page.show_redis(RedisMetrics::new(COMMANDS.iter().map(|command| command.name), options.connections_max));
        let strangers = UnauthenticatedConnections::new((options.connections_max / 2).max(1));
        Self { shared: Shared::start(node, options, metrics), tls, open, strangers, stopping: watch::Sender::default() }
    }

    /// Accepts connections until `shutdown` completes. Each connection is then closed once its commands are answered.
    pub fn serve(self, listeners: Vec<TcpListener>, mut shutdown: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let _listening = self.open.open(None, None);
            loop {
                let mut io = tokio::select! {
                    biased;
                    () = &mut shutdown => return,
                    io = incoming::accept(&listeners) => io,
                };
                if self.shared.metrics.connections() < self.shared.options.connections_max {
                    self.start(incoming::addresses::<Vec<TcpListener>>(&io), io);
                } else {
                    self.shared.metrics.count_rejection();
                    let max = self.shared.options.connections_max;
                    let text = format_args!(
                        "a Redis client was refused, because the limit of {max} connections has been reached. Close \
                         unused connections, or raise the open file limit (ulimit -n) and memory-budget"
                    );
                    problems::report(Problem::Listener, text);
                    // Send the error without waiting, so that a slow client cannot block the accept loop.
                    drop(io.write(b"-ERR max number of clients reached\r\n").now_or_never());
                }
            }
        })
    }

    /// Opens a connection from inside the process. It is closed when this server is dropped.
    pub fn connect(&self) -> DuplexStream {
        let (client, server) = tokio::io::duplex(READ_BYTES);
        self.start(None, server);
        client
    }

    fn start(&self, addresses: Option<ConnectionAddresses>, io: impl Io + 'static) {
        let Shared { node, metrics, .. } = &*self.shared;
        let (stranger, displaced) = self.strangers.add();
        let (open, counted) = (self.open.open(addresses, Some(stranger)), metrics.count_connection());
        let connection_budget = open.info().open_account(node.account());
        connection_budget.blame(Culprit { user: None, call: "redis" });
        let socket =
            Socket::new(Box::new(Transport::new(io, self.tls.clone(), open.info())), connection_budget.clone());
        let budget = CallBudget::new(connection_budget.clone(), false);
        let session = Session::new(self.shared.clone(), open.info(), budget.clone());
        let connection = Box::new(Connection::new(socket, session, budget, metrics.clone()));
        let mut stopping = self.stopping.subscribe();
        connection_budget.clone().serve(node.tasks(), async move {
            let _counted = (open, counted);
            let stopping = pin!(stopping.changed().map(drop));
            let mut serving = pin!(connection.serve(stopping));
            tokio::select! {
                biased;
                // Ignore I/O errors, which only mean that the client has disconnected.
                _ = poll_fn(|cx| connection_budget.poll_in_turn(cx, &mut Duration::default(), |cx| serving.as_mut().poll(cx))) => {}
                Ok(()) = displaced => {}
            }
        });
    }
}
