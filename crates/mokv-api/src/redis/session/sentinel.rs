//! The command `SENTINEL`.

use bytes::Bytes;
use mokv_base::types::units::HostPort;
use mokv_base::types::{NodeId, majority};

use super::Session;
use super::about::unknown_subcommand;
use crate::redis::arguments::keyword;
use crate::redis::reply::{Answer, Failure, Reply};
use crate::redis::sentinel::{Candidate, Condition};

impl Session {
    /// Returns the kind of server that `INFO` and `HELLO` report.
    ///
    /// StackExchange.Redis accepts a Sentinel only in the mode `sentinel`, and a master only in the mode `standalone`. It
    /// sends `SENTINEL MASTERS` to both, but to a master it first sends `CLIENT` and `CONFIG`.
    pub(super) fn mode(&self) -> &'static str {
        if self.began_with_sentinel == Some(true) { "sentinel" } else { "standalone" }
    }

    /// Answers `SENTINEL`, for any master name. Valkey's clients say "primary" for "master".
    pub(super) async fn sentinel(&self, arguments: &[Bytes]) -> Answer {
        let sentinel = &self.server.sentinel;
        let no_master =
            || Failure::Command(Reply::error("NOQUORUM this node knows no node that can serve: ask another"));
        match (&*keyword(&arguments[0]), &arguments[1..]) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [name]) => {
                let words =
                    |HostPort { host, port }| Reply::Array(vec![Reply::text(host), Reply::text(port.to_string())]);
                Ok(self.master_for(name).await.map_or(Reply::NullArray, words))
            }
            ("master" | "primary", [name]) => {
                Ok(self.describe_master(name, &self.master_for(name).await.ok_or_else(no_master)?))
            }
            // The client sends no master name here, so list the names from the settings.
            ("masters" | "primaries", []) => {
                let names = sentinel.listed_names();
                let Some(master) = self.master_for(names[0].as_bytes()).await else {
                    return Ok(Reply::Array(Vec::new()));
                };
                Ok(Reply::Array(names.iter().map(|name| self.describe_master(name.as_bytes(), &master)).collect()))
            }
            // List no replicas. Every node reports its role as master, so a client that checks roles would reject them.
            ("replicas" | "slaves", [_]) => Ok(Reply::Array(Vec::new())),
            ("sentinels", [_]) => {
                Ok(Reply::Array(sentinel.voters().into_iter().filter_map(describe_sentinel).collect()))
            }
            ("ckquorum", [_]) => match self.gate().latest().await {
                Ok(_) => Ok(Reply::status("OK a majority of the voters has confirmed the leader")),
                Err(error) => Ok(Reply::Error(format!("NOQUORUM {error}"))),
            },
            ("myid", []) => Ok(Reply::text(run_id(self.node().node_id()))),
            _ => Err(unknown_subcommand("SENTINEL", arguments)),
        }
    }

    async fn master_for(&self, name: &[u8]) -> Option<HostPort> {
        self.server.sentinel.note_name(name);
        self.server.sentinel.master().await
    }

    fn describe_master(&self, name: &[u8], address: &HostPort) -> Reply {
        let voters = self.node().raft().members().iter().filter(|member| member.is_voter).count();
        let others = self.server.sentinel.voters().iter().filter(|voter| voter.address.is_some()).count();
        let more = [
            ("role-reported", "master".into()),
            ("config-epoch", self.node().raft().term().to_string()),
            ("num-slaves", "0".into()),
            ("num-other-sentinels", others.to_string()),
            ("quorum", majority(voters).to_string()),
        ];
        describe(Bytes::copy_from_slice(name), address, "master", &more)
    }
}

fn describe_sentinel(voter: Candidate) -> Option<Reply> {
    let flags = match voter.condition {
        Condition::Ready | Condition::NotReady => "sentinel",
        Condition::Silent | Condition::Exited => "s_down,sentinel,disconnected",
    };
    Some(describe(run_id(voter.node_id).into(), &voter.address?, flags, &[("runid", run_id(voter.node_id))]))
}

fn describe(name: Bytes, address: &HostPort, flags: &str, more: &[(&str, String)]) -> Reply {
    let common = [("ip", address.host.clone()), ("port", address.port.to_string()), ("flags", flags.into())];
    let fields = common.iter().chain(more).flat_map(|(field, value)| [Reply::text(*field), Reply::text(value)]);
    Reply::Map([Reply::text("name"), Reply::Bulk(name)].into_iter().chain(fields).collect())
}

/// Returns a node's ID in the form of Redis' IDs, which have 40 hexadecimal digits.
fn run_id(node_id: NodeId) -> String {
    format!("{node_id:040x}")
}
