//! Tests voter changes right after nodes have crashed, while the leader still considers them healthy.

use std::time::Duration;

use mokv_proto::cluster::{LeaveRequest, PromoteMemberRequest, RemoveMemberRequest, TransferLeaderRequest};
use mokv_sim::plan::{Discovery, Plan};
use mokv_sim::run::World;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::only_voter::add_learner;
use crate::scenario::{Expected, SEEDS, each_seed, ensure, leader, node_id, progress, until};

/// Time after which the leader is sure to have noticed that a node is dead.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);

/// Sends the leader a single request to remove the node on `host`.
pub(crate) async fn remove(world: &World, leading: usize, host: usize) -> Expected<Result<(), Status>> {
    let request = RemoveMemberRequest { member: node_id(world, host)?.to_string(), force: false };
    let running = world.cluster.running(leading).ok_or("the leader runs")?;
    let mut operator = running.operator();
    let removing = running.node.tasks().spawn(async move { operator.remove_member(request).await.map(drop) });
    removing.await.map_err(|_| "the leader died".into())
}

#[test]
fn s44_removal_that_would_lose_quorum_is_rejected() {
    each_seed(
        SEEDS,
        |seed| Plan::quiet(seed, 5),
        |world| async move {
            let cluster = &world.cluster;
            let load = world.load();
            progress(&world, 20).await?;
            let leading = leader(&world).await?;
            let others: Vec<usize> = (0..5).filter(|host| *host != leading).collect();
            others[..2].iter().for_each(|host| cluster.kill(*host));
            let Err(refused) = remove(&world, leading, others[2]).await? else { return Err("it was removed".into()) };
            ensure(refused.code() == Code::FailedPrecondition, &refused)?;
            for dead in &others[..2] {
                let name = cluster.plan().node_options(*dead, String::new()).name;
                ensure(refused.message().contains(&name), format_args!("{name} is not in: {}", refused.message()))?;
            }
            progress(&world, 20).await?;
            // Removing a dead node is allowed, because it doesn't endanger the quorum.
            ensure(remove(&world, leading, others[0]).await?.is_ok(), "a dead node can be removed")?;
            cluster.abandon(others[0]);
            progress(&world, 20).await?;
            load.stop().await;
            Ok(())
        },
    );
}

#[test]
fn s44_recently_crashed_learners_are_not_promoted() {
    let plan = |seed| Plan { discovery: Discovery::Alone, ..Plan::quiet(seed, 1) };
    each_seed(SEEDS, plan, |world| async move {
        let cluster = &world.cluster;
        let load = world.load();
        let new = [cluster.add_host(), cluster.add_host()];
        new.iter().for_each(|host| cluster.start(*host));
        let members = || cluster.running(0).map_or(0, |running| running.node.raft().members().len());
        until(&world, "both copy the data", || members() == 3).await?;
        // Kill the new nodes shortly before their promotion, which happens after they have been healthy for one second.
        sleep(Duration::from_millis(700)).await;
        new.iter().for_each(|host| cluster.kill(*host));
        sleep(FORGOTTEN_AFTER).await;
        progress(&world, 20).await?;
        new.iter().for_each(|host| cluster.start(*host));
        load.stop().await;
        Ok(())
    });
}

/// The other nodes may have elected another leader and changed the membership in the meantime.
#[test]
fn a_leader_answers_from_its_own_membership_only_while_it_has_a_majority() {
    let plan = |seed| Plan { discovery: Discovery::Operator, ..Plan::quiet(seed, 3) };
    each_seed(SEEDS, plan, |world| async move {
        let host = leader(&world).await?;
        let connected = ask_without_effect(&world, host).await?;
        let expected = [Code::NotFound, Code::NotFound, Code::Ok, Code::Ok];
        ensure(connected == expected, format_args!("the connected leader answered {connected:?}"))?;
        world.cluster.isolate(host);
        let isolated = ask_without_effect(&world, host).await?;
        world.cluster.net().heal();
        ensure(isolated == [Code::Unavailable; 4], format_args!("the isolated leader answered {isolated:?}"))
    });
}

/// Sends the leader on `host` four membership requests that change nothing, and returns their status codes.
async fn ask_without_effect(world: &World, host: usize) -> Expected<[Code; 4]> {
    let mut operator = world.cluster.running(host).ok_or("the leader is down")?.operator();
    let (itself, voter) = (node_id(world, host)?.to_string(), node_id(world, (host + 1) % 3)?.to_string());
    let answers = [
        operator.remove_member(RemoveMemberRequest { member: "newest".into(), force: false }).await.err(),
        operator.leave(LeaveRequest { member: "newest".into(), keep_cluster: true }).await.err(),
        operator.promote_member(PromoteMemberRequest { member: voter }).await.err(),
        operator.transfer_leader(TransferLeaderRequest { member: itself }).await.err(),
    ];
    Ok(answers.map(|error| error.map_or(Code::Ok, |status| status.code())))
}

/// Adds a learner through the leader on `leading`, and returns its host once every node lists it.
async fn add_listed_learner(world: &World, leading: usize) -> Expected<usize> {
    let (_, host) = add_learner(world, leading).await?;
    let cluster = &world.cluster;
    let is_listed =
        || cluster.all_running().iter().all(|(_, running)| running.node.raft().members().len() == cluster.len());
    until(world, "every node lists the learner", is_listed).await?;
    Ok(host)
}

/// The client can then ask another node, and is not told that the healthy voters are behind.
#[test]
fn an_isolated_leader_names_the_missing_majority_for_a_learner_and_for_a_successor() {
    let plan = |seed| Plan { discovery: Discovery::Operator, ..Plan::quiet(seed, 3) };
    each_seed(SEEDS, plan, |world| async move {
        let host = leader(&world).await?;
        let learner = add_listed_learner(&world, host).await?;
        world.cluster.isolate(host);
        sleep(FORGOTTEN_AFTER).await;
        let removal = remove(&world, host, learner).await?;
        let mut operator = world.cluster.running(host).ok_or("the leader is down")?.operator();
        let transfer = operator.transfer_leader(TransferLeaderRequest::default()).await.map(drop);
        let departure = operator.leave(LeaveRequest::default()).await.map(drop);
        world.cluster.net().heal();
        let answers = [removal, transfer, departure];
        let names_majority =
            |answer: &Result<(), Status>| answer.as_ref().is_err_and(|why| why.message().contains("majority"));
        ensure(answers.iter().all(names_majority), format_args!("the isolated leader answered {answers:?}"))
    });
}

#[test]
fn a_learners_removal_outlasts_a_short_pause_of_the_other_voter() {
    let request_timeout = Duration::from_secs(10);
    let plan = |seed| Plan { discovery: Discovery::Operator, request_timeout, ..Plan::quiet(seed, 2) };
    each_seed(SEEDS, plan, |world| async move {
        let leading = leader(&world).await?;
        let learner = add_listed_learner(&world, leading).await?;
        world.cluster.abandon(learner);
        world.cluster.pause(1 - leading);
        let resumption = async {
            sleep(Duration::from_secs(3)).await;
            world.cluster.resume(1 - leading);
        };
        let (removal, ()) = tokio::join!(biased; remove(&world, leading, learner), resumption);
        match removal? {
            Ok(()) => Ok(()),
            // The other voter may win an election when it resumes.
            Err(status) => ensure(status.message().contains("leadership changed"), &status),
        }
    });
}

/// A new node may have the name of the member that the follower still lists.
#[test]
fn a_follower_with_an_outdated_list_does_not_say_that_a_member_has_left() {
    let plan = |seed| Plan { discovery: Discovery::Operator, ..Plan::quiet(seed, 3) };
    each_seed(SEEDS, plan, |world| async move {
        let (cluster, leading) = (&world.cluster, leader(&world).await?);
        let learner = add_listed_learner(&world, leading).await?;
        let name = cluster.plan().node_options(learner, String::new()).name;
        let follower = (leading + 1) % 3;
        (0..cluster.len()).for_each(|host| cluster.net().block_dialling(host, follower));
        cluster.abandon(learner);
        remove(&world, leading, learner).await?.map_err(|status| status.to_string())?;
        let mut operator = cluster.running(follower).ok_or("the follower is down")?.operator();
        let answer = operator.leave(LeaveRequest { member: name, keep_cluster: true }).await;
        cluster.net().heal();
        let is_outdated = answer.as_ref().is_err_and(|status| status.message().contains("outdated"));
        ensure(is_outdated, format_args!("the follower answered {answer:?}"))
    });
}
