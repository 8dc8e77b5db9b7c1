//! Bounds the allocations of a lone write. They are counted, so the test does not depend on the machine's speed.

use std::time::Duration;

use crate::harness::Setup;

/// Maximum number of allocations for one write, in its client, three nodes, and the simulated disks and network.
const ALLOCATIONS_MAX: u64 = 330;

/// Counts the allocations of a run that lasts 5 s and makes `writes` writes, one after the other.
fn allocations(writes: u64) -> u64 {
    let run = || {
        Setup::default().run_seed(0, |world| async move {
            let (client, time) = (world.client_of([world.leader().await]), tokio::time::sleep(Duration::from_secs(5)));
            for _ in 0..writes {
                client.set("key", "value").await.expect("set");
            }
            assert!(!time.is_elapsed(), "both runs should last equally long");
            time.await;
        });
    };
    allocation_counter::measure(run).count_total
}

#[test]
fn a_lone_write_allocates_little() {
    // The first run of the process also fills its static tables.
    allocations(1);
    let each = (allocations(200) - allocations(100)) / 100;
    assert!(each <= ALLOCATIONS_MAX, "a write takes {each} allocations");
}
