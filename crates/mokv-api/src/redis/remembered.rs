//! Shares each user's scripts and `SCAN` cursors between nodes.
//!
//! A client behind a load balancer may load a script or begin a scan on one node, and continue on another. A node
//! therefore fetches a missing script or cursor from the other members. A loaded script is also sent to all members
//! immediately, so that it survives the loss of a node. Scripts and cursors are not stored in the Raft log, because
//! clients can resend a script or restart a scan.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mokv_base::environment::lock::Locked;
use mokv_base::types::NodeId;
use mokv_node::Node;
use mokv_proto::internal::redis_request::Action;
use mokv_proto::internal::{RedisRequest, RedisResponse};
use mokv_raft::Member;
use mokv_raft::peer::RpcTarget;
use rand::RngExt;
use tokio::time::{Instant, timeout_at};

use super::cursors::Cursors;
use super::script::{Cache, Script};

/// Timeout for script requests to other members. It is short, because the client can resend a missing script.
pub(super) const SCRIPT_TIMEOUT: Duration = Duration::from_millis(400);

/// After a request to a member times out, the member is sent no script requests for this long.
const SKIP_TIME: Duration = Duration::from_secs(5);

/// The scripts and cursors of all users on this node.
#[derive(Debug)]
pub(super) struct AllRemembered {
    node: Node,
    users: Mutex<BTreeMap<String, Arc<Remembered>>>,
    /// The time of the last request timeout, for each member.
    timeouts: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
}

/// The scripts and cursors of one user.
#[derive(Debug)]
pub(super) struct Remembered {
    node: Node,
    user: String,
    timeouts: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    scripts: Mutex<Cache>,
    cursors: Mutex<Cursors>,
}

impl AllRemembered {
    pub(super) fn new(node: Node) -> Self {
        Self { node, users: Mutex::default(), timeouts: Arc::default() }
    }

    pub(super) fn of_user(&self, user: String) -> Arc<Remembered> {
        let new = |user: &String| Remembered {
            node: self.node.clone(),
            user: user.clone(),
            timeouts: self.timeouts.clone(),
            scripts: Mutex::default(),
            cursors: Mutex::new(Cursors::new(self.node.tasks().rng().random())),
        };
        self.users.locked().entry(user).or_insert_with_key(|user| Arc::new(new(user))).clone()
    }

    /// Handles another node's request.
    pub(super) fn answer(&self, request: RedisRequest) -> RedisResponse {
        let own = self.of_user(request.user);
        let mut found = None;
        match request.action {
            Some(Action::FindScript(sha)) => found = own.scripts().get(&sha).map(|script| script.source().clone()),
            Some(Action::FindCursor(number)) => found = own.cursors().get(number),
            Some(Action::KeepScript(source)) => own.keep(&source),
            Some(Action::FlushScripts(_)) => *own.scripts() = Cache::default(),
            None => {}
        }
        RedisResponse { found }
    }
}

impl Remembered {
    /// Returns the scripts that this node has.
    pub(super) fn scripts(&self) -> MutexGuard<'_, Cache> {
        self.scripts.locked()
    }

    /// Returns the cursors that this node has given out.
    pub(super) fn cursors(&self) -> MutexGuard<'_, Cursors> {
        self.cursors.locked()
    }

    /// Fetches the script with the hash `sha` from another node, if it is not cached locally.
    pub(super) async fn fetch_script(&self, sha: &Bytes, deadline: Instant) {
        let is_missing = sha.len() == Script::SHA_CHARS && self.scripts().get(sha).is_none();
        if is_missing
            && Instant::now() < deadline
            && let Some(source) = self.ask(Action::FindScript(sha.clone()), deadline).await
        {
            self.keep(&source);
        }
    }

    /// Adds a script on this node and on the others.
    pub(super) async fn load_script(&self, script: Arc<Script>) {
        let source = self.scripts().add(script).source().clone();
        self.ask(Action::KeepScript(source), Instant::now() + SCRIPT_TIMEOUT).await;
    }

    /// Drops all scripts on this node and on the others.
    pub(super) async fn flush_scripts(&self) {
        self.ask(Action::FlushScripts(true), Instant::now() + SCRIPT_TIMEOUT).await;
        *self.scripts() = Cache::default();
    }

    /// Returns the key at which the `SCAN` cursor `number` resumes. Asks the other nodes if the cursor is not local.
    pub(super) async fn find_cursor(&self, number: u64, deadline: Instant) -> Option<Bytes> {
        let own = self.cursors().get(number);
        if own.is_some() { own } else { self.ask(Action::FindCursor(number), deadline).await }
    }

    fn keep(&self, source: &[u8]) {
        // Copy the source, so that the cached script does not keep a connection's buffer alive.
        if let Ok(script) = Script::new(&Bytes::copy_from_slice(source)) {
            self.scripts().add(Arc::new(script));
        }
    }

    /// Sends `action` to the other members. Returns the first script source or cursor key that a member sends back.
    async fn ask(&self, action: Action, deadline: Instant) -> Option<Bytes> {
        let may_skip = !matches!(action, Action::FindCursor(_));
        let request = RedisRequest { user: self.user.clone(), action: Some(action) };
        let is_skipped = |id| may_skip && self.timeouts.locked().get(&id).is_some_and(|at| at.elapsed() < SKIP_TIME);
        let mut members = self.node.raft().members();
        members.retain(|member| member.node_id != self.node.node_id() && !is_skipped(member.node_id));
        let mut answers: FuturesUnordered<_> =
            members.into_iter().map(|member| self.ask_member(member, request.clone(), deadline)).collect();
        while let Some(found) = answers.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    async fn ask_member(&self, member: Member, request: RedisRequest, deadline: Instant) -> Option<Bytes> {
        let peer = self.node.peer(&RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr });
        let began = Instant::now();
        let answer = timeout_at(deadline, peer.redis(request)).await;
        if answer.is_err() && began.elapsed() >= SCRIPT_TIMEOUT / 2 {
            let mut timeouts = self.timeouts.locked();
            timeouts.retain(|_, at| at.elapsed() < SKIP_TIME);
            timeouts.insert(member.node_id, Instant::now());
        }
        answer.ok()?.ok()?.found
    }
}
