//! Tests zones and read replicas.

use std::time::Duration;

use mokv_cluster::discovery::NodeRole;
use mokv_cluster::policy::Policy;
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;

use crate::scenario::{all_ready, ensure, from_nothing, node_id, progress, serves, until};

/// The zone of each host. The last host is a read replica.
const ZONES: [&str; 7] = ["a", "a", "a", "b", "b", "c", "c"];
const REPLICA: usize = 6;

fn plan(seed: u64) -> Plan {
    let role = |host: usize| NodeRole {
        zone: Some(ZONES[host].into()),
        never_votes: host == REPLICA,
        declines_to_lead: ZONES[host] != "b",
    };
    let leader_zone = Some("b".into());
    Plan {
        discovery: Discovery::Alone,
        roles: (0..ZONES.len()).map(role).collect(),
        policy: Policy { max_voters: 3, leader_zone, move_leader_after: Duration::from_secs(5), ..Policy::default() },
        ..Plan::quiet(seed, ZONES.len())
    }
}

/// Returns the zones of the voters, in order.
fn voting_zones(world: &World) -> String {
    let voters = world.cluster.observer().voters().into_iter().flatten();
    let host = |voter| (0..ZONES.len()).find(|host| world.cluster.node_id(*host) == Some(voter));
    let mut zones: Vec<&str> = voters.filter_map(host).map(|host| ZONES[host]).collect();
    zones.sort_unstable();
    zones.concat()
}

#[test]
fn the_cluster_survives_the_loss_of_the_leaders_whole_zone() {
    from_nothing(0..3, plan, |world| async move {
        let cluster = &world.cluster;
        let leads_in_its_zone = || cluster.leader().is_some_and(|host| ZONES[host] == "b");
        all_ready(&world).await?;
        until(&world, "one voter in each zone", || voting_zones(&world) == "abc").await?;
        until(&world, "the leader is in its zone", leads_in_its_zone).await?;
        let replica = node_id(&world, REPLICA)?;
        let promoted = cluster.promote(replica).await;
        ensure(
            promoted.as_ref().is_err_and(|status| status.message().contains("read replica")),
            format_args!("{promoted:?}"),
        )?;

        let load = world.load();
        (0..ZONES.len()).filter(|host| ZONES[*host] == "b").for_each(|host| cluster.cut_power(host));
        progress(&world, 20).await?;
        serves(&world, REPLICA).await?;
        all_ready(&world).await?;
        until(&world, "the leader is back in its zone", leads_in_its_zone).await?;
        load.stop().await;
        ensure(cluster.observer().voters().iter().all(|voters| !voters.contains(&replica)), "the read replica votes")
    });
}
