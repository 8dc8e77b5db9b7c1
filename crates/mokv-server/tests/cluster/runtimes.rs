//! Tests that watches, leases and locks keep working after the tokio runtime that created them shuts down.

use std::time::Duration;

use mokv_client::{Client, Lease, WatchItem};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{Cluster, PATIENCE};

/// Lease TTL, long enough that the lease does not expire on a busy machine.
const TTL: Duration = Duration::from_secs(15);

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// Waits until a renewal extends the lease's deadline.
async fn renewed(lease: &Lease) {
    let ends = || Instant::now() + lease.certain_for();
    let before = ends() + Duration::from_millis(10);
    while ends() <= before {
        sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn client_handles_survive_runtime_shutdown() {
    let servers = Runtime::new().expect("a runtime");
    let cluster = servers.block_on(Cluster::start(1));
    let first = runtime();
    let (client, mut watch, lease, guard) = first.block_on(async {
        let client = Client::connect(&cluster.nodes[0].addr.to_string()).expect("a client");
        let watch = client.watch("key").await.expect("a watch");
        let lease = client.grant_lease(TTL).await.expect("a lease");
        let guard = client.lock("job").lease(&lease).await.expect("a lock");
        (client, watch, lease, guard)
    });
    drop(first);
    let going_on = async {
        client.set("key", "value").await.expect("a write");
        assert!(matches!(watch.next().await, Ok(WatchItem::Changes(_))));
        tokio::select! {
            () = guard.lost() => panic!("the lock is still held"),
            () = renewed(&lease) => {}
        }
        client.delete(guard.key()).await.expect("a write");
        guard.lost().await;
    };
    runtime().block_on(async { timeout(PATIENCE, going_on).await.expect("the second runtime takes over") });
    drop(cluster);
}
