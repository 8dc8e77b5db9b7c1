//! Tests encryption against HashiCorp's Serf, including key rotation and missing or mismatched keys.

use mokv_serf::serf::{KeyCommand, Status};
use mokv_serf::wire::keyring::key_from_text;

use crate::interop::eventually;
use crate::interop::ours::{Ours, Recipe};
use crate::interop::theirs::{Theirs, here};

/// Base64-encoded encryption key that is only used in tests.
pub(crate) const KEY_1: &str = "9Mg2hnX/fGONpKupB/5oZ+52VJXUij7Rf7RQuq0/gOs=";
const KEY_2: &str = "MTIzNDU2Nzg5MGFiY2RlZg==";

fn pair() -> (Theirs, Ours) {
    let theirs = Theirs::start("a", &["-encrypt", KEY_1]);
    let ours = Recipe::with_key(KEY_1).start("m");
    ours.join(theirs.addr);
    theirs.sees("m", "alive");
    ours.sees("a", Status::Alive);
    (theirs, ours)
}

#[test]
fn go_agent_rotates_key() {
    if !here("go_agent_rotates_key") {
        return;
    }
    let (theirs, ours) = pair();
    for (command, key) in [("-install", KEY_2), ("-use", KEY_2), ("-remove", KEY_1)] {
        let said = theirs.run("keys", &[command, key]);
        assert!(said.contains("Successfully"), "{command}: {said}");
    }
    let said = theirs.run("keys", &["-list"]);
    assert!(said.contains(&format!("{KEY_2}  [2/2]")) && !said.contains(KEY_1), "{said}");
    keys_are(&ours, &[KEY_2]);

    // A node that has only the new key can join after the rotation.
    let later = Recipe::with_key(KEY_2).start("n");
    later.join(ours.addr);
    theirs.sees("n", "alive");
}

#[test]
fn rust_agent_rotates_key() {
    if !here("rust_agent_rotates_key") {
        return;
    }
    let (theirs, ours) = pair();
    let [one, two] = [KEY_1, KEY_2].map(|key| bytes::Bytes::from(key_from_text(key).expect("a key").to_vec()));
    for command in [KeyCommand::Install(two.clone()), KeyCommand::Use(two), KeyCommand::Remove(one)] {
        let report = ours.run(ours.agent.keys(command.clone())).expect("the node should be running");
        assert!(report.is_done() && report.nodes == 2, "{command:?}: {report:?}");
    }
    let report = ours.run(ours.agent.keys(KeyCommand::List)).expect("the node should be running");
    assert!(report.is_done(), "{report:?}");
    assert_eq!(report.keys, [(KEY_2.into(), 2)].into());
    keys_are(&ours, &[KEY_2]);
    let said = theirs.run("keys", &["-list"]);
    assert!(said.contains(&format!("{KEY_2}  [2/2]")) && !said.contains(KEY_1), "{said}");
}

fn keys_are(ours: &Ours, keys: &[&str]) {
    let keys: Vec<Vec<u8>> = keys.iter().map(|key| key_from_text(key).expect("a key").to_vec()).collect();
    eventually("the keyring contains the expected keys", || {
        let keyring = ours.agent.keyring().borrow().clone().expect("keys");
        let has: Vec<Vec<u8>> = keyring.keys().map(<[u8]>::to_vec).collect();
        if has == keys { Ok(()) } else { Err(has) }
    });
}

#[test]
fn go_agent_rejects_peer_without_key() {
    if !here("go_agent_rejects_peer_without_key") {
        return;
    }
    let theirs = Theirs::start("a", &["-encrypt", KEY_1]);
    let ours = Recipe::new().start("m");
    let error = ours.run(ours.agent.join(&[theirs.addr])).expect_err("a join without a key should fail");
    assert!(error.to_string().contains("the message is encrypted, but this node has no gossip key"), "{error}");
    theirs.logs("remote state is not encrypted");
    assert_eq!(ours.agent.members().borrow().len(), 1);
    assert_eq!(theirs.members().expect("members").len(), 1);
}

#[test]
fn rust_agent_rejects_peer_without_key() {
    if !here("rust_agent_rejects_peer_without_key") {
        return;
    }
    let theirs = Theirs::start("a", &[]);
    let ours = Recipe::with_key(KEY_1).start("m");
    let said = theirs.try_run("join", &[&ours.addr.to_string()]).expect_err("a join without a key should fail");
    assert!(said.contains("encrypt"), "{said}");
    let error = ours.run(ours.agent.join(&[theirs.addr])).expect_err("joining a peer without a key should fail");
    assert!(error.to_string().contains("encrypt"), "{error}");
    assert_eq!(ours.agent.members().borrow().len(), 1);
    assert_eq!(theirs.members().expect("members").len(), 1);
}

#[test]
fn join_fails_with_mismatched_keys() {
    if !here("join_fails_with_mismatched_keys") {
        return;
    }
    let theirs = Theirs::start("a", &["-encrypt", KEY_2]);
    let ours = Recipe::with_key(KEY_1).start("m");
    let error = ours.run(ours.agent.join(&[theirs.addr])).expect_err("a join with the wrong key should fail");
    assert!(error.to_string().contains("none of the installed gossip keys can decrypt the message"), "{error}");
    theirs.try_run("join", &[&ours.addr.to_string()]).expect_err("a join with the wrong key should fail");
}
