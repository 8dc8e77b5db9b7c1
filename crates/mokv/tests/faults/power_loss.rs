//! Simulates a power loss on all nodes at once, so that only synced data survives.

use crate::faults::cluster::{Cluster, SMALL_AND_QUICK};
use crate::faults::image::{Image, TOOLS};
use crate::faults::load::{Load, Reach};
use crate::faults::tools::{has, number, say};

/// Number of acknowledged writes to wait for before each power loss.
const WRITES: u64 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn acknowledged_writes_survive_power_loss_of_all_nodes() {
    if !has("acknowledged_writes_survive_power_loss_of_all_nodes", &TOOLS) {
        return;
    }
    let losses = number("MOKV_FAULTS_POWER_LOSSES", 3);
    let disks = tempfile::TempDir::new().expect("directory");
    // The images are sized for long runs. They are sparse files, so unused space costs nothing.
    let images = Image::three(disks.path(), 512);
    let places = images.iter().map(Image::place).collect();
    let dir = tempfile::TempDir::new().expect("directory");
    let mut cluster = Cluster::start_in(dir, places, &SMALL_AND_QUICK).await;
    let load = Load::start(&cluster, Reach::All);
    for _ in 0..losses {
        load.progress(WRITES).await;
        images.iter().for_each(Image::power_off);
        // Kill any nodes that have not already exited with an I/O error.
        for node in &mut cluster.nodes {
            node.end();
        }
        for image in &images {
            image.unmount();
            image.mount();
        }
        cluster.start_all();
        cluster.serving().await;
    }
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("{losses} power losses of all nodes: {counts:?}"));
}
