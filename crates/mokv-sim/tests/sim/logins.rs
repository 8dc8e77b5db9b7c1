//! Tests that a token stays valid while it is used, whatever happens to the nodes, and expires once it is not.

use std::time::Duration;

use mokv_node::{Audience, ClientTransport, Node, Proof};
use mokv_sim::plan::Plan;
use mokv_sim::run::World;
use mokv_store::access::Principal;
use tokio::time::{Instant, sleep};

use crate::scenario::{Expected, PATIENCE, all_ready, each_seed, ensure, is_ready, replace, until};

const TTL: Duration = Duration::from_secs(60);

fn with_short_tokens(seed: u64) -> Plan {
    let mut plan = Plan { token_ttl: Some(TTL), ..Plan::quiet(seed, 3) };
    (plan.load.clients, plan.load.think_max) = (1, Duration::from_secs(1));
    plan
}

async fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    world: &World,
    host: usize,
    call: impl FnOnce(Node) -> F,
) -> Expected<T> {
    until(world, format_args!("host {host} is ready"), || is_ready(world, host)).await?;
    let node = world.cluster.running(host).ok_or("the node is down")?.node;
    node.tasks().spawn(call(node.clone())).await.map_err(|error| error.to_string())
}

/// Adds a user, and returns the tokens of two logins and of a login with a fixed lifetime.
async fn log_in(world: &World) -> Expected<[String; 3]> {
    // Without this, each start of a node would give it another wall clock. The pings then spread the new time.
    (0..3).for_each(|host| world.cluster.set_wall_clock(host, Duration::from_secs(1_800_000_000)));
    sleep(Duration::from_secs(2)).await;
    let tokens = on(world, 0, async |node| {
        let deadline = Instant::now() + PATIENCE;
        let hash = node.hash_password("secret".into(), deadline).await?;
        node.change_rules(&Principal::Node, |rules| rules.add_user("app", Some(hash.clone()), &[]), deadline).await?;
        let log_in = |is_fixed| node.log_in("app", "secret".into(), None, is_fixed, deadline);
        Ok([log_in(false).await?.0, log_in(false).await?.0, log_in(true).await?.0])
    });
    tokens.await?.map_err(|error: mokv_base::types::error::RequestError| error.to_string())
}

/// Uses `token` on `host`, and checks whether it is accepted.
async fn expect(world: &World, host: usize, token: &str, is_valid: bool, when: &str) -> Expected {
    let token = token.to_owned();
    let refusal = on(world, host, async move |node| {
        let (proof, deadline) = (Proof::Token(token.as_bytes()), Instant::now() + PATIENCE);
        node.admit_client(ClientTransport::PlainClient, proof, Audience::Known, deadline).await.refusal
    });
    let refusal = refusal.await?.map(|refusal| refusal.to_string());
    let expected = (!is_valid).then_some("the token has expired: log in again");
    ensure(refusal.as_deref() == expected, format_args!("{when}, host {host} answered {refusal:?}"))
}

/// Uses `token` on `host` until it has outlived all that the nodes knew about it before.
async fn keep_using(world: &World, host: usize, token: &str) -> Expected {
    for _ in 0..4 {
        sleep(TTL / 3).await;
        expect(world, host, token, true, "in constant use").await?;
    }
    Ok(())
}

#[test]
fn a_token_in_use_outlasts_its_node_and_a_restart_of_all_nodes() {
    each_seed(0..2, with_short_tokens, |world| async move {
        let [used, unused, fixed] = log_in(&world).await?;
        keep_using(&world, 0, &used).await?;
        world.cluster.kill(0);
        expect(&world, 1, &used, true, "after its node was killed").await?;
        expect(&world, 1, &unused, false, "for an unused token after a failover").await?;

        keep_using(&world, 1, &used).await?;
        world.cluster.start(0);
        expect(&world, 0, &used, true, "after missing the uses").await?;

        (0..3).for_each(|host| world.cluster.kill(host));
        (0..3).for_each(|host| world.cluster.start(host));
        expect(&world, 2, &used, true, "after a restart of all nodes").await?;
        expect(&world, 2, &unused, false, "for an unused token").await?;
        expect(&world, 2, &fixed, true, "for a token with a fixed lifetime").await?;

        sleep(TTL + TTL / 8).await;
        expect(&world, 2, &used, false, "after the last use").await
    });
}

#[test]
fn a_token_outlasts_the_replacement_of_all_nodes_between_two_uses() {
    each_seed(0..2, with_short_tokens, |world| async move {
        let [token, ..] = log_in(&world).await?;
        keep_using(&world, 0, &token).await?;
        let used = Instant::now();
        for host in 0..3 {
            world.cluster.stop(host).await;
            replace(&world, host).await?;
            all_ready(&world).await?;
            // Nodes share the uses once a second, and the simulator could replace all of them within that time.
            sleep(Duration::from_secs(2)).await;
        }
        ensure(used.elapsed() < TTL, format_args!("the replacement took {:?}", used.elapsed()))?;
        expect(&world, 0, &token, true, "on a new node").await
    });
}

#[test]
fn a_node_with_a_longer_setting_revives_no_token() {
    let plan = |seed| Plan { host_with_default_token_ttl: Some(1), ..with_short_tokens(seed) };
    each_seed(0..1, plan, |world| async move {
        let [token, ..] = log_in(&world).await?;
        sleep(2 * TTL).await;
        expect(&world, 1, &token, false, "for an expired token").await
    });
}
