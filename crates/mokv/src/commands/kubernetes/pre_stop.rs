//! The Helm chart's preStop hook. It never asks a question.
//!
//! Scaling down a StatefulSet stops pods that are still cluster members. They would count as failed, and the cluster
//! could lose quorum. The hook therefore reads the desired replica count, and leaves the cluster if this pod is no
//! longer part of the set. A pod remains a member if it is restarted or rescheduled, or if the Helm release is
//! uninstalled.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use clap::Args;
use mokv_cli::args::cluster::ClusterArgs;
use mokv_cli::exit::Failure;
use mokv_cli::output;
use rustix::fs::OFlags;
use serde::Deserialize;

use super::api::{ApiArgs, ApiError};

/// Standard error of the container's main process. Output written here appears in the container log.
const CONTAINER_LOG: &str = "/proc/1/fd/2";

/// Leave the cluster if this pod is being removed by a scale-down
#[derive(Debug, Args)]
pub(super) struct PreStopArgs {
    /// Name of the StatefulSet that owns the pod
    #[arg(long, value_name = "NAME")]
    stateful_set: String,

    #[command(flatten)]
    api: ApiArgs,

    /// Name of the pod, including its ordinal suffix
    #[arg(long, env = "MOKV_NODE_NAME", value_name = "NAME")]
    pod: String,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Writes the error to the container log, because the kubelet's event only says "PreStopHook failed".
fn log_failure(failure: &Failure, log: &Path) {
    // Use non-blocking mode, so that a full log pipe cannot delay pod shutdown.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let opened = OpenOptions::new().append(true).custom_flags(flags).open(log);
    // Ignore errors, because some container runtimes deny write access to the log. The exit code still reports the
    // failure.
    drop(opened.and_then(|mut log| log.write_all(format!("error: preStop hook failed: {failure}\n").as_bytes())));
}

impl PreStopArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        self.leave_if_scaled_away().await.inspect_err(|failure| log_failure(failure, Path::new(CONTAINER_LOG)))
    }

    async fn leave_if_scaled_away(self) -> Result<(), Failure> {
        let ordinal = ordinal(&self.pod).ok_or_else(|| {
            Failure::usage(format!("pod name {} does not end with a StatefulSet ordinal, such as -0", self.pod))
        })?;
        let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{}", self.api.namespace, self.stateful_set);
        let was_scaled_away = match self.api.connect()?.get::<StatefulSet>(&path).await {
            Ok(stateful_set) => stateful_set.was_scaled_away(ordinal),
            // Assume that the Helm release is being uninstalled, not scaled down. Uninstalling often deletes the
            // service account and role before the pods stop.
            Err(ApiError::Refused(..)) => false,
            Err(ApiError::Failed(error)) => {
                return Err(Failure::error(format!(
                    "{error}; {} stays a member. If this was a scale-down, run `mokv member remove` or wait for the remove-failed-after timeout",
                    self.pod
                )));
            }
        };
        if !was_scaled_away {
            return Ok(output::line(format_args!("{} stays a member", self.pod))?);
        }
        let client = self.cluster.client()?;
        let status = client.status().await?;
        // There is nothing to do if an operator has already removed this node from the cluster.
        if status.cluster_id.is_empty() {
            return Ok(output::line(format_args!("{} is in no cluster", self.pod))?);
        }
        client.leave_unless_last(&status.node_id.to_string()).await?;
        Ok(output::line(format_args!("{} was scaled away, and has left", self.pod))?)
    }
}

fn ordinal(pod: &str) -> Option<u32> {
    pod.rsplit_once('-')?.1.parse().ok()
}

/// The subset of a Kubernetes StatefulSet that the preStop hook needs.
#[derive(Debug, Deserialize)]
struct StatefulSet {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    deletion_timestamp: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Spec {
    replicas: Option<u32>,
    ordinals: Option<Ordinals>,
}

#[derive(Debug, Deserialize)]
struct Ordinals {
    #[serde(default)]
    start: u32,
}

impl StatefulSet {
    /// Returns whether a scale-down is removing the pod with this ordinal.
    ///
    /// Returns `false` if the StatefulSet is being deleted or scaled to zero. All nodes then remain members, so that
    /// the cluster can later restart from its volumes.
    fn was_scaled_away(&self, ordinal: u32) -> bool {
        let start = self.spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
        let replicas = self.spec.replicas.unwrap_or(1);
        self.metadata.deletion_timestamp.is_none()
            && replicas > 0
            && !(start..start.saturating_add(replicas)).contains(&ordinal)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn stateful_set(json: &str) -> StatefulSet {
        serde_json::from_str(json).expect("a StatefulSet")
    }

    #[test]
    fn only_scaled_down_pods_leave() {
        let table = [
            (r#"{"metadata": {}, "spec": {"replicas": 3}}"#, [false, false, false, true, true]),
            (r#"{"metadata": {}, "spec": {}}"#, [false, true, true, true, true]),
            // The pod ordinals start at 1 instead of 0.
            (
                r#"{"metadata": {}, "spec": {"replicas": 2, "ordinals": {"start": 1}}}"#,
                [true, false, false, true, true],
            ),
            // No pod leaves the cluster when the StatefulSet is deleted or scaled to zero.
            (r#"{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 3}}"#, [false; 5]),
            (r#"{"metadata": {}, "spec": {"replicas": 0}}"#, [false; 5]),
        ];
        for (json, expected) in table {
            let set = stateful_set(json);
            assert_eq!([0, 1, 2, 3, 4].map(|ordinal| set.was_scaled_away(ordinal)), expected, "{json}");
        }
    }

    #[test]
    fn hook_failure_is_written_to_container_log() {
        let dir = tempfile::tempdir().expect("directory");
        let log = dir.path().join("log");
        let failure = Failure::error("the API server does not answer");
        log_failure(&failure, &log);
        assert!(!log.exists(), "outside of a container there is no such log");
        fs::write(&log, "before\n").expect("write");
        log_failure(&failure, &log);
        let expected = "before\nerror: preStop hook failed: the API server does not answer\n";
        assert_eq!(fs::read_to_string(&log).expect("read"), expected);
    }

    #[test]
    fn parses_ordinal_from_pod_name() {
        assert_eq!(ordinal("my-mokv-12"), Some(12));
        assert_eq!(ordinal("mokv"), None);
        assert_eq!(ordinal("mokv-a"), None);
    }
}
