//! The `mokv dev` command, which runs a local development cluster.
//!
//! Each node is a separate process, so users can kill one to observe failover. Nodes that die are restarted. All nodes
//! stop when `mokv dev` exits, even if it is killed. The cluster is reported as ready only once it serves requests, and
//! its data is kept between runs.

mod plan;
mod supervisor;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mokv_cli::exit::Failure;
use mokv_cli::host::host;
use mokv_cli::output::{self, ValueFormat, ValueOutput, note};
use mokv_cli::process::signals::Signals;
use mokv_client::messages::{AccessChange, AccessMode, AddUser, Member, Role};
use mokv_client::{Client, ClientTls, Error};
use mokv_tls::NODE_NAME;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::commands::cert;
use plan::NodePlan;
use supervisor::{Phase, Supervisor};

/// Timeout for the local cluster to form and start serving requests.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between readiness checks while the cluster is forming.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Name of the admin user that `mokv dev --secure` creates for client commands.
const USER: &str = "dev";
/// Timeout for a single request to a node that is still starting.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  mokv dev
  mokv dev --nodes 5 --data-dir ./cluster
  kill -9 <pid>                        kill a node, then watch it recover with `mokv status`

Ctrl-C stops the cluster. The data is kept, so you can restart the cluster with the same command.";

/// Run a local development cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DevArgs {
    /// Number of nodes
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: u16,

    /// Directory for node data and logs [default: $XDG_STATE_HOME/mokv/dev, or /var/lib/mokv/dev for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// gRPC port of the first node. The port increases by 10 for each additional node
    #[arg(long, value_name = "PORT", default_value_t = plan::DEFAULT_RPC_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    rpc_port: u16,

    /// Metrics port of the first node. The port increases by 10 for each additional node
    #[arg(long, value_name = "PORT", default_value = "4000", value_parser = clap::value_parser!(u16).range(1..))]
    metrics_port: u16,

    /// Redis port of the first node. The port increases by 10 for each additional node. The default is 6379. If
    /// that port is taken or --rpc-port is changed, the default is the gRPC port plus 2
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    redis_port: Option<u16>,

    /// Enable TLS and access control. Creates certificates in the data directory and prints the environment variables
    /// that clients need. The cluster remembers this setting across restarts
    #[arg(long)]
    secure: bool,

    #[command(flatten)]
    output: ValueOutput,
}

impl DevArgs {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        let default_dir = || host().state_dir().map(|dir| dir.join("dev"));
        let no_home = || Failure::usage("no home directory found: specify a data directory with --data-dir");
        let dir = self.data_dir.or_else(default_dir).ok_or_else(no_home)?;
        let dir = std::path::absolute(dir).map_err(Failure::usage)?;
        let mut plan = plan::plan(self.nodes, self.rpc_port, self.metrics_port, &dir)?;
        plan::check_ports(&plan, &dir, self.secure)?;
        plan::add_redis_ports(&mut plan, self.redis_port)?;
        let is_secure = plan::claim(&dir, &plan, self.secure)?;
        let user_dir = if is_secure { Some(make_certificates(&plan::certs_dir(&dir), &mut plan)?) } else { None };
        let mut signals = Signals::new()?;

        note(format_args!("starting {} in {}", count(plan.len()), dir.display()));
        let mut cluster = Cluster::start(plan, user_dir);
        let ended = tokio::select! {
            biased;
            _ = signals.next() => Ok(()),
            ended = cluster.serve(self.output.format) => ended,
        };
        if ended.is_ok() {
            note(format_args!("stopping the cluster; its data is kept in {}", dir.display()));
        }
        tokio::select! {
            biased;
            _ = signals.next() => Err(Failure::error("received a second signal: exiting without waiting for the nodes to stop")),
            stopped = cluster.stop() => ended.and(stopped),
        }
    }
}

/// Creates certificates for all nodes and for the `dev` user. Returns the user's TLS directory.
fn make_certificates(dir: &Path, plan: &mut [NodePlan]) -> Result<PathBuf, Failure> {
    if !dir.join("ca.key").exists() {
        cert::create_authority(dir, "mokv dev", false)?;
    }
    for node in plan {
        node.tls_dir = Some(cert::create_node(dir, &node.name, &[], NODE_NAME)?);
    }
    cert::create_client(dir, USER)
}

/// A running local cluster with one supervisor task per node. Dropping it kills all nodes.
struct Cluster {
    plan: Vec<NodePlan>,
    /// TLS directory of the `dev` user, or `None` if TLS is disabled.
    user_dir: Option<PathBuf>,
    pids: Vec<watch::Receiver<Option<u32>>>,
    phase: watch::Sender<Phase>,
    supervisors: JoinSet<Result<(), Failure>>,
}

impl Cluster {
    fn start(plan: Vec<NodePlan>, user_dir: Option<PathBuf>) -> Self {
        let phase = watch::Sender::new(Phase::Forming);
        let mut supervisors = JoinSet::new();
        let mut pids = Vec::new();
        for node in &plan {
            let pid = watch::Sender::new(None);
            pids.push(pid.subscribe());
            supervisors.spawn(Supervisor { node: node.clone(), phase: phase.subscribe(), pid }.run());
        }
        Self { plan, user_dir, pids, phase, supervisors }
    }

    /// Waits for the cluster to form, prints its connection details, then runs until a supervisor fails.
    async fn serve(&mut self, format: ValueFormat) -> Result<(), Failure> {
        let members = tokio::select! {
            biased;
            ended = first_failure(&mut self.supervisors) => return ended,
            members = form(&self.plan) => members?,
        };
        self.phase.send_replace(Phase::Running);
        match format {
            ValueFormat::Plain => self.print_plain(&members)?,
            ValueFormat::Json => output::json(&self.ready(&members))?,
        }
        first_failure(&mut self.supervisors).await
    }

    async fn stop(&mut self) -> Result<(), Failure> {
        self.phase.send_replace(Phase::Stopping);
        while let Some(stopped) = self.supervisors.join_next().await {
            stopped.map_err(Failure::error)??;
        }
        Ok(())
    }

    fn ready(&self, members: &[Member]) -> Ready<'_> {
        let nodes = self.plan.iter().zip(&self.pids).map(|(node, pid)| ReadyNode {
            name: &node.name,
            rpc_addr: node.rpc_addr(),
            metrics_addr: node.metrics_addr(),
            redis_addr: node.redis_port.map(|port| format!("127.0.0.1:{port}")),
            pid: *pid.borrow(),
            is_leader: members.iter().any(|member| member.is_leader && member.name == node.name),
            data_dir: node.data_dir.display().to_string(),
            log_file: node.log_file.display().to_string(),
        });
        Ready { nodes: nodes.collect(), tls_dir: self.user_dir.as_ref().map(|dir| dir.display().to_string()) }
    }

    fn print_plain(&self, members: &[Member]) -> io::Result<()> {
        let ready = self.ready(members);
        let is_or_are = if ready.nodes.len() == 1 { "is" } else { "are" };
        output::line(format_args!("{} {is_or_are} up\n", count(ready.nodes.len())))?;
        for node in &ready.nodes {
            output::line(format_args!(
                "  {}  {}  http://{}/metrics  pid {}{}",
                node.name,
                node.rpc_addr,
                node.metrics_addr,
                node.pid.unwrap_or_default(),
                if node.is_leader { "  leader" } else { "" }
            ))?;
        }
        let addresses: Vec<&str> = ready.nodes.iter().map(|node| node.rpc_addr.as_str()).collect();
        let tls = self.user_dir.as_ref().map(|dir| format!("\n  export MOKV_TLS_DIR={}", dir.display()));
        let scheme = if self.user_dir.is_some() { "https" } else { "http" };
        // Explain how to add a user, because the web console requires a password and the `dev` user has only a
        // certificate.
        let password =
            if self.user_dir.is_some() { "  (to log in, first run: mokv user add NAME --role root)" } else { "" };
        output::line(format_args!("\nConsole: {scheme}://{}/ui/{password}", ready.nodes[0].rpc_addr))?;
        output::line(format_args!(
            "\nTry in another terminal:\n  export MOKV_ENDPOINTS={}{}\n  mokv set greeting hello\n  mokv get greeting\n  mokv status\n  {}\n\n\
             Ctrl-C stops the cluster and keeps its data.\nEach node's log is next to its data: {}",
            addresses.join(","),
            tls.unwrap_or_default(),
            self.redis_hint(),
            ready.nodes[0].log_file
        ))
    }

    fn redis_hint(&self) -> String {
        let Some(port) = self.plan[0].redis_port else {
            return "# No port was free for Redis clients: choose one with --redis-port".into();
        };
        let tls = self.user_dir.as_ref().map(|_| {
            " --tls --cacert \"$MOKV_TLS_DIR/ca.crt\" --cert \"$MOKV_TLS_DIR/tls.crt\" --key \"$MOKV_TLS_DIR/tls.key\""
        });
        format!("redis-cli -p {port}{} get greeting", tls.unwrap_or_default())
    }
}

/// JSON output of `mokv dev`, printed once the cluster is ready.
#[derive(Debug, Serialize)]
struct Ready<'a> {
    nodes: Vec<ReadyNode<'a>>,
    /// Directory that clients should pass as `--tls-dir`, if TLS is enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_dir: Option<String>,
}

#[derive(Debug, Serialize)]
struct ReadyNode<'a> {
    name: &'a str,
    rpc_addr: String,
    metrics_addr: String,
    redis_addr: Option<String>,
    pid: Option<u32>,
    is_leader: bool,
    data_dir: String,
    log_file: String,
}

fn count(nodes: usize) -> String {
    if nodes == 1 { "1 node".to_owned() } else { format!("{nodes} nodes") }
}

/// Waits until one of the tasks that supervise the nodes fails. These tasks otherwise run until shutdown.
async fn first_failure(supervisors: &mut JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    match supervisors.join_next().await {
        Some(ended) => ended.map_err(Failure::error)?,
        None => Ok(()),
    }
}

/// Waits until all nodes have joined the cluster and are serving requests. Returns the member list.
async fn form(plan: &[NodePlan]) -> Result<Vec<Member>, Failure> {
    // Connect with a node certificate, which has full access even when access control is enabled.
    let connect = |node: &NodePlan| {
        let single = format!("{}?routing=single", node.rpc_addr());
        let client = match &plan[0].tls_dir {
            Some(dir) => Client::connect_with_tls(&single, ClientTls::in_dir(dir).map_err(Failure::usage)?),
            None => Client::connect(&single),
        };
        Ok(client.map_err(Failure::usage)?.with_timeout(CALL_TIMEOUT))
    };
    let clients: Vec<Client> = plan.iter().map(connect).collect::<Result<_, Failure>>()?;
    let mut last = None;
    let formed = timeout(FORM_TIMEOUT, async {
        loop {
            match look(plan, &clients).await {
                Ok(members) => return members,
                Err(error) => last = Some(error),
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    formed.await.map_err(|_| {
        let reason = last.map(|error| format!(": {error}")).unwrap_or_default();
        let log = plan[0].log_file.display();
        Failure::error(format!("the nodes did not form a cluster within {FORM_TIMEOUT:?}{reason} (see {log})"))
    })
}

/// Returns the member list if the cluster is ready, or an error explaining why it is not. Also enables access control
/// if the cluster uses TLS.
async fn look(plan: &[NodePlan], clients: &[Client]) -> Result<Vec<Member>, Error> {
    let (client, members) = find_cluster(clients).await?;
    let is_missing = |node: &&NodePlan| members.iter().all(|member| member.name != node.name);
    if let Some(node) = plan.iter().find(is_missing) {
        return Err(Error::Unavailable(format!("{} has not joined the cluster yet", node.name)));
    }
    // Wait until the number of voting members is odd. The cluster aims for an odd number, so an even number means that
    // another node is about to become a voter. The exception is a cluster that has shrunk to two members.
    let voters = members.iter().filter(|member| member.role() == Role::Voter).count();
    if voters % 2 == 0 && members.len() > 2 {
        return Err(Error::Unavailable(format!("only {voters} of {} members are voters so far", members.len())));
    }
    for client in clients {
        // Check that the node can serve a linearizable read. The key does not have to exist.
        client.get("mokv-dev").await?;
    }
    if plan[0].tls_dir.is_some() {
        switch_permissions_on(client).await?;
    }
    let members = client.members().await?;
    let has_leader = members.iter().any(|member| member.is_leader);
    if has_leader { Ok(members) } else { Err(Error::Unavailable("no leader yet".into())) }
}

/// Creates the `dev` user with the `root` role if needed, then enables access control.
async fn switch_permissions_on(client: &Client) -> Result<(), Error> {
    let rules = client.access_rules().await?;
    if !rules.users.iter().any(|user| user.name == USER) {
        let user = AddUser { name: USER.into(), password: String::new(), roles: vec!["root".into()] };
        client.change_access(AccessChange::AddUser(user)).await?;
    }
    if rules.mode() != AccessMode::On {
        client.change_access(AccessChange::SetMode(AccessMode::On.into())).await?;
    }
    Ok(())
}

/// Returns a client for the first node that has joined a cluster, along with the member list. Nodes that have not
/// joined yet report an empty list and are skipped.
async fn find_cluster(clients: &[Client]) -> Result<(&Client, Vec<Member>), Error> {
    let mut reason = Error::Unavailable("no node has joined a cluster yet".into());
    for client in clients {
        match client.members().await {
            Ok(members) if !members.is_empty() => return Ok((client, members)),
            Ok(_) => {}
            Err(error) => reason = error,
        }
    }
    Err(reason)
}
