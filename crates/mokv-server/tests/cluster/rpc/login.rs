//! Tests that logins still succeed in a burst, and while another client is brute-forcing a password.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use mokv_base::types::error::RequestError;
use mokv_node::Node;
use mokv_store::access::Principal;
use tokio::time::{Instant, timeout};

use super::Setup;

async fn with_user(node: &Node) {
    let deadline = Instant::now() + Duration::from_secs(30);
    let hash = node.hash_password("secret".into(), deadline).await.expect("a hash");
    let added = node.change_rules(&Principal::Node, |rules| rules.add_user("alice", Some(hash.clone()), &[]), deadline);
    added.await.expect("a new user");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_guessing_does_not_delay_other_addresses() {
    let (node, _dir) = Setup::default().node().await;
    with_user(&node).await;
    let address = |text: &str| Some(text.parse::<IpAddr>().expect("an address"));
    let log_in = |password: &str, from| {
        let (node, password) = (node.clone(), password.to_owned());
        async move { node.log_in("alice", password, from, false, Instant::now() + Duration::from_secs(60)).await }
    };
    let guesses: Vec<_> =
        (0..500).map(|guess| node.tasks().spawn(log_in(&guess.to_string(), address("10.0.0.1")))).collect();
    log_in("wrong", address("10.0.0.3")).await.expect_err("another password");
    let right = timeout(Duration::from_secs(5), log_in("secret", address("10.0.0.2"))).await;
    right.expect("login should not wait for another client's attempts").expect("logged in");
    assert!(guesses.iter().filter(|guess| guess.is_finished()).count() < 100, "most guesses should be pending");
    guesses.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_right_passwords_is_served() {
    let (node, _dir) = Setup::default().node().await;
    with_user(&node).await;
    let log_in = |_| node.log_in("alice", "secret".into(), None, false, Instant::now() + node.limits().request_timeout);
    log_in(0).await.expect("the first login");
    try_join_all((0..1000).map(log_in)).await.expect("no login times out");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_guess_does_not_skip_the_pause() {
    let (node, _dir) = Setup::default().node().await;
    with_user(&node).await;
    let log_in =
        |password: &str, patience| node.log_in("alice", password.into(), None, false, Instant::now() + patience);
    let (brief, long) = (Duration::from_millis(50), Duration::from_secs(60));
    log_in("secret", long).await.expect("the first login");
    let began = Instant::now();
    // A right password times out once the guess is at the front of the queue.
    let is_blocked = |error| matches!(error, RequestError::Unavailable { reason } if reason.contains("log-ins"));
    let until_blocked = async { while !log_in("secret", brief).await.is_err_and(is_blocked) {} };
    tokio::select! {
        biased;
        guess = log_in("wrong", long) => assert!(guess.is_err()),
        () = until_blocked => {}
    }
    log_in("secret", long).await.expect("logged in");
    assert!(began.elapsed() >= Duration::from_millis(500));
}
