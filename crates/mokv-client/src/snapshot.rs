//! [`SnapshotStream`] downloads a snapshot of the entire store.

use std::time::Duration;

use bytes::Bytes;
use mokv_proto::cluster::{SaveSnapshotRequest, SaveSnapshotResponse};
use tokio::time::timeout;
use tonic::{Request, Streaming};

use crate::client::Client;
use crate::error::Error;

/// A stream of the bytes of a snapshot file. The snapshot includes every write that was acknowledged before it was
/// requested.
#[derive(Debug)]
pub struct SnapshotStream {
    pieces: Streaming<SaveSnapshotResponse>,
    timeout: Duration,
}

impl Client {
    /// Starts downloading a snapshot of the entire store from an available node. The file format marks its own end, so
    /// a truncated download can be detected.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn save_snapshot(&self) -> Result<SnapshotStream, Error> {
        let opened = self.open(self.limit(), |attempt| async move {
            // Don't set a gRPC deadline, because it would limit the lifetime of the whole stream.
            Ok(attempt.cluster().save_snapshot(Request::new(SaveSnapshotRequest {})).await?.into_inner())
        });
        Ok(SnapshotStream { pieces: opened.await?.stream, timeout: self.limit().timeout })
    }
}

impl SnapshotStream {
    /// Returns the next chunk, or `None` at the end of the snapshot. After an error, discard the partial snapshot and
    /// start a new download.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        match timeout(self.timeout, self.pieces.message()).await {
            Ok(Ok(piece)) => Ok(piece.map(|piece| piece.data)),
            Ok(Err(status)) => Err(Error::of_stream(&status)),
            Err(_) => Err(Error::Unavailable(format!("no snapshot data received for {:?}", self.timeout))),
        }
    }
}
