//! Tests the RPC services where that needs private items. The other tests are in `tests/cluster/rpc`.

mod bounds;
mod etcd_watch;
mod http;
mod in_flight;
mod list_chunks;
mod memory;
mod overload;
mod stream_memory;

#[allow(dead_code, reason = "the integration tests use the rest")]
#[path = "../../../mokv-server/tests/cluster/harness/messages.rs"]
mod messages;
#[allow(dead_code, reason = "the integration tests use the rest")]
#[path = "../../../mokv-server/tests/cluster/harness/single.rs"]
mod single;

use mokv_node::Gate;
use mokv_node::account::CallBudget;
use mokv_store::access::Principal;
use tokio::time::Instant;

use self::messages::{get, of, reason, samples, set};
use self::single::{Running, Setup};

impl Running {
    fn gate(&self) -> Gate {
        let budget = CallBudget::new(self.node.account().open(None), false);
        Gate::new(self.node.clone(), Principal::Plain, budget, Instant::now()).renewed()
    }
}
