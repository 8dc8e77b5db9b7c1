//! Starts the mökv and etcd servers, and normalizes their responses for comparison.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::{
    CompactionResponse, DeleteRangeResponse, LeaseGrantResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnResponse,
};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::etcd::calls::Call;
use crate::etcd::json::Pages;
use crate::support::child::{Command, Killed};
use crate::support::ports::free_port;
use crate::support::server::serve;

/// An etcd API response with server-specific fields removed.
#[derive(Debug, PartialEq)]
pub(crate) enum Answer {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    /// A gRPC error code and message.
    Error(i32, String),
}

impl Answer {
    fn header(&self) -> Option<&ResponseHeader> {
        match self {
            Self::Range(answer) => answer.header.as_ref(),
            Self::Put(answer) => answer.header.as_ref(),
            Self::Delete(answer) => answer.header.as_ref(),
            Self::Txn(answer) => answer.header.as_ref(),
            Self::Compact(answer) => answer.header.as_ref(),
            Self::Grant(answer) => answer.header.as_ref(),
            Self::Revoke(answer) => answer.header.as_ref(),
            Self::TimeToLive(answer) => answer.header.as_ref(),
            Self::Leases(answer) => answer.header.as_ref(),
            Self::Error(..) => None,
        }
    }

    /// Returns the revision from the response header, or `None` for an error.
    pub(crate) fn revision(&self) -> Option<i64> {
        self.header().map(|header| header.revision)
    }
}

fn anonymous(header: &mut Option<ResponseHeader>) {
    let revision = header.as_ref().map(|header| header.revision);
    *header = revision.map(|revision| ResponseHeader { revision, ..ResponseHeader::default() });
}

/// A server under test (mökv or etcd) and its gRPC clients.
pub(crate) struct Side {
    pub(crate) address: String,
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    pub(crate) watch: WatchClient<Channel>,
    _process: Killed,
    dir: TempDir,
}

/// Returns the minor version of the etcd on the PATH, such as 4 for 3.4.23.
pub(crate) fn etcd_minor() -> u32 {
    let output = Command::new("etcd").arg("--version").output().expect("etcd runs");
    let text = String::from_utf8_lossy(&output.stdout);
    text.split('.').nth(1).and_then(|minor| minor.parse().ok()).expect("a version")
}

pub(crate) fn folder() -> TempDir {
    // Use an in-memory file system if available, because these tests do not depend on durability.
    let shared = Path::new("/dev/shm");
    if shared.is_dir() { TempDir::new_in(shared) } else { TempDir::new() }.expect("a folder")
}

impl Side {
    pub(crate) async fn mokv() -> Self {
        let (dir, ports) = (folder(), [(); 3].map(|()| free_port()));
        let mut command = serve(&[], "127.0.0.1", ports, &dir.path().join("data"));
        command.args(["--bootstrap", "--node-name", "node"]);
        Self::start(command, dir, ports[0]).await
    }

    pub(crate) async fn etcd() -> Self {
        Self::with_etcd_flags(Command::new("etcd"), folder()).await
    }

    /// Starts a single member, with its data in the subdirectory `data` of `dir`.
    pub(crate) async fn with_etcd_flags(mut command: Command, dir: TempDir) -> Self {
        let (client, peer) = (free_port(), free_port());
        let (client_url, peer_url) = (format!("http://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
        command.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}"), "--data-dir"]).arg(dir.path().join("data"));
        Self::start(command, dir, client).await
    }

    async fn start(mut command: Command, dir: TempDir, port: u16) -> Self {
        let output = fs::File::create(dir.path().join("log")).expect("a file");
        let process = Killed::spawn(command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(output));
        let address = format!("127.0.0.1:{port}");
        let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let watch = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut side = Self { address, kv, lease: LeaseClient::new(channel), watch, _process: process, dir };
        for _ in 0..200 {
            let request = RangeRequest { key: "a".into(), ..Default::default() };
            // With permissions on, a server that is ready asks for a user.
            if side.kv.range(request).await.err().is_none_or(|status| status.message().contains("user name is empty")) {
                return side;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("{command:?} does not answer: {}", side.log());
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub(crate) async fn pages(&self) -> Pages {
        Pages::connect(&self.address).await
    }

    pub(crate) async fn answer(&mut self, call: &Call) -> Answer {
        self.ask(call.clone())
            .await
            .unwrap_or_else(|status| Answer::Error(status.code() as i32, status.message().to_owned()))
    }

    async fn ask(&mut self, call: Call) -> Result<Answer, Status> {
        Ok(match call {
            Call::Range(range) => {
                let mut answer = self.kv.range(range).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Range(answer)
            }
            Call::Put(put) => {
                let mut answer = self.kv.put(put).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Put(answer)
            }
            Call::Delete(delete) => {
                let mut answer = self.kv.delete_range(delete).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Delete(answer)
            }
            Call::Txn(txn) => {
                let mut answer = self.kv.txn(txn).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Txn(answer)
            }
            Call::Compact(compact) => {
                let mut answer = self.kv.compact(compact).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Compact(answer)
            }
            Call::Grant(grant) => {
                let mut answer = self.lease.lease_grant(grant).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Grant(answer)
            }
            Call::Revoke(revoke) => {
                let mut answer = self.lease.lease_revoke(revoke).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                Answer::Revoke(answer)
            }
            Call::TimeToLive(ask) => {
                let mut answer = self.lease.lease_time_to_live(ask).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                // Normalize the response, because the remaining TTL depends on timing and etcd returns the keys
                // unordered.
                answer.ttl = answer.ttl.signum();
                answer.keys.sort();
                Answer::TimeToLive(answer)
            }
            Call::Leases(ask) => {
                let mut answer = self.lease.lease_leases(ask).await.map(Response::into_inner)?;
                anonymous(&mut answer.header);
                answer.leases.sort_by_key(|lease| lease.id);
                Answer::Leases(answer)
            }
        })
    }
}
