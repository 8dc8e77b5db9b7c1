//! A program written for the first release of this client. It must keep compiling unchanged with the default features.

#![allow(deprecated, clippy::print_stdout)]

use std::time::Duration;

use mokv_client::messages::{ListMembersResponse, Member, StatusResponse};
use mokv_client::{
    Client, Compare, Consistency, DEFAULT_TIMEOUT, Deleted, Error, Event, Found, KeyRange, Leadership, LockGuard, Pair,
    Server, Session, Txn, TxnAnswer, TxnOp, TxnResult, WatchItem, Written,
};

/// Formats a pair's key, value and metadata for printing.
fn describe(pair: &Pair) -> String {
    let Pair { key, value, version, lease_id, ttl, .. } = pair;
    format!("{key}={} v{version} {lease_id:?} {ttl:?}", String::from_utf8_lossy(value))
}

async fn keys(client: &Client) -> Result<(), Error> {
    let written: Written = client.set("a", "1").ttl(Duration::from_secs(60)).if_absent().previous().await?;
    let Found { pair, revision, served } = client.get("a").local().found().await?;
    assert!(written.ok && pair.is_some() && revision > 0 && served == Consistency::Local);
    let deleted: Deleted = client.delete("a").if_revision(written.mod_revision).await?;
    let mut list = client.list(KeyRange::prefix("a/")).limit(3).keys_only().await?;
    while let Some(pair) = list.next().await? {
        println!("{}", describe(&pair));
    }
    println!("{} {}", deleted.existed, client.increment("hits", 1).await?.value);
    let txn = Txn::new().when(Compare::value("a").equals("1")).then(TxnOp::set("a", "2")).otherwise(TxnOp::get("a"));
    let TxnAnswer { succeeded, results, .. } = client.txn(txn).await?;
    if let Some(TxnResult::Get(Some(pair))) = results.first() {
        println!("{succeeded} {}", describe(pair));
    }
    Ok(())
}

async fn coordination(client: &Client) -> Result<(), Error> {
    let lease = client.grant_lease(Duration::from_secs(10)).await?;
    let guard: LockGuard = client.lock("job").value("me").lease(&lease).await?;
    let leadership: Leadership = client.election("job").campaign("me").await?;
    println!("{} {}", guard.token(), leadership.token());
    leadership.resign().await?;
    guard.unlock().await?;
    let mut watch = client.watch_range(KeyRange::all()).list_first().await?;
    if let WatchItem::Changes(changes) = watch.next().await? {
        for Event { key, pair, previous } in changes.events {
            println!("{key} {pair:?} {previous:?}");
        }
    }
    Ok(())
}

async fn operations(client: &Client) -> Result<(), Error> {
    let servers: Vec<Server> = client.servers().await?;
    let members: Vec<Member> = client.members().await?;
    let (status, all): (StatusResponse, ListMembersResponse) =
        (client.status().await?, client.members_and_peers().await?);
    println!("{servers:?} {members:?} {status:?} {all:?}");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn run(endpoints: &str) -> Result<(), Error> {
    let client = Client::connect(endpoints)?.with_timeout(DEFAULT_TIMEOUT).fail_fast();
    let session: Session = client.session();
    keys(&session).await?;
    coordination(&client).await?;
    operations(&client).await
}

#[test]
fn a_pair_is_built_by_naming_fields() {
    let pair = Pair {
        key: "a".into(),
        value: "1".into(),
        revision: 9,
        create_revision: 7,
        mod_revision: 8,
        version: 2,
        lease_id: None,
        ttl: Some(Duration::from_secs(1)),
        ..Pair::default()
    };
    assert_eq!(describe(&pair), "a=1 v2 None Some(1s)");
}

#[test]
fn a_wrong_endpoint_is_refused() {
    assert!(matches!(run("no port"), Err(Error::Invalid(_))));
}
