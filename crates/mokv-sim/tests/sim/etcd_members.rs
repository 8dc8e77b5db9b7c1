//! Tests who becomes a member under etcd's flags, and how a log without peer URLs opens.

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
fn a_log_without_peer_urls_opens_with_the_same_ids_and_roles() {
    each_seed(0..12, gossiping, |world| async move {
        let (cluster, load, mut rng) = (&world.cluster, world.load(), generator(&world));
        let learner = cluster.add_host();
        all_ready(&world).await?;
        progress(&world, 100).await?;
        for host in 0..=learner {
            cluster.kill(host);
            cluster.set_etcd_flags(host, EtcdFlags::new(0..=learner));
        }
        (0..=learner).for_each(|host| cluster.start(host));
        // Hit a member before, while or after the leader stores the labels.
        sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        cluster.cut_power(rng.random_range(0..=learner));
        all_ready(&world).await?;
        sleep(LONG).await;
        for host in 0..=learner {
            ensure(member_id(&world, host)? == node_id(&world, host)?, "a member keeps its ID")?;
        }
        ensure(voters(&world) == 3, "the learner stays a learner")?;
        progress(&world, 20).await?;
        load.stop().await;
        Ok(())
    });
}

#[test]
fn a_dead_learner_is_not_promoted() {
    each_seed(0..3, gossiping, |world| async move {
        let (cluster, fourth) = (&world.cluster, world.cluster.add_host());
        all_ready(&world).await?;
        cluster.kill(fourth);
        sleep(LONG / 2).await;
        let promoted = cluster.member_promote(node_id(&world, fourth)?).await;
        ensure(promoted.is_err() && voters(&world) == 3, "a dead learner was promoted")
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
                cluster.set_etcd_flags(0, EtcdFlags::of_kubeadm(0));
                // The log of a cluster that has gossiped has no peer URLs, so its members must be listed.
                let listed = || EtcdFlags::new(0..3);
                if discovery == Discovery::Expect {
                    (1..3).for_each(|host| cluster.set_etcd_flags(host, listed()));
                }
                (0..2).for_each(|host| cluster.start(host));
                stays_out(&world, 0, "expects node-0 as a member").await?;
                cluster.kill(0);
                cluster.set_disk(0, disk);
                if discovery == Discovery::Expect {
                    cluster.set_etcd_flags(0, listed());
                }
                Ok(())
            },
        );
    }
}
