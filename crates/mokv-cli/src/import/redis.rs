//! Copies the strings of a running Redis, for `--from-redis`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mokv_api::REDIS_DATABASES;
use mokv_client::{Client, ClientTls, Error, TlsFiles};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use crate::exit::Failure;
use crate::output::progress::Progress;
use crate::output::{counted, note};
use crate::transfer::OUTAGE_MAX;
use crate::transfer::redis::{Connection, Reply};

/// Number of keys that are read from Redis at a time.
const PAGE_KEYS: usize = 100;

/// The highest database that mökv's Redis clients can select.
const DATABASE_MAX: u32 = REDIS_DATABASES as u32 - 1;

/// The parts of a URL such as `rediss://NAME:PASSWORD@HOST:PORT/DATABASE`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    address: String,
    has_tls: bool,
    login: Option<(String, String)>,
    /// `None` means all databases.
    database: Option<u32>,
}

impl Source {
    /// Errors never quote the URL, because it may contain a password.
    pub(super) fn parse(url: &str) -> Result<Self, Failure> {
        let invalid =
            || Failure::usage("--from-redis must be HOST:PORT or redis[s]://[NAME:PASSWORD@]HOST[:PORT][/DATABASE]");
        let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
        let (login, rest) = rest.rsplit_once('@').map_or((None, rest), |(login, rest)| (Some(login), rest));
        let (host, database) = rest.split_once('/').unwrap_or((rest, ""));
        if !["redis", "rediss"].contains(&scheme) || host.is_empty() || host.contains('?') {
            return Err(invalid());
        }
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let has_port = host.contains(':') && !host.ends_with(']');
        Ok(Self {
            address: if has_port { host.to_owned() } else { format!("{host}:6379") },
            has_tls: scheme == "rediss",
            login: login
                .map(|login| login.split_once(':').unwrap_or(("", login)))
                .map(|(name, password)| (decoded(name), decoded(password))),
            database: (!database.is_empty()).then(|| database.parse().map_err(|_| invalid())).transpose()?,
        })
    }

    async fn open(&self, address: &str, tls: Option<&Arc<ClientTls>>) -> Result<Connection, Failure> {
        timeout(OUTAGE_MAX, Connection::open(address, tls, self.login.as_ref())).await.map_err(|_| silent())?
    }
}

pub(super) struct Copy {
    source: Source,
    tls: Option<Arc<ClientTls>>,
    redis: Connection,
    client: Client,
    /// Only keys with this prefix are copied.
    prefix: String,
    in_flight_max: usize,
    progress: Progress,
    /// The number of keys of each type other than string.
    other_types: BTreeMap<String, usize>,
    /// The number of strings that mökv could not take.
    refused: usize,
}

impl Copy {
    pub(super) async fn connect(
        source: Source,
        tls_dir: Option<PathBuf>,
        client: Client,
        prefix: String,
        in_flight_max: usize,
    ) -> Result<Self, Failure> {
        let files = TlsFiles { dir: tls_dir, ..TlsFiles::default() };
        let tls = (source.has_tls || !files.is_empty()).then(|| ClientTls::or_system_roots(files).map(Arc::new));
        let tls = tls.transpose().map_err(Failure::usage)?;
        let redis = source.open(&source.address, tls.as_ref()).await?;
        let progress = Progress::new(None, "imported");
        Ok(Self {
            source,
            tls,
            redis,
            client,
            prefix,
            in_flight_max,
            progress,
            other_types: BTreeMap::new(),
            refused: 0,
        })
    }

    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let ended = self.copy_all().await;
        let count = self.progress.finish();
        for (kind, keys) in &self.other_types {
            note(format_args!("left out {} of type {kind}: mökv has strings only", counted(*keys, "key")));
        }
        ended.map_err(|failure| failure.of(format_args!("stopped after {count} pairs were imported")))?;
        match self.refused + self.other_types.values().sum::<usize>() {
            0 if count == 0 => Err(Failure::error("nothing was imported: Redis has no matching strings")),
            0 => Ok(()),
            left => Err(Failure::error(format!("{} could not be imported, as listed above", counted(left, "key")))),
        }
    }

    async fn copy_all(&mut self) -> Result<(), Failure> {
        let Reply::Text(info) = self.call(&[&[b"INFO"]]).await? else { return Err(unexpected("INFO")) };
        let info = String::from_utf8_lossy(&info);
        if info.contains("cluster_enabled:1") {
            return self.copy_cluster().await;
        }
        if info.contains("role:slave") {
            return Err(Failure::error("this Redis is a replica, so its data may be stale: import from the primary"));
        }
        let number = |line: &str| line.strip_prefix("db")?.split_once(":keys=")?.0.parse::<u32>().ok();
        let databases = match self.source.database {
            Some(database) => vec![database],
            None => info.lines().filter_map(number).collect(),
        };
        if let Some(database) = databases.iter().find(|database| **database > DATABASE_MAX) {
            return Err(Failure::error(format!(
                "mökv has databases 0 to {DATABASE_MAX}, and Redis uses {database}: move its keys to a lower one, or \
                 import the others one by one with redis://HOST:PORT/DATABASE"
            )));
        }
        for database in databases {
            if database > 0 {
                self.call(&[&[b"SELECT", database.to_string().as_bytes()]]).await?;
                note(format_args!("database {database} goes to the keys under db{database}/"));
            }
            self.copy_database(database).await?;
        }
        Ok(())
    }

    /// Copies each primary of a Redis Cluster. Fails if a slot moves meanwhile, because its keys may have been missed.
    async fn copy_cluster(&mut self) -> Result<(), Failure> {
        if self.source.database.is_some_and(|database| database > 0) {
            return Err(Failure::usage("only database 0 of a Redis Cluster can be imported: remove the URL's number"));
        }
        let slots = self.slots().await?;
        for primary in slots.iter().map(|(_, _, primary)| primary).collect::<BTreeSet<_>>() {
            self.redis = self.source.open(primary, self.tls.as_ref()).await?;
            self.copy_database(0).await?;
        }
        if self.slots().await? != slots {
            return Err(Failure::error("slots have moved within the Redis Cluster: run the import again"));
        }
        Ok(())
    }

    /// Returns the first and last slot of each range of slots, and the address of its primary.
    async fn slots(&mut self) -> Result<BTreeSet<(i64, i64, String)>, Failure> {
        let reply = self.call(&[&[b"CLUSTER", b"SLOTS"]]).await?;
        let own_host = self.source.address.rsplit_once(':').map_or("", |(host, _)| host);
        let parse = |range: &Reply| {
            let Reply::Array(range) = range else { return None };
            let [Reply::Integer(first), Reply::Integer(last), Reply::Array(primary), ..] = &range[..] else {
                return None;
            };
            let [host, Reply::Integer(port), ..] = &primary[..] else { return None };
            let host = match host {
                Reply::Text(host) if host.contains(&b':') => format!("[{}]", host.escape_ascii()),
                Reply::Text(host) if !host.is_empty() => host.escape_ascii().to_string(),
                // Redis leaves out the host if clients are to use the one that they already know.
                _ => own_host.to_owned(),
            };
            Some((*first, *last, format!("{host}:{port}")))
        };
        let slots = if let Reply::Array(ranges) = &reply { ranges.iter().map(parse).collect() } else { None };
        slots.ok_or_else(|| unexpected("CLUSTER SLOTS"))
    }

    async fn copy_database(&mut self, database: u32) -> Result<(), Failure> {
        let (mut cursor, count) = (Bytes::from("0"), PAGE_KEYS.to_string());
        loop {
            let page = self.call(&[&[b"SCAN", &cursor, b"COUNT", count.as_bytes()]]).await?;
            let Reply::Array(page) = page else { return Err(unexpected("SCAN")) };
            let [Reply::Text(next), Reply::Array(keys)] = &page[..] else { return Err(unexpected("SCAN")) };
            let keys = keys.iter().filter_map(|key| if let Reply::Text(key) = key { Some(key) } else { None });
            let keys: Vec<_> = keys.filter(|key| key.starts_with(self.prefix.as_bytes())).collect();
            self.copy_keys(database, &keys).await?;
            if next == "0" {
                return Ok(());
            }
            cursor = next.clone();
        }
    }

    async fn copy_keys(&mut self, database: u32, keys: &[&Bytes]) -> Result<(), Failure> {
        // Read each key in a transaction, so that its value comes with its own TTL. A Redis Cluster refuses a
        // transaction with keys of several slots.
        let reads: Vec<[[&[u8]; 2]; 3]> =
            keys.iter().map(|key| ["TYPE", "GET", "PTTL"].map(|name| [name.as_bytes(), key])).collect();
        let mut commands: Vec<&[&[u8]]> = Vec::new();
        for [kind, value, ttl] in &reads {
            let transaction: [&[&[u8]]; 5] = [&[b"MULTI"], kind, value, ttl, &[b"EXEC"]];
            commands.extend(transaction);
        }
        let replies = answer(self.redis.call_all(&commands)).await?;
        let mut writes = Vec::new();
        for (key, transaction) in keys.iter().zip(replies.chunks(5)) {
            let [.., Reply::Array(replies)] = transaction else { return Err(unexpected("EXEC")) };
            match &replies[..] {
                // The key has expired or was deleted since the scan.
                [_, Reply::Null, _] | [_, _, Reply::Integer(-2 | 0)] => {}
                [_, Reply::Text(value), Reply::Integer(ttl_ms)] => match key_in_mokv(database, key) {
                    Ok(key) => {
                        writes.push((key, value.clone(), u64::try_from(*ttl_ms).ok().map(Duration::from_millis)))
                    }
                    Err(reason) => self.refuse(key, reason),
                },
                [Reply::Text(kind), ..] if kind != "string" => {
                    *self.other_types.entry(String::from_utf8_lossy(kind).into_owned()).or_default() += 1;
                }
                _ => return Err(unexpected("GET")),
            }
        }
        self.write(writes).await
    }

    async fn write(&mut self, writes: Vec<(Vec<u8>, Bytes, Option<Duration>)>) -> Result<(), Failure> {
        let client = self.client.clone();
        let write = async |(key, value, ttl): (Vec<u8>, Bytes, Option<Duration>)| {
            let written = ttl.into_iter().fold(client.set_binary(key.clone(), value), |set, ttl| set.ttl(ttl)).await;
            (key, written)
        };
        let largest = writes.iter().map(|(key, value, _)| key.len() + value.len()).fold(1, usize::max);
        let in_flight = (super::IN_FLIGHT_BYTES_MAX / largest).clamp(1, self.in_flight_max);
        let mut written = stream::iter(writes).map(write).buffer_unordered(in_flight);
        while let Some((key, result)) = written.next().await {
            match result {
                Ok(_) => self.progress.add(0),
                Err(Error::Invalid(reason)) => self.refuse(&key, &reason),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn refuse(&mut self, key: &[u8], reason: &str) {
        self.refused += 1;
        note(format_args!("left out \"{:.200}\": {reason}", key.escape_ascii().to_string()));
    }

    async fn call(&mut self, commands: &[&[&[u8]]]) -> Result<Reply, Failure> {
        answer(self.redis.call(commands)).await
    }
}

async fn answer<T>(call: impl Future<Output = Result<T, String>>) -> Result<T, Failure> {
    let reply = timeout(OUTAGE_MAX, call).await.map_err(|_| silent())?;
    reply.map_err(|error| Failure::error(format!("Redis: {error}")))
}

fn key_in_mokv(database: u32, key: &[u8]) -> Result<Vec<u8>, &'static str> {
    let is_of_other =
        || key.starts_with(b"db") && (1..=DATABASE_MAX).any(|other| key.starts_with(format!("db{other}/").as_bytes()));
    match database {
        0 if is_of_other() => Err("in mökv, keys with this prefix belong to another database"),
        0 => Ok(key.to_owned()),
        _ => Ok([format!("db{database}/").as_bytes(), key].concat()),
    }
}

fn silent() -> Failure {
    Failure::unavailable(format!("Redis did not answer within {OUTAGE_MAX:?}"))
}

fn unexpected(command: &str) -> Failure {
    Failure::error(format!("Redis gave an unexpected reply to {command}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_redis_clients_read_them() {
        let parse = |url| Source::parse(url).ok();
        let plain = |address: &str| Source { address: address.into(), has_tls: false, login: None, database: None };
        assert_eq!(parse("cache"), Some(plain("cache:6379")));
        assert_eq!(parse("redis://[::1]/"), Some(plain("[::1]:6379")));
        let login = Some((String::new(), "p@ss/:".into()));
        assert_eq!(
            parse("rediss://:p%40ss/:@h:1/2"),
            Some(Source { has_tls: true, login, database: Some(2), ..plain("h:1") })
        );
        assert_eq!(["http://h", "redis://h/x", "redis://h?db=1", ""].map(parse), [None, None, None, None]);
    }
}
