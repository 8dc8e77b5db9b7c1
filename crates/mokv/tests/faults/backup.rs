//! Tests continuous backup to S3 while the leader, the S3 server and restore processes are killed. Every revision
//! reported as backed up must be restorable.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use mokv_client::messages::GetBackupResponse;
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::faults::cluster::{Cluster, SMALL_FILES};
use crate::faults::load::{Load, Reach};
use crate::faults::node::{Machine, Node};
use crate::faults::tools::{Tool, has, number, say};
use crate::support::child::{Command, Killed};
use crate::support::command::mokv;
use crate::support::ports::free_port;
use crate::support::wait::eventually;

const USER: &str = "backup-test";
const PASSWORD: &str = "backup-test-secret";
const TARGET: &str = "s3://backups/prod";

/// A local MinIO server. Its data persists across restarts.
struct S3 {
    dir: PathBuf,
    addr: String,
    console: String,
    child: Option<Killed>,
}

impl S3 {
    fn new(dir: &Path) -> Self {
        // Create the bucket. MinIO treats each top-level directory as a bucket.
        std::fs::create_dir_all(dir.join("backups")).expect("a bucket");
        let [addr, console] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        Self { dir: dir.to_owned(), addr, console, child: None }
    }

    async fn start(&mut self) {
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &self.addr, "--console-address", &self.console]).arg(&self.dir);
        command.env("MINIO_ROOT_USER", USER).env("MINIO_ROOT_PASSWORD", PASSWORD).env("MINIO_UPDATE", "off");
        self.child = Some(Killed::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null())));
        eventually("the S3 server listens", async || TcpStream::connect(&self.addr).await).await;
    }

    fn kill(&mut self) {
        self.child = None;
    }

    /// Returns the AWS environment variables for this server. Explicit credentials prevent the S3 client from querying
    /// a cloud metadata service.
    fn variables(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.addr);
        let pairs = [
            ("AWS_ACCESS_KEY_ID", USER),
            ("AWS_SECRET_ACCESS_KEY", PASSWORD),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ENDPOINT", &endpoint),
        ];
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec()
    }

    /// Spawns `mokv snapshot restore` for the given revision, or for the latest state if `revision` is `None`.
    fn restore(&self, to: &Path, revision: Option<u64>) -> Killed {
        let mut command = mokv(&["snapshot", "restore", TARGET, "--name", "restored", "--bump-revision", "0"]);
        command.arg("--data-dir").arg(to);
        if let Some(revision) = revision {
            command.args(["--revision", &revision.to_string()]);
        }
        Killed::spawn(command.envs(self.variables()).stdout(Stdio::null()).stderr(Stdio::inherit()))
    }
}

/// Polls the node until its backup has a restorable time range, then returns the backup status.
async fn status(node: &Node) -> GetBackupResponse {
    eventually("the backup is read", async || match node.client().backup().await {
        Ok(found) if !found.spans.is_empty() => Ok(found),
        other => Err(format!("{other:?}")),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server"]
async fn s3_backup_is_restorable_after_kills() {
    if !has("s3_backup_is_restorable_after_kills", &[Tool::S3]) {
        return;
    }
    let rounds = number("MOKV_FAULTS_BACKUP_ROUNDS", 3);
    let dir = TempDir::new().expect("directory");
    let mut s3 = S3::new(&dir.path().join("s3"));
    s3.start().await;
    let settings = [&SMALL_FILES[..], &[("backup-to", TARGET), ("backup-interval", "200ms")]].concat();
    let mut cluster = Cluster::start_with(&settings, |place| place.env = s3.variables()).await;
    let load = Load::start(&cluster, Reach::All);
    let mut safe = Vec::new();
    for round in 0..rounds {
        load.progress(200).await;
        safe.push(status(&cluster.nodes[0]).await.spans.last().expect("a span").revision);

        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        load.progress(100).await;
        cluster.nodes[leader].start(false);
        cluster.serving().await;

        s3.kill();
        load.progress(200).await;
        s3.start().await;

        let given_up = dir.path().join(format!("given-up-{round}"));
        let mut restoring = s3.restore(&given_up, None);
        tokio::time::sleep(Duration::from_millis(30 * (round + 1))).await;
        restoring.kill().expect("kill");
        restoring.wait().expect("wait");
    }
    let counts = cluster.judge(&load.stop().await).await;

    let revision = cluster.nodes[0].status().await.expect("a status").revision;
    eventually("everything is in the backup", async || match status(&cluster.nodes[0]).await.spans.last() {
        Some(last) if last.revision >= revision => Ok(()),
        other => Err(format!("{revision}: {other:?}")),
    })
    .await;
    let restored = dir.path().join("restored");
    assert!(s3.restore(&restored, None).wait().expect("mokv").success());
    let mut node = Node::new("restored".into(), Machine::local(restored), &[], dir.path());
    node.start(false);
    eventually("the restored node serves", async || node.reads().await).await;
    assert_eq!(node.pairs().await.expect("pairs"), cluster.nodes[0].pairs().await.expect("pairs"));
    for revision in &safe {
        let dir = dir.path().join(format!("safe-{revision}"));
        let restored = s3.restore(&dir, Some(*revision)).wait().expect("mokv");
        assert!(restored.success(), "revision {revision} was called safe");
    }
    say(format_args!("a backup in S3: {counts:?}, safe in between: {safe:?} of {revision}"));
}
