//! Tests that locks provide mutual exclusion and make progress during node crashes and network faults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future;
use mokv_client::{Compare, LockGuard, Txn, TxnOp};
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{PATIENCE, Setup, World};
use crate::weather::{bad, trouble};

const TTL: Duration = Duration::from_secs(3);

/// Maximum time for a lock holder to notice that its key was deleted or overwritten.
const TOLD_MAX: Duration = Duration::from_secs(1);

/// Tracks the current lock holder to verify mutual exclusion and increasing fencing tokens.
#[derive(Default)]
struct Judge {
    holder: RefCell<Option<Rc<LockGuard>>>,
    token: Cell<u64>,
    taken: Cell<u32>,
}

impl Judge {
    fn takes(&self, lock: LockGuard) -> Rc<LockGuard> {
        assert!(lock.token() > self.token.replace(lock.token()), "tokens grow from one holder to the next");
        self.taken.set(self.taken.get() + 1);
        let lock = Rc::new(lock);
        if let Some(before) = self.holder.replace(Some(lock.clone())) {
            assert!(before.is_lost(), "two hold the lock: {before:?} and {lock:?}");
        }
        lock
    }

    fn leaves(&self, lock: &Rc<LockGuard>) {
        self.holder.borrow_mut().take_if(|holder| Rc::ptr_eq(holder, lock));
    }
}

/// Repeatedly acquires and releases the lock until `is_over` is set.
async fn contend(world: &World, judge: &Judge, is_over: &Cell<bool>) {
    let client = world.client();
    while !is_over.get() {
        let patience = Duration::from_millis(world.random(100..10_000));
        let taken = timeout(patience, client.lock("l").ttl(TTL)).await;
        let Ok(Ok(lock)) = taken else {
            sleep(Duration::from_millis(world.random(1..500))).await;
            continue;
        };
        let lock = judge.takes(lock);
        tokio::select! {
            () = lock.lost() => {}
            () = sleep(Duration::from_millis(world.random(1..6000))) => {}
        }
        judge.leaves(&lock);
        // Randomly either unlock explicitly or drop the guard, which releases the lock in the background.
        if let (true, Some(lock)) = (world.random(0..2) == 0, Rc::into_inner(lock)) {
            drop(lock.unlock().await);
        }
    }
    client.settled().await;
}

async fn contest(world: World) {
    let (judge, is_over) = (Judge::default(), Cell::new(false));
    let faults = async {
        trouble(&world).await;
        let taken = judge.taken.get();
        world.until("somebody has the lock again", PATIENCE, || judge.taken.get() > taken + 3).await;
        is_over.set(true);
    };
    let all = future::join_all((0..4).map(|_| contend(&world, &judge, &is_over)));
    tokio::join!(faults, all);
    let lock = timeout(PATIENCE, world.client().lock("l")).await;
    lock.expect("nobody is left in the queue").expect("a lock").unlock().await.expect("unlock");
}

#[test]
fn a_lock_has_one_holder_whatever_happens_to_nodes_and_links() {
    bad().run(contest);
}

#[test]
fn holder_detects_lost_lock_and_is_fenced() {
    Setup::default().run(|world| async move {
        let (client, other) = (world.client(), world.client());
        other.set("l/17", "an ordinary key").await.expect("set");
        for is_deleted in [true, false] {
            let lock = client.lock("l").ttl(TTL).await.expect("a free lock");
            match is_deleted {
                true => drop(other.delete(lock.key()).await.expect("delete")),
                false => drop(other.set(lock.key(), "x").await.expect("set")),
            }
            let began = Instant::now();
            let next = other.lock("l").await.expect("the lock is free");
            lock.lost().await;
            assert!(began.elapsed() < TOLD_MAX, "{:?}", began.elapsed());
            let late = Txn::new().when(lock.is_held()).then(TxnOp::set("result", "late"));
            assert!(!client.txn(late).await.expect("txn").succeeded, "is_deleted: {is_deleted}");
            let due = Txn::new().when(next.is_held()).when(Compare::absent("result")).then(TxnOp::set("seen", "v"));
            assert!(other.txn(due).await.expect("txn").succeeded);
            next.unlock().await.expect("unlock");
        }
    });
}
