//! The command `INFO`. It leaves out the fields of Redis that mökv does not measure.

use bytes::Bytes;
use mokv_base::environment::process;
use mokv_node::Fresh;
use mokv_store::KeyCount;

use super::Session;
use crate::redis::arguments::{Database, keyword};
use crate::redis::commands::REDIS_VERSION;
use crate::redis::reply::Reply;

/// Returns the lines of one section.
type Section = fn(&Session) -> Vec<String>;

const SECTIONS: [(&str, Section); 9] = [
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", stats),
    ("Replication", |_| vec!["role:master".into(), "connected_slaves:0".into()]),
    ("CPU", cpu),
    ("Cluster", |_| vec!["cluster_enabled:0".into()]),
    ("Keyspace", keyspace),
];

impl Session {
    pub(super) fn info(&self, arguments: &[Bytes]) -> Reply {
        let wanted: Vec<_> = arguments.iter().map(|section| keyword(section)).collect();
        let names = |title: &str| wanted.iter().any(|section| section.eq_ignore_ascii_case(title));
        let wants_all = wanted.is_empty() || ["default", "all", "everything"].into_iter().any(names);
        let sections = SECTIONS.iter().filter(|(title, _)| wants_all || names(title));
        let texts: Vec<_> =
            sections.map(|(title, lines)| format!("# {title}\r\n{}\r\n", lines(self).join("\r\n"))).collect();
        Reply::text(texts.join("\r\n"))
    }
}

fn server(session: &Session) -> Vec<String> {
    let uptime = session.server.started.elapsed().as_secs();
    vec![
        format!("redis_version:{REDIS_VERSION}"),
        format!("redis_mode:{}", session.mode()),
        "server_name:mokv".into(),
        format!("mokv_version:{}", env!("CARGO_PKG_VERSION")),
        format!("tcp_port:{}", session.server.options.advertised.port),
        format!("uptime_in_seconds:{uptime}"),
        format!("uptime_in_days:{}", uptime / (24 * 3600)),
    ]
}

fn clients(session: &Session) -> Vec<String> {
    vec![
        format!("connected_clients:{}", session.server.metrics.connections()),
        format!("maxclients:{}", session.server.options.connections_max),
        "blocked_clients:0".into(),
    ]
}

fn memory(session: &Session) -> Vec<String> {
    let node = session.node();
    let mut lines = vec![
        format!("used_memory:{}", node.memory_bytes()),
        format!("maxmemory:{}", node.memory_quota().unwrap_or(0)),
        "maxmemory_policy:noeviction".into(),
    ];
    lines.extend(process::resident_bytes().map(|bytes| format!("used_memory_rss:{bytes}")));
    lines
}

fn persistence(session: &Session) -> Vec<String> {
    vec![format!("loading:{}", u8::from(session.node().check_ready().is_err())), "aof_enabled:1".into()]
}

fn stats(session: &Session) -> Vec<String> {
    let totals = session.server.metrics.totals();
    vec![
        format!("total_connections_received:{}", totals.accepted_connections),
        format!("total_commands_processed:{}", totals.commands),
        format!("rejected_connections:{}", totals.rejected_connections),
        format!("total_error_replies:{}", totals.errors),
        format!("expired_keys:{}", session.node().expired_keys()),
        "evicted_keys:0".into(),
    ]
}

fn cpu(_: &Session) -> Vec<String> {
    let lines =
        |[user, system]: [f64; 2]| vec![format!("used_cpu_sys:{system:.6}"), format!("used_cpu_user:{user:.6}")];
    process::cpu_seconds().map(lines).unwrap_or_default()
}

/// Builds the `Keyspace` section: database 0 and every non-empty database. Omits those that the client may not read.
fn keyspace(session: &Session) -> Vec<String> {
    let gate = session.gate();
    let line = |database: Database| {
        let KeyCount { keys, expiring } = gate.key_count(Fresh::LOCAL, database.ranges(&Bytes::new()))?;
        (keys > 0 || database.0 == 0).then(|| format!("db{}:keys={keys},expires={expiring}", database.0))
    };
    Database::all().filter_map(line).collect()
}
