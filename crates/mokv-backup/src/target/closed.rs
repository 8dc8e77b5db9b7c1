//! Marks a backup folder as closed after a rollback of the disks. A leader that finds its folder closed starts a new one.
//!
//! The marker is stored outside the folder, so it also works if the folder is read-only, has expired or was moved away.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::format::names::is_cluster_id;
use crate::target::{Target, TargetError};

fn marker_folder(line: &str) -> String {
    format!(".mokv-closed-{line}")
}

/// Records that the folder `successor` has replaced the folder `line`.
pub(crate) async fn close(target: &dyn Target, line: &str, successor: &str) -> Result<(), TargetError> {
    target.put(&format!("{}/{successor}", marker_folder(line)), Bytes::new()).await
}

/// Lists the folders that have replaced the folder `line`. Each rollback to an image of that folder's time adds one.
pub(crate) async fn successors(target: &dyn Target, line: &str) -> Result<Vec<String>, TargetError> {
    let names = target.list(&marker_folder(line), "").await?;
    Ok(names.into_iter().filter(|name| is_cluster_id(name)).collect())
}

pub(crate) async fn is_closed(target: &dyn Target, line: &str) -> Result<bool, TargetError> {
    Ok(!successors(target, line).await?.is_empty())
}

/// Finds the folders `lines` and all their direct and indirect successors. Maps each folder to whether it is closed.
pub(crate) async fn with_successors(
    target: &dyn Target,
    lines: &[String],
) -> Result<BTreeMap<String, bool>, TargetError> {
    let (mut found, mut pending) = (BTreeMap::new(), lines.to_vec());
    while let Some(line) = pending.pop() {
        let next = successors(target, &line).await?;
        if found.insert(line, !next.is_empty()).is_none() {
            pending.extend(next);
        }
    }
    Ok(found)
}
