//! Copies the strings of a running Redis, for `--from-redis`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use mokv_client::{Client, ClientTls, Error, TlsFiles};
use mokv_server::rpc::REDIS_DATABASES;
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use crate::exit::Failure;
use crate::output::progress::Progress;
use crate::output::{counted, note};
use crate::transfer::redis::{Connection, Reply};

/// Number of keys that are read from Redis at a time.
const PAGE_KEYS: usize = 100;

/// The highest database that mökv's Redis clients can select.
const DATABASE_MAX: u32 = REDIS_DATABASES as u32 - 1;

const REDIS_TIMEOUT: Duration = Duration::from_secs(30);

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
}

pub(super) struct Copy {
    redis: Connection,
    client: Client,
    /// Only keys with this prefix are copied.
    prefix: String,
    in_flight_max: usize,
    progress: Progress,
    /// The databases to copy.
    databases: Vec<u32>,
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
        let opened =
            timeout(REDIS_TIMEOUT, Connection::open(&source.address, tls.as_ref(), source.login.as_ref())).await;
        let redis = opened.map_err(|_| silent())??;
        let (progress, databases) = (Progress::new(None, "imported"), source.database.into_iter().collect());
        Ok(Self { redis, client, prefix, in_flight_max, progress, databases, other_types: BTreeMap::new(), refused: 0 })
    }

    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let ended = self.copy_all().await;
        let count = self.progress.finish();
        for (kind, keys) in &self.other_types {
            note(format_args!("left out {} of type {kind}: mökv has strings only", counted(*keys, "key")));
        }
        ended.map_err(|failure| failure.of(format_args!("stopped after {count} pairs were imported")))?;
        match self.refused {
            0 if count == 0 => Err(Failure::error("nothing was imported: Redis has no matching strings")),
            0 => Ok(()),
            refused => Err(Failure::error(format!("{} could not be imported", counted(refused, "string")))),
        }
    }

    async fn copy_all(&mut self) -> Result<(), Failure> {
        let Reply::Text(info) = self.call(&[&[b"INFO"]]).await? else { return Err(unexpected("INFO")) };
        let info = String::from_utf8_lossy(&info);
        if info.contains("cluster_enabled:1") {
            note("warning: this is one node of a Redis Cluster. Run the import against each of its primaries");
        }
        if info.contains("master_link_status:down") {
            return Err(Failure::error("this replica is cut off, so its data may be stale: import from the primary"));
        } else if info.contains("role:slave") {
            note("warning: this is a replica, which may lack the latest writes of its primary");
        }
        if self.databases.is_empty() {
            let number = |line: &str| line.strip_prefix("db")?.split_once(":keys=")?.0.parse::<u32>().ok();
            self.databases = info.lines().filter_map(number).collect();
        }
        if let Some(database) = self.databases.iter().find(|database| **database > DATABASE_MAX) {
            return Err(Failure::error(format!(
                "mökv has databases 0 to {DATABASE_MAX}, and Redis uses {database}: move its keys to a lower one, or \
                 import the others one by one with redis://HOST:PORT/DATABASE"
            )));
        }
        for database in self.databases.clone() {
            if database > 0 {
                self.call(&[&[b"SELECT", database.to_string().as_bytes()]]).await?;
                note(format_args!("database {database} goes to the keys under db{database}/"));
            }
            self.copy_database(database).await?;
        }
        Ok(())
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
        // Read in a transaction, so that each value comes with its own TTL.
        let reads: Vec<[&[u8]; 2]> =
            keys.iter().flat_map(|key| ["TYPE", "GET", "PTTL"].map(|name| [name.as_bytes(), key])).collect();
        let mut commands: Vec<&[&[u8]]> = vec![&[b"MULTI"]];
        commands.extend(reads.iter().map(|read| &read[..]));
        commands.push(&[b"EXEC"]);
        let Reply::Array(replies) = self.call(&commands).await? else { return Err(unexpected("EXEC")) };
        let mut writes = Vec::new();
        for (key, replies) in keys.iter().zip(replies.chunks(3)) {
            match replies {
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
        let mut written = stream::iter(writes).map(write).buffer_unordered(self.in_flight_max);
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
        let reply = timeout(REDIS_TIMEOUT, self.redis.call(commands)).await.map_err(|_| silent())?;
        reply.map_err(|error| Failure::error(format!("Redis: {error}")))
    }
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
    Failure::unavailable(format!("Redis did not answer within {REDIS_TIMEOUT:?}"))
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
