//! Reads keys as of a past revision or time.
//!
//! [`recall`] tries three sources in order: the change history, the versions kept per key, and the backup. A source is
//! used only if it has exact data for the whole range.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use mokv_backup::{Backup, Moment, Past};
use mokv_node::{Gate, Remembered};
use mokv_proto::inspect::{PastPair, ReadPastRequest, ReadPastResponse, read_past_request};
use mokv_store::access::Needs;
use mokv_store::{ChunkLimit, KeyRange, Pair, PastState, Record};
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tonic::Status;

use super::backup::{backup, failed};

/// Limits on the number and total size of the key-value pairs in one streamed response.
const MESSAGE: ChunkLimit = ChunkLimit { entries_max: 4096, bytes_max: 256 << 10 };

/// Timeout for the client to read a response. A stalled client would block all other reads of the backup.
const READER_PATIENCE: Duration = Duration::from_secs(30);

type Responses = mpsc::Sender<Result<ReadPastResponse, Status>>;

pub(super) type PastStream = BoxStream<'static, Result<ReadPastResponse, Status>>;

/// A read request that has passed the permission check.
struct Query {
    range: KeyRange,
    moment: Moment,
    /// Whether the client understands [`PastPair::purged`], which marks an old value that has been erased. A client
    /// that does not would mistake the erased value for an empty one.
    marks_purged: bool,
}

impl Query {
    fn new(gate: &Gate, request: ReadPastRequest) -> Result<Self, Status> {
        let range = if request.single_key { KeyRange::key(request.prefix) } else { KeyRange::prefix(request.prefix) };
        gate.require(|| Needs::read(range.clone()))?;
        let moment = match request.moment {
            Some(read_past_request::Moment::TimeMs(time_ms)) => Moment::Time(time_ms),
            Some(read_past_request::Moment::Revision(revision)) => Moment::Revision(revision),
            None => Moment::Newest,
        };
        Ok(Self { range, moment, marks_purged: false })
    }

    fn audit(&self, gate: &Gate, result: &str) {
        let moment = match self.moment {
            Moment::Newest => "the end of the backup".into(),
            Moment::Time(time_ms) => format!("Unix time {time_ms} ms"),
            Moment::Revision(revision) => format!("revision {revision}"),
        };
        gate.audit("ReadPast", result, format_args!("{} at {moment}", self.range.in_words()));
    }
}

pub(super) async fn recall(
    gate: Gate,
    of: &Arc<OnceLock<Backup>>,
    request: ReadPastRequest,
) -> Result<PastStream, Status> {
    let fresh = gate.latest().await?;
    let query = Query { marks_purged: true, ..Query::new(&gate, request)? };
    // A purge erases a key's old values, but a disk rollback can bring them back. So a read of data from before this
    // node started must wait until the backup has been checked for undone purges. A read at a later time need not wait,
    // so pass the current revision for it.
    let revision = match (query.moment, of.get()) {
        (Moment::Revision(revision), _) => revision,
        (Moment::Time(time_ms), Some(backup)) if backup.was_running_at(time_ms) => gate.node().revision(),
        _ => 0,
    };
    gate.require_served(revision).await?;
    let remembered = match (query.moment, of.get()) {
        (Moment::Newest, _) => None,
        (Moment::Revision(revision), _) => gate.remember_revision(fresh, &query.range, revision).await?,
        (Moment::Time(time_ms), backup) => {
            if let Some(backup) = backup {
                backup.await_fork_check(time_ms).await.map_err(|error| failed(&error))?;
            }
            gate.remember_time(gate.renewed().latest().await?, &query.range, time_ms).await?
        }
    };
    match remembered {
        Some(past) => Ok(from_memory(gate, past, query.range)),
        None => from_backup(gate, backup(of)?.clone(), query).await,
    }
}

/// Like [`recall`], but reads only the backup.
pub(super) async fn read_past(
    gate: Gate,
    of: &Arc<OnceLock<Backup>>,
    request: ReadPastRequest,
) -> Result<PastStream, Status> {
    let query = Query::new(&gate, request)?;
    from_backup(gate, backup(of)?.clone(), query).await
}

fn from_memory(gate: Gate, past: Remembered, range: KeyRange) -> PastStream {
    let first = ReadPastResponse {
        revision: past.revision,
        time_ms: past.time_ms,
        earlier_revision: gate.before_deletion(&past, &range),
        ..ReadPastResponse::default()
    };
    let rest = stream::try_unfold(Some((gate, past, range)), async |state| {
        let Some((gate, past, range)) = state else { return Ok::<_, Status>(None) };
        yield_now().await;
        let (states, rest) = gate.past_chunk(&past, &range)?;
        Ok(Some((response(states), rest.map(|rest| (gate, past, rest)))))
    });
    stream::iter([Ok(first)]).chain(rest).boxed()
}

fn response(states: Vec<(Bytes, PastState)>) -> ReadPastResponse {
    let pairs = states.into_iter().filter_map(|(key, state)| match state {
        PastState::Absent => None,
        PastState::Purged => Some(PastPair { key, purged: true, ..PastPair::default() }),
        PastState::Present(Record { value, create_revision, mod_revision, version, lease_id, deadline }) => {
            let ends = lease_id != 0 || deadline.is_some();
            Some(PastPair { key, value, mod_revision, ends, purged: false, create_revision, version })
        }
    });
    ReadPastResponse { pairs: pairs.collect(), ..ReadPastResponse::default() }
}

async fn from_backup(gate: Gate, backup: Backup, query: Query) -> Result<PastStream, Status> {
    // A purge erases a key's old values, but a disk rollback can bring them back. Wait until the backup has been
    // checked for undone purges, so that this read cannot return erased values.
    gate.require_served(0).await?;
    let (responses, mut received) = mpsc::channel(1);
    gate.node().tasks().clone().spawn(async move {
        let opened = tokio::select! {
            biased;
            () = responses.closed() => return,
            opened = backup.open_past_of(query.moment, &query.range) => opened,
        };
        query.audit(&gate, if opened.is_ok() { "ok" } else { "failed" });
        let sent = match opened {
            Ok(past) => {
                let sent = send(gate, &past, &query, &responses).await;
                past.close().await;
                sent
            }
            Err(error) => Err(failed(&error)),
        };
        drop(responses.send(sent.map(|()| ReadPastResponse::default())).await);
    });
    let first = received.recv().await.unwrap_or_else(|| Err(stopping()))?;
    // The task that reads the backup ends with an empty response. If the channel closes without one, the node is
    // stopping. Return an error then, so that the client does not use an incomplete range.
    let rest = stream::unfold(Some(received), async |received| {
        let mut received = received?;
        match received.recv().await.unwrap_or_else(|| Err(stopping())) {
            Ok(response) if response.pairs.is_empty() => None,
            Ok(response) => Some((Ok(response), Some(received))),
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(stream::iter([Ok(first)]).chain(rest).boxed())
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

/// Sends the revision of `past`, and then the pairs that `query` selects.
async fn send(gate: Gate, past: &Past<'_>, query: &Query, responses: &Responses) -> Result<(), Status> {
    // Check permissions again, because they may have been revoked while the backup was being read.
    gate.require(|| Needs::read(query.range.clone()))?;
    let send = async |response| {
        let sent = responses.send_timeout(Ok(response), READER_PATIENCE).await;
        sent.map_err(|_| Status::aborted(format!("the client took no data for {READER_PATIENCE:?}")))
    };
    send(ReadPastResponse {
        revision: past.revision,
        time_ms: past.time_ms,
        pairs: Vec::new(),
        earlier_revision: past.before_deletion(&query.range),
        value_since: past.value_since(),
        rolled_back: past.is_rolled_back(query.moment),
    })
    .await?;
    let state = |is_purged: bool, pair: Pair| match is_purged {
        false => Ok((pair.key, PastState::Present(pair.record))),
        true if query.marks_purged => Ok((pair.key, PastState::Purged)),
        true => Err(Status::failed_precondition(format!(
            "the value of {} was purged. To read the other keys, use the `mokv restore` of this release or the call Recall",
            KeyRange::key(pair.key).in_words()
        ))),
    };
    let mut rest = Some(query.range.clone());
    while let Some(range) = rest {
        let chunk = past.scan(&range, MESSAGE);
        if !chunk.pairs.is_empty() {
            let is_purged = past.purge_filter();
            let states = chunk.pairs.into_iter().map(|pair| state(is_purged(&pair), pair));
            send(response(states.collect::<Result<_, _>>()?)).await?;
        }
        rest = chunk.next.map(|key| range.starting_at(key));
    }
    Ok(())
}
