//! Implements the `mokv lease` command.

use std::num::ParseIntError;
use std::time::Duration;

use clap::{Args, Subcommand};
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output::answer::deleted_keys;
use mokv_cli::output::pair::{line_key, millis};
use mokv_cli::output::{self, ResultOutput, TableFormat, note};
use mokv_cli::process::signals::Signals;
use mokv_client::Client;
use mokv_proto::duration::write_duration;
use mokv_server::server::config::parse_duration;
use serde::Serialize;

const EXAMPLES: &str = "\
Examples:
  id=$(mokv lease grant 30s)
  mokv set workers/7 10.0.0.7:9000 --lease $id
  mokv lease keep-alive $id            renew the lease until Ctrl-C
  mokv lease revoke $id                delete the lease and its keys immediately";

/// Manage leases. Keys attached to a lease are deleted when it expires or is revoked
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
}

#[derive(Debug, Subcommand)]
enum LeaseCommand {
    /// Grant a lease and print its ID
    Grant {
        /// Time until the lease expires unless it is renewed (at least 1s)
        #[arg(value_parser = parse_duration)]
        ttl: Duration,

        /// ID of the lease [default: chosen by the cluster]
        #[arg(long, value_parser = parse_lease)]
        id: Option<u64>,

        #[command(flatten)]
        common: Common,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// ID of the lease, as printed by `mokv lease grant` or by etcdctl
        #[arg(value_parser = parse_lease)]
        id: u64,

        #[command(flatten)]
        common: Common,
    },
    /// Renew a lease until Ctrl-C. The exit code is 3 if the lease no longer exists
    KeepAlive {
        /// ID of the lease, as printed by `mokv lease grant` or by etcdctl
        #[arg(value_parser = parse_lease)]
        id: u64,

        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,

        #[command(flatten)]
        common: Common,
    },
    /// Print the remaining TTL of a lease
    Ttl {
        /// ID of the lease, as printed by `mokv lease grant` or by etcdctl
        #[arg(value_parser = parse_lease)]
        id: u64,

        /// Also print the keys attached to the lease
        #[arg(long)]
        keys: bool,

        #[command(flatten)]
        common: Common,
    },
    /// List the IDs of all leases
    List {
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
struct Common {
    #[command(flatten)]
    output: ResultOutput,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// JSON output for a lease.
#[derive(Debug, Serialize)]
struct Lease {
    id: u64,
    ttl_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<String>>,
}

#[derive(Debug, Serialize)]
struct Revoked {
    id: u64,
    deleted: u64,
}

#[derive(Debug, Serialize)]
struct Leases {
    ids: Vec<u64>,
}

/// Parses a lease ID, or 0 for no lease. mokv prints an ID in decimal, and etcdctl as 16 hexadecimal digits. An ID that
/// both could have printed is decimal.
pub(super) fn lease_number(text: &str) -> Result<u64, ParseIntError> {
    let is_hex = text.len() == 16 && (text.starts_with('0') || text.contains(char::is_alphabetic));
    u64::from_str_radix(text, if is_hex { 16 } else { 10 })
}

/// Like [`lease_number`], but refuses 0.
pub(super) fn parse_lease(text: &str) -> Result<u64, &'static str> {
    let id = lease_number(text).ok().filter(|id| *id > 0);
    id.ok_or("expected a lease ID: a number above 0, or the 16 hexadecimal digits that etcdctl prints")
}

impl LeaseArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self.command {
            LeaseCommand::Grant { ttl, id, common } => grant(ttl, id, &common).await,
            LeaseCommand::Revoke { id, common } => revoke(id, &common).await,
            LeaseCommand::KeepAlive { id, once: true, common } => renew(id, &common).await,
            LeaseCommand::KeepAlive { id, once: false, common } => keep_alive(id, &common).await,
            LeaseCommand::Ttl { id, keys, common } => show(id, keys, &common).await,
            LeaseCommand::List { common } => list(&common).await,
        }
    }
}

async fn grant(ttl: Duration, id: Option<u64>, common: &Common) -> Result<(), Failure> {
    let client = common.cluster.client()?;
    let mut grant = client.grant_lease(ttl);
    if let Some(id) = id {
        grant = grant.id(id);
    }
    // The lease is not renewed after this command exits. The user keeps it alive with the printed ID.
    let lease = grant.await?;
    let answer = Lease { id: lease.id(), ttl_ms: millis(lease.ttl()), remaining_ms: None, keys: None };
    Ok(output::answer(common.output.format, format_args!("{}", answer.id), &answer)?)
}

async fn revoke(id: u64, common: &Common) -> Result<(), Failure> {
    let deleted = common.cluster.client()?.revoke_lease(id).await?.ok_or_else(|| missing(id))?;
    let plain = deleted_keys(deleted);
    Ok(output::answer(common.output.format, format_args!("{plain}"), &Revoked { id, deleted })?)
}

async fn renew(id: u64, common: &Common) -> Result<(), Failure> {
    let ttl = common.cluster.client()?.renew_lease(id).await?.ok_or_else(|| missing(id))?;
    let answer = Lease { id, ttl_ms: millis(ttl), remaining_ms: None, keys: None };
    Ok(output::answer(common.output.format, output::ttl(answer.ttl_ms), &answer)?)
}

async fn keep_alive(id: u64, common: &Common) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let client = common.cluster.lasting_client().await?;
    tokio::select! {
        biased;
        _ = signals.next() => return Ok(()),
        ended = keep(&client, id) => ended?,
    }
    Err(missing(id))
}

/// Keeps the lease alive. Returns when the lease has ended, or when it may have expired because renewals failed.
async fn keep(client: &Client, id: u64) -> Result<(), Failure> {
    let ttl = client.renew_lease(id).await?.ok_or_else(|| missing(id))?;
    let lease = client.keep_lease_alive(id).await?;
    note(format_args!("keeping lease {id} alive with a TTL of {}; press Ctrl-C to stop", write_duration(ttl)));
    lease.lost().await;
    Ok(())
}

async fn show(id: u64, keys: bool, common: &Common) -> Result<(), Failure> {
    let client = common.cluster.client()?;
    let time = if keys { client.lease_keys(id).await? } else { client.lease_time(id).await? };
    let time = time.ok_or_else(|| missing(id))?;
    let answer = Lease {
        id,
        ttl_ms: millis(time.ttl),
        remaining_ms: Some(millis(time.remaining)),
        keys: keys.then_some(time.keys),
    };
    if common.output.format != TableFormat::Plain {
        return Ok(output::document(common.output.format, &answer)?);
    }
    output::line(output::ttl(millis(time.remaining)))?;
    for key in answer.keys.iter().flatten() {
        output::line(line_key(key))?;
    }
    Ok(())
}

async fn list(common: &Common) -> Result<(), Failure> {
    let ids = common.cluster.client()?.leases().await?;
    if common.output.format == TableFormat::Json {
        return Ok(output::json(&Leases { ids })?);
    }
    let rows: Vec<_> = ids.iter().map(|id| [id.to_string()]).collect();
    Ok(output::rows(["LEASE"], &rows, common.output.format)?)
}

fn missing(id: u64) -> Failure {
    Failure::not_found(format!("lease {id} does not exist"))
}
