//! Simulated Redis clients. They read, write and increment keys with plain commands, transactions and scripts.

use std::io;
use std::time::Duration;

use mokv_check::{Answer, Op, Outcome, Pair, Read};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream, DuplexStream};
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::seed;

/// Timeout for a reply. Only a paused node takes this long.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one node.
pub struct Connection(BufStream<DuplexStream>);

impl Connection {
    /// Connects to the node on `host`, if it is running.
    pub fn open(cluster: &Cluster, host: usize) -> Option<Self> {
        cluster.running(host).map(|running| Self(BufStream::new(running.redis.connect())))
    }

    /// Sends commands at once, one per line, and returns the last element of the last reply. A string begins with `$`.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed or the node does not answer.
    pub async fn call(&mut self, commands: &str) -> io::Result<String> {
        let exchange = async {
            self.0.write_all(format!("{commands}\n").as_bytes()).await?;
            self.0.flush().await?;
            self.receive(commands.lines().count()).await
        };
        timeout(TIMEOUT, exchange).await?
    }

    /// Waits for `missing` replies or messages, and returns the last element of the last one.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed.
    pub async fn receive(&mut self, mut missing: usize) -> io::Result<String> {
        let mut last = String::new();
        while missing > 0 {
            last = self.line().await?;
            missing = missing - 1 + last.strip_prefix('*').and_then(|count| count.parse().ok()).unwrap_or(0);
            if last == "$-1" {
                last.clear();
            } else if last.starts_with('$') {
                last = format!("${}", self.line().await?);
            }
        }
        Ok(last)
    }

    async fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        line.strip_suffix("\r\n").map(str::to_owned).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

pub(crate) struct Client {
    number: u64,
    cluster: Cluster,
    recorder: Recorder,
    rng: SmallRng,
    connection: Option<Connection>,
    tokens: u64,
}

impl Client {
    pub(crate) fn new(number: u64, cluster: &Cluster, recorder: &Recorder) -> Self {
        let rng = seed::generator(cluster.plan().seed, &format!("Redis client {number}"));
        Self { number, cluster: cluster.clone(), recorder: recorder.clone(), rng, connection: None, tokens: 0 }
    }

    /// Makes one call, and records it in the history.
    pub(crate) async fn step(&mut self) {
        sleep(Duration::from_micros(self.rng.random_range(1..2000))).await;
        let host = self.rng.random_range(0..self.cluster.len());
        let Some(mut connection) = self.connection.take().or_else(|| Connection::open(&self.cluster, host)) else {
            return;
        };
        let (op, commands) = self.any_call();
        let call = self.recorder.call(self.number, op.clone());
        let reply = match commands {
            Some(commands) => connection.call(&commands).await,
            None => increment_with_watch(&mut connection).await,
        };
        // Let time pass, so that the checker can tell this call from the next.
        sleep(Duration::from_micros(1)).await;
        let outcome = match reply {
            Ok(reply) => {
                self.connection = Some(connection);
                self.outcome(&op, reply)
            }
            Err(error) => Outcome::Unknown { reason: error.to_string() },
        };
        self.cluster.trace().note(format_args!("client {} call {call} {op:?}: {outcome:?}", self.number));
        self.recorder.answer(call, outcome);
    }

    /// Returns a random operation and its Redis commands. The commands are `None` for an increment with `WATCH`, because
    /// they depend on the value that is read.
    fn any_call(&mut self) -> (Op, Option<String>) {
        let key = format!("key-{}", self.rng.random_range(0..self.cluster.plan().load.keys));
        let get = |key: &str| (Op::Get { key: key.into(), read: Read::linearizable() }, Some(format!("GET {key}")));
        let increment =
            |commands: Option<&str>| (Op::Increment { key: "n".into(), delta: 1, ttl_ms: 0 }, commands.map(Into::into));
        self.tokens += 1;
        let value = format!("{}-{}", self.number, self.tokens);
        match self.rng.random_range(0..12) {
            0 | 1 => get(&key),
            // Unlike a plain read, a script waits in the queue of writes.
            2 => (get(&key).0, Some(format!(r#"EVAL "return redis.call('get', KEYS[1])" 1 {key}"#))),
            3 | 4 => (Op::set(&key, &value), Some(format!("SET {key} {value}"))),
            5 => (Op::delete(&key), Some(format!("DEL {key}"))),
            6 => get("n"),
            7 | 8 => increment(Some("INCR n")),
            9 => increment(Some("MULTI\nINCRBY n 3\nDECRBY n 2\nEXEC")),
            10 => increment(Some(
                r#"EVAL "local n = (redis.call('get', 'n') or 0) + 1; redis.call('set', 'n', n); return n" 0"#,
            )),
            _ => increment(None),
        }
    }

    fn outcome(&self, op: &Op, reply: String) -> Outcome {
        let (revision, create_revision, version) = (0, 0, 0);
        let number = reply.strip_prefix(':').and_then(|number| number.parse().ok());
        let code = reply.split(' ').next().filter(|code| code.starts_with('-')).unwrap_or("ok");
        self.cluster.trace().count(format!("redis.{code}"));
        let answer = match (op, number) {
            _ if code == "-OUTCOME_UNKNOWN" => return Outcome::Unknown { reason: reply },
            _ if code != "ok" || reply == "*-1" => return Outcome::Failed { reason: reply },
            (Op::Set(_), _) => Answer::Set { revision, create_revision, version, previous: None },
            (Op::Delete(_), Some(deleted)) => Answer::Delete { existed: deleted == 1, revision, previous: None },
            (Op::Increment { .. }, Some(value)) => Answer::Increment { value, revision, create_revision, version },
            (Op::Get { key, .. }, _) => {
                let pair = |value: &str| Pair {
                    key: key.clone(),
                    value: value.into(),
                    create_revision,
                    mod_revision: 0,
                    version,
                    lease: 0,
                };
                Answer::Get { revision, pair: reply.strip_prefix('$').map(pair) }
            }
            _ => {
                self.cluster.trace().violate(format_args!("{op:?} got the reply {reply:?}"));
                return Outcome::Unknown { reason: reply };
            }
        };
        Outcome::Ok { answer }
    }
}

/// Reads the counter and writes the next number, unless the counter has changed.
async fn increment_with_watch(connection: &mut Connection) -> io::Result<String> {
    let read = connection.call("UNWATCH\nWATCH n\nGET n").await?;
    let reply = if read.starts_with('-') {
        read
    } else {
        let next = read.trim_start_matches('$').parse().unwrap_or(0) + 1;
        connection.call(&format!("MULTI\nSET n {next}\nINCRBY n 0\nEXEC")).await?
    };
    Ok(reply)
}
