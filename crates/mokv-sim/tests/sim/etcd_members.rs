//! Tests who becomes a member under etcd's flags, and the upgrade of a cluster that gossips.

use std::ops::Range;
use std::time::Duration;

use mokv_sim::etcd_members::{EtcdFlags, peer_url};
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use rand::RngExt;
use tokio::time::sleep;

use crate::scenario::{
    Expected, SEEDS, all_ready, each_seed, ensure, from_nothing, generator, is_ready, join_instead_of, leader, node_id,
    progress, serves, until,
};

/// Simulated time after which anything that happens by itself has happened.
const LONG: Duration = Duration::from_secs(10);

fn listed(seed: u64) -> Plan {
    Plan { discovery: Discovery::Listed, ..Plan::quiet(seed, 3) }
}

fn gossiping(seed: u64) -> Plan {
    Plan { discovery: Discovery::Expect, ..Plan::quiet(seed, 3) }
}

fn member_id(world: &World, host: usize) -> Expected<u64> {
    world.cluster.observer().member_id(node_id(world, host)?).ok_or_else(|| format!("host {host} has no label"))
}

fn voters(world: &World) -> usize {
    world.cluster.observer().voters()[0].len()
}

/// Restarts the nodes on `hosts` with etcd's flags, one at a time.
async fn upgrade(world: &World, hosts: Range<usize>) -> Expected {
    for host in hosts {
        world.cluster.stop(host).await;
        world.cluster.set_etcd_flags(host, EtcdFlags::new(0..world.cluster.len()));
        world.cluster.start(host);
        all_ready(world).await?;
    }
    Ok(())
}

/// Checks that the node on `host` stays without a cluster, and that it says why.
async fn stays_out(world: &World, host: usize, why: &str) -> Expected {
    sleep(LONG).await;
    let status = world.cluster.status(host).await.map_err(|status| status.to_string())?;
    ensure(status.cluster_id.is_empty() && status.not_ready_reason.contains(why), format_args!("{status:?}"))
}

#[test]
fn a_cluster_forms_only_with_one_token() {
    from_nothing(SEEDS, listed, |world| async move {
        world.cluster.set_etcd_flags(2, EtcdFlags { token: "staging", ..EtcdFlags::new(0..3) });
        (0..3).for_each(|host| world.cluster.start(host));
        stays_out(&world, 0, "node-2 at http://host-2:2380 has another").await?;
        world.cluster.kill(2);
        world.cluster.set_etcd_flags(2, EtcdFlags::new(0..3));
        all_ready(&world).await
    });
}

#[test]
fn a_node_joins_only_after_member_add_and_keeps_that_id() {
    each_seed(SEEDS, listed, |world| async move {
        let (cluster, new) = (&world.cluster, world.cluster.add_host());
        cluster.set_etcd_flags(new, EtcdFlags { token: "staging", ..EtcdFlags::new([0, new]) });
        cluster.start(new);
        stays_out(&world, new, "has no member at").await?;
        let id = cluster.member_add(new, false).await.map_err(|status| status.to_string())?;
        stays_out(&world, new, "another --initial-cluster-token").await?;
        cluster.kill(new);
        cluster.set_etcd_flags(new, EtcdFlags::new([0, new]));
        all_ready(&world).await?;
        sleep(LONG).await;
        ensure(member_id(&world, new)? == id && voters(&world) == 4, "the fourth voter has the ID of `member add`")
    });
}

#[test]
fn the_wiped_first_member_of_kubeadm_neither_votes_nor_serves_alone() {
    let plan = |seed| Plan { discovery: Discovery::Kubeadm, ..listed(seed) };
    each_seed(SEEDS, plan, |world| async move {
        let (cluster, lost) = (&world.cluster, node_id(&world, 0)?);
        all_ready(&world).await?;
        cluster.kill(0);
        serves(&world, 1).await?;
        cluster.replace_disk(0);
        cluster.set_etcd_flags(0, EtcdFlags::of_kubeadm(0));
        cluster.start(0);
        stays_out(&world, 0, "has already been bootstrapped").await?;
        join_instead_of(&world, 0, lost).await
    });
}

#[test]
fn a_removed_member_stays_out_and_leaves_two_voters() {
    each_seed(SEEDS, listed, |world| async move {
        let cluster = &world.cluster;
        all_ready(&world).await?;
        let dead = (leader(&world).await? + 1) % 3;
        cluster.kill(dead);
        cluster.member_remove(member_id(&world, dead)?).await.map_err(|status| status.to_string())?;
        // Even a new member at its URL is not the old one.
        cluster.member_add(dead, false).await.map_err(|status| status.to_string())?;
        cluster.start(dead);
        until(&world, "the removed node exits", || cluster.is_gone(dead)).await?;
        sleep(LONG).await;
        ensure(voters(&world) == 2, "two voters are left")
    });
}

#[test]
fn a_member_moves_to_the_url_of_member_update() {
    each_seed(SEEDS, listed, |world| async move {
        let (cluster, load) = (&world.cluster, world.load());
        all_ready(&world).await?;
        let (old, new) = (generator(&world).random_range(0..3), cluster.add_host());
        let id = member_id(&world, old)?;
        cluster.member_update(id, new).await.map_err(|status| status.to_string())?;
        sleep(LONG).await;
        ensure(is_ready(&world, old), "the member serves at its old URL until it moves")?;
        cluster.abandon(old);
        cluster.set_disk(new, cluster.disk(old));
        cluster.start(new);
        serves(&world, new).await?;
        let has_moved = || {
            let members = cluster.running(new).map(|running| running.node.raft().members()).unwrap_or_default();
            members.iter().any(|member| member.member_id() == id && member.info.rpc_addr == peer_url(new))
        };
        until(&world, "Raft uses the new URL", has_moved).await?;
        load.stop().await;
        Ok(())
    });
}

#[test]
fn a_cluster_that_gossips_switches_once_all_members_have_peer_urls() {
    each_seed(0..12, gossiping, |world| async move {
        let (cluster, load, mut rng) = (&world.cluster, world.load(), generator(&world));
        for host in 0..3 {
            all_ready(&world).await?;
            progress(&world, 100).await?;
            ensure(member_id(&world, 0).is_err(), "the cluster has switched too early")?;
            cluster.stop(host).await;
            cluster.set_etcd_flags(host, EtcdFlags::new(0..3));
            cluster.start(host);
        }
        // Hit a member before, during or after the switch.
        sleep(Duration::from_millis(rng.random_range(0..800))).await;
        cluster.cut_power(rng.random_range(0..3));
        all_ready(&world).await?;
        let has_switched = |host| {
            cluster
                .running(host)
                .is_some_and(|it| it.node.membership().etcd_mode().is_some_and(|mode| !mode.is_upgrading()))
        };
        until(&world, "all members have switched", || (0..3).all(has_switched)).await?;
        for host in 0..3 {
            ensure(member_id(&world, host)? == node_id(&world, host)?, "a member keeps its ID")?;
        }
        progress(&world, 20).await?;
        load.stop().await;
        Ok(())
    });
}

#[test]
fn a_member_that_is_added_around_the_switch_keeps_its_role() {
    each_seed(0..24, gossiping, |world| async move {
        let (cluster, mut rng) = (&world.cluster, generator(&world));
        all_ready(&world).await?;
        upgrade(&world, 0..3).await?;
        let (new, is_learner) = (cluster.add_host(), rng.random_bool(0.5));
        let leader = leader(&world).await?;
        cluster.net().slow_down(leader, (leader + 1) % 3, Duration::from_millis(rng.random_range(0..100)));
        // A host that drops packets delays `member add`, so the switch can happen during the call.
        cluster.net().down(new, rng.random_bool(0.5));
        sleep(Duration::from_millis(rng.random_range(0..400))).await;
        let id = cluster.member_add(new, is_learner).await.map_err(|status| status.to_string())?;
        cluster.set_etcd_flags(new, EtcdFlags::of_kubeadm(new));
        all_ready(&world).await?;
        sleep(LONG).await;
        ensure(member_id(&world, new)? == id, "the member has the ID of `member add`")?;
        ensure(voters(&world) == if is_learner { 3 } else { 4 }, "the member has the role of `member add`")
    });
}

#[test]
fn an_upgraded_leader_keeps_four_voters_before_the_switch() {
    each_seed(SEEDS, gossiping, |world| async move {
        let (cluster, fourth) = (&world.cluster, world.cluster.add_host());
        all_ready(&world).await?;
        upgrade(&world, 0..3).await?;
        cluster.member_promote(node_id(&world, fourth)?).await.map_err(|status| status.to_string())?;
        sleep(LONG).await;
        ensure(voters(&world) == 4, "the promotion lasts")?;
        // Stop the old member, so that an upgraded member takes the request.
        cluster.stop(fourth).await;
        cluster.member_add(cluster.add_host(), true).await.map_err(|status| status.to_string())?;
        all_ready(&world).await?;
        sleep(LONG).await;
        ensure(voters(&world) == 4, "the added learner is not promoted")
    });
}

#[test]
fn an_added_learner_outlives_the_member_that_took_the_request() {
    each_seed(0..12, gossiping, |world| async move {
        let (cluster, old) = (&world.cluster, world.cluster.add_host());
        all_ready(&world).await?;
        upgrade(&world, 0..3).await?;
        // While the old member is down, it blocks the switch and takes no request.
        cluster.kill(old);
        let new = cluster.add_host();
        cluster.abandon(new);
        let id = cluster.member_add(new, true).await.map_err(|status| status.to_string())?;
        cluster.abandon(0);
        cluster.abandon(old);
        sleep(LONG / 2).await;
        for lost in [0, old] {
            cluster.member_remove(node_id(&world, lost)?).await.map_err(|status| status.to_string())?;
        }
        until(&world, "the cluster switches", || member_id(&world, 1).is_ok()).await?;
        let members = cluster.member_list().await.map_err(|status| status.to_string())?;
        ensure(members.iter().any(|member| member.id == id && member.is_learner), "the member is still a learner")
    });
}

#[test]
fn a_dead_learner_is_not_promoted_before_or_during_an_upgrade() {
    each_seed(0..3, gossiping, |world| async move {
        let (cluster, fourth) = (&world.cluster, world.cluster.add_host());
        for upgraded in [0..0, 0..3] {
            all_ready(&world).await?;
            upgrade(&world, upgraded).await?;
            cluster.kill(fourth);
            sleep(LONG / 2).await;
            let promoted = cluster.member_promote(node_id(&world, fourth)?).await;
            ensure(promoted.is_err() && voters(&world) == 3, "a dead learner was promoted")?;
        }
        upgrade(&world, 3..4).await?;
        sleep(LONG).await;
        ensure(voters(&world) == 3, "a failed promotion has no effect at the switch")
    });
}

#[test]
fn the_wiped_first_member_serves_nothing_although_its_cluster_has_no_majority() {
    for discovery in [Discovery::Kubeadm, Discovery::Expect] {
        each_seed(
            0..3,
            |seed| Plan { discovery, ..Plan::quiet(seed, 3) },
            |world| async move {
                let cluster = &world.cluster;
                all_ready(&world).await?;
                (0..3).for_each(|host| cluster.kill(host));
                let disk = cluster.disk(0);
                cluster.replace_disk(0);
                // A cluster that has gossiped is now in the middle of its upgrade.
                (0..3).for_each(|host| cluster.set_etcd_flags(host, EtcdFlags::of_kubeadm(host)));
                (0..2).for_each(|host| cluster.start(host));
                stays_out(&world, 0, "expects node-0 as a member").await?;
                cluster.kill(0);
                cluster.set_disk(0, disk);
                Ok(())
            },
        );
    }
}
