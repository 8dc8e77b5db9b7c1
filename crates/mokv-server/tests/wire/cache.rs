//! Tests the bound of the Rust client's cache.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use mokv_client::{Cache, Error, KeyRange, Txn, TxnOp};
use tokio::time::{Instant, sleep};

use crate::harness::{CLIENTS, PATIENCE, Setup, name};

const BOUND: Duration = Duration::from_millis(600);

async fn number(cache: &Cache) -> Result<usize, Error> {
    let pair = cache.get("app/number").await?;
    Ok(pair.map_or(0, |pair| String::from_utf8_lossy(&pair.value).parse().expect("a number")))
}

/// The cache's node is cut off from the others in turn, and goes on sending progress notifications for a while.
#[test]
fn a_cache_is_never_staler_than_its_bound() {
    Setup::default().run(|world| async move {
        let writer = world.client().with_timeout(PATIENCE);
        let mut caches = Vec::new();
        for nodes in [vec![0], vec![1], vec![2], vec![0, 1, 2]] {
            let client = world.client_of(nodes).with_timeout(Duration::from_secs(1));
            caches.push(client.cache("app/", BOUND).await.expect("a cache"));
        }
        let (acknowledged, done) = (RefCell::new(Vec::new()), Cell::new(false));
        let writing = async {
            for number in (1..).take_while(|_| !done.get()) {
                writer.set("app/number", format!("{number}")).await.expect("set");
                acknowledged.borrow_mut().push(Instant::now());
                writer.set("other", "value").await.expect("set");
                sleep(Duration::from_millis(world.random(0..400))).await;
            }
        };
        let reading = futures_util::future::join_all(caches.iter().map(async |cache| {
            let (mut last, mut from_memory, mut asked) = (0, 0, 0);
            while !done.get() {
                let began = Instant::now();
                let due = acknowledged.borrow().iter().filter(|at| **at + BOUND < began).count();
                if let Ok(found) = number(cache).await {
                    assert!(found >= due.max(last), "read {found} after {last}, when {due} was due");
                    last = found;
                }
                *if began.elapsed().is_zero() { &mut from_memory } else { &mut asked } += 1;
                sleep(Duration::from_millis(20)).await;
            }
            assert!(from_memory > 2 * asked, "{from_memory} reads from memory, {asked} from a server");
        }));
        let troubling = async {
            for index in 0..3 {
                sleep(Duration::from_secs(2)).await;
                (0..3).filter(|other| *other != index).for_each(|other| turmoil::partition(name(index), name(other)));
                sleep(Duration::from_millis(world.random(2000..5000))).await;
                world.mend();
            }
            world.crash(world.leader().await).await;
            sleep(Duration::from_secs(2)).await;
            done.set(true);
        };
        tokio::join!(writing, reading, troubling);
    });
}

#[test]
fn a_cache_shows_its_clients_writes_at_once_and_fails_when_it_knows_nothing() {
    Setup::default().run(|world| async move {
        let client = world.client().with_timeout(Duration::from_secs(3));
        let cache = client.cache("app/", BOUND).await.expect("a cache");
        for round in 1..=10 {
            client.set("app/number", format!("{round}")).await.expect("set");
            assert_eq!(number(&cache).await, Ok(round));
            client.txn(Txn::new().then(TxnOp::set("app/number", "99"))).await.expect("txn");
            assert_eq!(cache.list().await.expect("list")[0].value, "99");
            client.delete_range(KeyRange::prefix("a")).await.expect("delete");
            assert_eq!(number(&cache).await, Ok(0));
        }
        assert!(matches!(cache.get("other").await, Err(Error::Invalid(_))));

        sleep(BOUND).await;
        client.set("other", "value").await.expect("set");
        (0..3).for_each(|index| turmoil::hold(CLIENTS, name(index)));
        assert_eq!(number(&cache).await, Ok(0), "a write outside the prefix should not send reads to a server");
        sleep(BOUND).await;
        assert!(matches!(number(&cache).await, Err(Error::Unavailable(_))));
    });
}
