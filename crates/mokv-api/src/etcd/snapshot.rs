//! Implements etcd's `Snapshot` call, which streams the store as etcd's database file.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use mokv_backup::offline::etcd::{EtcdExport, SnapshotMember};
use mokv_node::{CallError, Gate, Node};
use mokv_proto::etcd::etcdserverpb::{Member, SnapshotResponse};
use mokv_raft::snapshot::{Pieces, Sink, SnapshotError, SnapshotStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::yield_now;
use tonic::Status;

use super::{CLUSTER_VERSION, Etcd};
use crate::call::outgoing::Responses;
use crate::call::saves::save_failed;

pub(super) async fn begin(etcd: &Etcd, gate: Gate) -> Result<Responses<SnapshotResponse>, Status> {
    let permit = etcd.saves.begin()?;
    let checkpoint = gate.checkpoint().await?;
    let (node, members) = (etcd.node.clone(), etcd.members().into_iter().map(member).collect());
    let now = node.time().now();
    let cluster_id = node.data_dir().identity().cluster_id;
    // Move the permit into the thread, so that the work counts against the limit even after the client disconnects.
    let prepare = move || {
        let export = EtcdExport::prepare(checkpoint, members, cluster_id, now);
        export.notes().iter().for_each(|note| tracing::warn!("saving a snapshot in etcd's format: {note}"));
        (export, permit)
    };
    // Prepare inside the stream, because a large store can take longer than the request timeout.
    let prepared = async move {
        let (export, permit) = node.tasks().compute(prepare).await.or(Err(CallError::ThreadFailed))?;
        Ok::<_, Status>(responses(&node, export, permit))
    };
    Ok(stream::once(prepared).try_flatten().boxed())
}

fn member(Member { id, name, peer_ur_ls, is_learner, .. }: Member) -> SnapshotMember {
    SnapshotMember { id, name, peer_urls: peer_ur_ls, is_learner }
}

fn responses(node: &Node, export: EtcdExport, permit: OwnedSemaphorePermit) -> Responses<SnapshotResponse> {
    let (bytes, tasks) = (export.database_bytes(), node.tasks().clone());
    let file = SnapshotStream::of_encoder(node.tasks(), node.until_views_must_close(), |sink| async move {
        let sent = send(&export, sink).await;
        tasks.free(export);
        drop(permit);
        sent
    });
    let responses = stream::try_unfold((file, bytes), move |(mut file, bytes)| async move {
        let Some(blob) = file.next().await.map_err(|error| save_failed(&error))? else { return Ok(None) };
        // As in etcd, `remaining_bytes` does not include the checksum.
        let remaining_bytes = bytes.saturating_sub(blob.len() as u64);
        let response = SnapshotResponse { header: None, remaining_bytes, blob, version: CLUSTER_VERSION.into() };
        Ok(Some((response, (file, remaining_bytes))))
    });
    responses.boxed()
}

async fn send(export: &EtcdExport, mut sink: Pieces) -> Result<(), SnapshotError> {
    for piece in export.pieces() {
        sink.write(piece).await?;
        yield_now().await;
    }
    Ok(())
}
