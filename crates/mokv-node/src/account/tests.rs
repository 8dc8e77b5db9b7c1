//! Tests of the account: who gets memory when, who is disconnected, and how connections take turns.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use mokv_base::environment::runtime::DiskTasks;
use tokio::time::{Instant, sleep, timeout};

use super::queue::{BURST, OVERLOAD, TOGETHER_MAX};
use super::stalls::{PATIENCE, STALL};
use super::*;

const MIB: usize = 1 << 20;

/// Returns an account in which requests, results and responses have about 9 MiB each, and a reserve of 5 MiB.
fn account() -> Account {
    Account::start(&Tasks::new(1, DiskTasks::Inline), 100 * MIB)
}

fn used(account: &Account, part: Part) -> usize {
    account.stats()[part as usize].used
}

#[tokio::test]
async fn waiting_requests_leave_room_for_the_buffers_of_many_connections() {
    let account = account();
    let one = account.open(None);
    assert!(one.try_borrow(25 * MIB).is_some());
    let _many: Vec<_> = (0..2000).map(|_| account.open(None)).collect();
    assert!(one.try_borrow(10 * MIB).is_none() && one.try_borrow(8 * MIB).is_some());
}

#[tokio::test]
async fn leaked_watches_leave_a_pipeline_some_room_to_read_ahead() {
    let account = account();
    let _watches = account.open(None).charge(Part::Streams, 36 * MIB);
    let pipeline = CallBudget::new(account.open(None), false);
    assert!(pipeline.keep_read_ahead(MIB).is_ok());
    assert!(pipeline.keep_read_ahead(4 * MIB).is_err());
}

#[tokio::test]
async fn growing_requests_overdraw_the_pool_only_by_their_last_command() {
    const COMMAND_BYTES: usize = 500;
    let account = account();
    let fill = |_| {
        let budget = CallBudget::new(account.open(None), false);
        let bytes = (0..).step_by(COMMAND_BYTES).find(|bytes| !budget.try_cover(*bytes, 16 << 10));
        budget.force_cover(bytes.expect("the pool is finite"));
        budget
    };
    let held: Vec<CallBudget> = (0..100).map(fill).collect();
    let capacity = account.stats()[Part::Requests as usize].capacity;
    assert!(used(&account, Part::Requests) <= capacity + 100 * (FREE_BYTES + COMMAND_BYTES), "{account:?}");
    held.iter().for_each(|budget| budget.uncover_beyond(0));
    assert_eq!(used(&account, Part::Requests), 0);
}

#[tokio::test]
async fn pressure_is_a_connections_own_only_if_it_holds_much() {
    let account = account();
    let (hog, other) = (account.open(None), account.open(None));
    let pressures = |part| [&hog, &other].map(|budget| budget.pressure(part));
    for (part, within) in [(Part::Requests, Pressure::None), (Part::Calls, Pressure::Own)] {
        let _held = [hog.charge(part, 8 * MIB), other.charge(part, 1000)];
        assert_eq!(pressures(part), [within, Pressure::None]);
        let _more = hog.charge(part, 8 * MIB);
        assert_eq!(pressures(part), [Pressure::Own, Pressure::Shared]);
    }
}

#[tokio::test]
async fn small_calls_pass_while_large_ones_wait() {
    let account = account();
    let (hog, other) = (account.open(None), account.open(None));
    let held = hog.reserve(Part::Responses, 100 * MIB).await;
    assert!(held.bytes() < 12 * MIB, "an oversized amount should count as the whole pool");
    let mut large = pin!(other.reserve(Part::Responses, 2 * MIB));
    assert!(large.as_mut().now_or_never().is_none());
    assert!(other.try_reserve(Part::Responses, MIB).is_some() && hog.try_reserve(Part::Responses, 1000).is_none());
    drop(held);
    assert_eq!(large.await.bytes(), 2 * MIB);
    assert_eq!(used(&account, Part::Responses), 0);
}

#[tokio::test]
async fn many_connections_cannot_use_up_the_reserve() {
    let account = account();
    let _all = account.open(None).reserve(Part::Responses, 100 * MIB).await;
    let held: Vec<_> = (0..1000).filter_map(|_| account.open(None).try_reserve(Part::Responses, 32 << 10)).collect();
    assert!((10..200).contains(&held.len()), "{}", held.len());
    assert!(account.open(None).try_reserve(Part::Responses, 1000).is_some());
}

#[tokio::test]
async fn connection_with_many_waiters_gets_no_more_turns() {
    let account = account();
    let (hog, other) = (account.open(None), account.open(None));
    let first = hog.reserve(Part::Results, 100 * MIB).await;
    let mut of_hog: Vec<_> = (0..10).map(|_| Box::pin(hog.reserve(Part::Results, 100 * MIB))).collect();
    of_hog.iter_mut().for_each(|waiting| assert!(waiting.now_or_never().is_none()));
    let mut of_other = pin!(other.reserve(Part::Results, 100 * MIB));
    assert!(of_other.as_mut().now_or_never().is_none());
    drop(first);
    drop(of_hog.remove(0).await);
    assert!(of_other.now_or_never().is_some(), "it should not wait for the hog's other nine calls");
}

#[tokio::test]
async fn waiter_that_gives_up_lets_the_next_one_in() {
    let (account, part) = (account(), Part::Requests);
    let (holder, waiter) = (account.open(None), account.open(None));
    let _held = holder.reserve(part, 5 * MIB).await;
    let (mut large, mut medium) = (Box::pin(waiter.reserve(part, 10 * MIB)), pin!(waiter.reserve(part, 2 * MIB)));
    assert!(large.as_mut().now_or_never().is_none() && medium.as_mut().now_or_never().is_none());
    drop(large);
    assert!(medium.now_or_never().is_some());
    assert_eq!(used(&account, part), 5 * MIB);
}

#[tokio::test]
async fn smaller_waiter_passes_large_ones_but_they_do_not_starve() {
    let (account, part) = (account(), Part::Requests);
    let mut held = account.open(None).reserve(part, 100 * MIB).await;
    let wait = |bytes| {
        let budget = account.open(None);
        let mut waiting = Box::pin(async move { budget.reserve(part, bytes).await });
        assert!(waiting.as_mut().now_or_never().is_none());
        waiting
    };
    let mut large = [(); 16].map(|()| wait(100 * MIB));
    let mut passed = 0;
    while large[0].as_mut().now_or_never().is_none() {
        let smaller = wait(5 * MIB);
        drop(held);
        let Some(granted) = smaller.now_or_never() else {
            return assert!(passed > 0 && large[0].as_mut().now_or_never().is_some());
        };
        (held, passed) = (granted, passed + 1);
        assert!(passed < 100);
    }
    panic!("a large waiter was served while the pool was in use");
}

#[tokio::test]
async fn streams_leaked_on_many_connections_leave_room_for_others() {
    let account = account();
    let open = |user: Option<&str>, part| {
        let budget = account.open(None);
        user.into_iter().for_each(|user| budget.note_user(&user.into()));
        std::iter::from_fn(|| budget.try_reserve(part, CALL_BYTES)).collect::<Vec<_>>()
    };
    let _of_one_user: Vec<_> = (0..50).map(|_| open(Some("clumsy"), Part::Streams)).collect();
    assert!(open(Some("other"), Part::Streams).len() > 500);
    let _of_unknown_clients: Vec<_> = (0..50).map(|_| open(None, Part::Streams)).collect();
    assert_eq!(open(None, Part::Streams).len(), 4);
    assert!(open(None, Part::Calls).len() > 2000);
}

#[tokio::test(start_paused = true)]
async fn slow_client_is_evicted_before_the_waiting_calls_time_out() {
    let account = account();
    let (slow, waiting) = (account.open(None), account.open(None));
    let _held = [slow.reserve(Part::Results, 100 * MIB).await, slow.reserve(Part::Responses, 1000).await];
    let mut waiter = pin!(waiting.reserve(Part::Results, 5 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    let began = Instant::now();
    while timeout(STALL / 2, slow.evicted()).await.is_err() {
        slow.note_moved(MIB);
        assert!(began.elapsed() < Duration::from_secs(9));
    }
    assert!(began.elapsed() >= PATIENCE);
}

#[tokio::test]
async fn connection_with_fewer_calls_still_gets_some() {
    let account = account();
    let open = |budget: ConnectionBudget| {
        std::iter::from_fn(|| budget.try_reserve(Part::Streams, CALL_BYTES)).collect::<Vec<_>>()
    };
    let (first, second) = (open(account.open(None)), open(account.open(None)));
    assert!(first.len() > account.watches_max() && second.len() > 500, "{}, {}", first.len(), second.len());
}

#[tokio::test(start_paused = true)]
async fn only_a_stalled_client_is_evicted_and_only_if_others_wait() {
    let account = account();
    let [stalled, reading, waiting] = [(); 3].map(|()| account.open(None));
    stalled.blame(Culprit { user: Some("app".into()), call: "/api.KV/List" });
    let _held = [stalled.reserve(Part::Responses, 4 * MIB).await, reading.reserve(Part::Responses, 4 * MIB).await];
    assert!(timeout(10 * STALL, stalled.evicted()).await.is_err(), "nobody waits yet");

    let mut waiter = pin!(waiting.reserve(Part::Responses, 5 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    sleep(STALL / 2).await;
    reading.note_moved(MIB);
    timeout(STALL, stalled.evicted()).await.expect("the stalled client should be evicted");
    assert!(reading.evicted().now_or_never().is_none());
    let offender = &account.offenders().list()[0];
    assert_eq!((&*offender.user, &*offender.call), ("app", "api.KV/List"));
}

#[tokio::test(start_paused = true)]
async fn many_small_stalled_clients_are_evicted_together() {
    let account = account();
    let (stalled, waiting) = ([(); 200].map(|()| account.open(None)), account.open(None));
    let _held = stalled.each_ref().map(|one| [one.charge(Part::Requests, MIB / 10), one.charge(Part::Responses, 1)]);
    let mut waiter = pin!(waiting.reserve(Part::Requests, MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    sleep(2 * STALL).await;
    assert!(stalled.iter().all(|one| one.evicted().now_or_never().is_some()));
}

#[tokio::test(start_paused = true)]
async fn many_small_unread_responses_are_evicted_together_but_not_a_tiny_one() {
    let account = account();
    let (tiny, waiting) = (account.open(None), account.open(None));
    let _tiny_response = tiny.reserve(Part::Responses, 4 << 10).await;
    let stalled = fill_with_small_responses(&account);
    let mut waiter = pin!(waiting.reserve(Part::Responses, 5 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    sleep(PATIENCE + STALL / 2).await;
    assert!(stalled.iter().all(|(one, _)| one.evicted().now_or_never().is_some()));
    assert!(tiny.evicted().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn slow_readers_of_small_responses_are_not_evicted_together() {
    let account = account();
    let (readers, waiting) = (fill_with_small_responses(&account), account.open(None));
    let mut waiter = pin!(waiting.reserve(Part::Responses, 5 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    sleep(PATIENCE - STALL).await;
    readers.iter().for_each(|(one, _)| one.note_moved(1000));
    sleep(2 * STALL).await;
    let evicted = readers.iter().filter(|(one, _)| one.evicted().now_or_never().is_some());
    assert_eq!(evicted.count(), 1, "only the largest holder should make room");
}

/// Opens connections that each hold a small response, until the memory for responses is full.
fn fill_with_small_responses(account: &Account) -> Vec<(ConnectionBudget, Reservation)> {
    let hold = || {
        let budget = account.open(None);
        budget.try_reserve(Part::Responses, 200_000).map(|response| (budget, response))
    };
    let holders: Vec<_> = std::iter::from_fn(hold).collect();
    assert!(holders.len() > 50);
    holders
}

#[tokio::test(start_paused = true)]
async fn client_that_waits_for_the_cluster_is_not_evicted() {
    let account = account();
    let (writer, waiting) = (account.open(None), account.open(None));
    let _write = writer.reserve(Part::Requests, 10 * MIB).await;
    let mut waiter = pin!(waiting.reserve(Part::Requests, 10 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    assert!(timeout(20 * STALL, writer.evicted()).await.is_err());
    let _incomplete = writer.receiving();
    timeout(2 * STALL, writer.evicted()).await.expect("a client that stops sending should be evicted");
}

#[tokio::test(start_paused = true)]
async fn client_whose_response_is_still_being_prepared_has_not_stalled() {
    let account = account();
    let (reader, waiting) = (account.open(None), account.open(None));
    let _response = reader.reserve(Part::Responses, 10 * MIB).await;
    let _only_thread = account.0.threads.acquire().await;
    let mut formatting = Box::pin(reader.compute(|| ()));
    assert!(formatting.as_mut().now_or_never().is_none());
    let mut waiter = pin!(waiting.reserve(Part::Responses, 10 * MIB));
    assert!(waiter.as_mut().now_or_never().is_none());
    assert!(timeout(3 * STALL / 2, reader.evicted()).await.is_err());
    drop(formatting);
    timeout(3 * STALL / 2, reader.evicted()).await.expect("a client that does not read should be evicted");
}

/// Takes a step of `length` as soon as the connection may.
async fn step(budget: &ConnectionBudget, length: Duration) {
    let work = |_: &mut Context<'_>| {
        // The clock moves as soon as this future is polled.
        tokio::time::advance(length).now_or_never();
        Poll::Ready(())
    };
    poll_fn(|cx| budget.poll_in_turn(cx, &mut Duration::default(), work)).await;
}

/// Takes a step of `length`, unless it has to wait. Returns whether it ran.
fn try_step(budget: &ConnectionBudget, length: Duration) -> bool {
    step(budget, length).now_or_never().is_some()
}

/// Spawns one call on each of `budgets`, which takes a step of `length`. A heartbeat runs beside them whenever it can.
///
/// Returns the order in which they ran: the index of a call, or `None` for a heartbeat.
async fn order_of_steps(tasks: &Tasks, budgets: Vec<ConnectionBudget>, length: Duration) -> Vec<Option<usize>> {
    let order = Arc::new(Mutex::new(Vec::new()));
    let calls = budgets.into_iter().enumerate().map(|(index, budget)| {
        let order = order.clone();
        tasks.spawn(async move {
            step(&budget, length).await;
            order.locked().push(Some(index));
        })
    });
    let heartbeats = order.clone();
    let calls = futures_util::future::try_join_all(calls);
    tasks.spawn(async move {
        for _ in 0..10_000 {
            heartbeats.locked().push(None);
            tokio::task::yield_now().await;
        }
    });
    timeout(Duration::from_secs(60), calls).await.expect("every call should get to run").expect("calls");
    order.locked().clone()
}

/// Returns the most steps that ran between two heartbeats.
fn longest_run(order: &[Option<usize>]) -> usize {
    order.split(Option::is_none).map(<[_]>::len).max().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_between_the_slices_of_a_busy_connection() {
    let (tasks, account) = tasks_and_account();
    let order = order_of_steps(&tasks, vec![account.open(None); 50], QUANTUM).await;
    assert!(QUANTUM * longest_run(&order) as u32 <= BURST, "{order:?}");
    assert!(longest_run(&order[order.iter().position(Option::is_none).expect("a heartbeat")..]) <= 2, "{order:?}");
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_while_a_thousand_quiet_connections_become_busy() {
    let (tasks, account) = tasks_and_account();
    for length in [QUANTUM, QUANTUM / 10, QUANTUM / 50] {
        let order = order_of_steps(&tasks, (0..1000).map(|_| account.open(None)).collect(), length).await;
        let delay = length * longest_run(&order) as u32;
        assert!(delay <= 2 * BURST, "{delay:?} with steps of {length:?}");
    }
}

fn tasks_and_account() -> (Tasks, Account) {
    let tasks = Tasks::new(1, DiskTasks::Inline);
    (tasks.clone(), Account::start(&tasks, 100 * MIB))
}

/// Opens a thousand connections that repeat a step of `length`. Returns how many steps each has taken.
fn keep_busy(tasks: &Tasks, account: &Account, length: Duration) -> Arc<Mutex<Vec<usize>>> {
    let counts = Arc::new(Mutex::new(vec![0; 1000]));
    for index in 0..1000 {
        let (budget, counts) = (account.open(None), counts.clone());
        tasks.spawn(async move {
            loop {
                step(&budget, length).await;
                counts.locked()[index] += 1;
                tokio::task::yield_now().await;
            }
        });
    }
    counts
}

/// Returns how long `budget` needs for steps of these `lengths`, with a pause after each.
async fn time_of_steps(tasks: &Tasks, budget: ConnectionBudget, lengths: Vec<Duration>) -> Duration {
    let steps = tasks.spawn(async move {
        let began = Instant::now();
        for length in lengths {
            step(&budget, length).await;
            sleep(QUANTUM).await;
        }
        began.elapsed()
    });
    timeout(Duration::from_secs(60), steps).await.expect("every step should get to run").expect("steps")
}

/// Serves a request of `items`, as the Redis port does: each of its `commands` is announced, and takes half its share of
/// the expected time in two steps. Calls `begun` after the first step.
async fn request(connection: ConnectionBudget, commands: usize, items: usize, mut begun: impl FnMut()) {
    let budget = CallBudget::new(connection.clone(), false);
    for _ in 0..commands {
        budget.expect(items).await;
        let length = QUANTUM * (items / MANY_ITEMS) as u32 / 4;
        step(&connection, length).await;
        begun();
        step(&connection, length).await;
        budget.stop_expecting();
    }
}

/// Opens a thousand connections that repeat a request of `items`, or of up to 50 more.
fn keep_requesting(tasks: &Tasks, account: &Account, items: usize) {
    for (number, budget) in (0..1000).map(|number| (number, account.open(None))) {
        tasks.spawn(async move {
            loop {
                request(budget.clone(), 1, items + number % 50, || {}).await;
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn busy_connections_share_the_time_equally() {
    for length in [QUANTUM / 15, QUANTUM / 5, QUANTUM] {
        let (tasks, account) = tasks_and_account();
        let counts = keep_busy(&tasks, &account, length);
        // Skip the first rotations, in which new connections go behind those that are known to be cheap.
        sleep(5_000 * length).await;
        counts.locked().fill(0);
        sleep(20_000 * length).await;
        tasks.abort();
        let counts = counts.locked();
        let (least, most) = (counts.iter().min(), counts.iter().max());
        assert!(least >= Some(&17) && most <= Some(&23), "{least:?} to {most:?} steps of {length:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn light_client_overtakes_a_wave_of_new_connections() {
    let (tasks, account) = tasks_and_account();
    let light = account.open(None);
    step(&light, QUANTUM / 15).await;
    keep_busy(&tasks, &account, QUANTUM);
    let time = time_of_steps(&tasks, light, vec![QUANTUM / 15; 5]).await;
    assert!(time <= 5 * 3 * TOGETHER_MAX as u32 * QUANTUM, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn light_client_stays_ahead_of_long_steps_however_often_it_calls() {
    let (tasks, account) = tasks_and_account();
    keep_busy(&tasks, &account, 5 * QUANTUM);
    sleep(Duration::from_secs(10)).await;
    let time = time_of_steps(&tasks, account.open(None), vec![QUANTUM / 10; 200]).await;
    assert!(time <= 200 * 20 * QUANTUM, "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn cheap_connections_delay_an_expensive_one_by_two_rotations_at_most() {
    let (tasks, account) = tasks_and_account();
    let (length, expensive) = (QUANTUM / 10, account.open(None));
    step(&expensive, 5 * QUANTUM).await;
    keep_busy(&tasks, &account, length);
    sleep(Duration::from_secs(1)).await;
    let time = time_of_steps(&tasks, expensive, vec![length]).await;
    assert!((100 * length..2200 * length).contains(&time), "{time:?}");
}

#[tokio::test(start_paused = true)]
async fn small_request_overtakes_larger_ones_that_were_announced_earlier() {
    let (tasks, account) = tasks_and_account();
    keep_requesting(&tasks, &account, 20 * MANY_ITEMS);
    sleep(OVERLOAD).await;
    let small = tasks.spawn(request(account.open(None), 1, 4 * MANY_ITEMS, || {}));
    timeout(OVERLOAD, small).await.expect("the small request should get the next turns").expect("request");
}

#[tokio::test(start_paused = true)]
async fn expensive_requests_of_a_similar_cost_go_in_their_order_of_arrival() {
    let (tasks, account) = tasks_and_account();
    while try_step(&account.open(None), BURST) {}
    let (arrived, served) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(Vec::new())));
    let call = |number: usize| {
        let (budget, arrived, served) = (CallBudget::new(account.open(None), false), arrived.clone(), served.clone());
        tasks.spawn(async move {
            budget.expect(8 * MANY_ITEMS + number * 7 % 30).await;
            arrived.locked().push(number);
            step(budget.connection(), 2 * QUANTUM).await;
            served.locked().push(number);
        })
    };
    futures_util::future::try_join_all((0..30).map(call)).await.expect("calls");
    assert_eq!(*served.locked(), *arrived.locked());
}

#[tokio::test(start_paused = true)]
async fn request_that_has_begun_ends_before_many_others_begin() {
    let (tasks, account) = tasks_and_account();
    let (open, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let call = |budget| {
        let (open, most) = (open.clone(), most.clone());
        tasks.spawn(async move {
            let begun = || _ = most.fetch_max(open.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed);
            request(budget, 1, 8 * MANY_ITEMS, begun).await;
            open.fetch_sub(1, Ordering::Relaxed);
        })
    };
    futures_util::future::try_join_all((0..1000).map(|_| account.open(None)).map(call)).await.expect("calls");
    assert!(most.load(Ordering::Relaxed) < 10, "{most:?}");
}

#[tokio::test(start_paused = true)]
async fn pipeline_of_large_commands_waits_only_once() {
    let (tasks, account) = tasks_and_account();
    let (items, rotation) = (8 * MANY_ITEMS, 1000 * 4 * QUANTUM);
    keep_requesting(&tasks, &account, items);
    sleep(rotation).await;
    let pipeline = tasks.spawn(request(account.open(None), 4, items + 50, || {}));
    timeout(rotation * 3 / 2, pipeline).await.expect("its later commands should keep its place").expect("pipeline");
}

#[tokio::test(start_paused = true)]
async fn endless_pipelines_let_a_larger_request_in() {
    let (tasks, account) = tasks_and_account();
    (0..10).for_each(|_| drop(tasks.spawn(request(account.open(None), usize::MAX, 8 * MANY_ITEMS, || {}))));
    sleep(OVERLOAD).await;
    let larger = tasks.spawn(request(account.open(None), 1, 12 * MANY_ITEMS, || {}));
    timeout(11 * OVERLOAD, larger).await.expect("the pipelines should lose their places").expect("request");
}

#[tokio::test(start_paused = true)]
async fn node_is_overloaded_only_while_calls_wait_long() {
    let (tasks, account) = tasks_and_account();
    for (connections, is_overloaded) in [(20, false), (1000, true), (20, false)] {
        let call = |budget: ConnectionBudget| async move {
            step(&budget, QUANTUM).await;
            budget.account().is_overloaded()
        };
        let calls = (0..connections).map(|_| tasks.spawn(call(account.open(None))));
        let seen = futures_util::future::try_join_all(calls).await.expect("calls");
        assert_eq!((seen.contains(&true), account.is_overloaded()), (is_overloaded, false));
    }
}

#[tokio::test(start_paused = true)]
async fn burst_stops_calls_and_the_reading_of_more_calls_but_not_other_nodes() {
    let account = account();
    assert_eq!((0..1000).filter(|_| try_step(&account.open(None), BURST / 10)).count(), 10);
    let (client, node) = (CallBudget::new(account.open(None), false), account.open(None));
    let may_read = |budget: &ConnectionBudget| poll_fn(|cx| budget.poll_may_read(cx)).now_or_never().is_some();
    assert_eq!([client.connection(), &node].map(may_read), [false, true]);
    let streaming = account.open(None);
    assert!(!try_step(&streaming, QUANTUM) && !may_read(&streaming), "a call that began earlier waits too");
}

#[tokio::test(start_paused = true)]
async fn long_steps_that_are_far_apart_need_no_turn() {
    let budget = account().open(None);
    for _ in 0..100 {
        assert!(try_step(&budget, QUANTUM / 2));
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test]
async fn connection_is_not_charged_while_its_thread_is_suspended() {
    let budget = Account::start(&Tasks::new(1, DiskTasks::Threads), 100 * MIB).open(None);
    let (suspension, mut spent) = (100 * QUANTUM, Duration::ZERO);
    let suspend = |_: &mut Context<'_>| {
        std::thread::park_timeout(suspension);
        Poll::Ready(())
    };
    poll_fn(|cx| budget.poll_in_turn(cx, &mut spent, suspend)).await;
    assert!(spent < suspension / 2, "{spent:?}");
}

#[tokio::test(start_paused = true)]
async fn frequent_offender_is_not_pushed_out_by_many_rare_ones() {
    let account = account();
    let report =
        |user: String| account.open(None).report(&Culprit { user: Some(user.into()), call: "/a/B" }, "refused");
    (0..3).for_each(|_| report("frequent".into()));
    (0..100).for_each(|number| report(format!("rare-{number}")));
    let offenders = account.offenders().list();
    assert_eq!((offenders.len(), &*offenders[0].user, offenders[0].count), (32, "frequent", 3));
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(account.offenders().list(), []);
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "the hog's other nine calls")]
fn planted_waiters_in_order_of_arrival() {
    mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::WaitersInOrderOfArrival));
    connection_with_many_waiters_gets_no_more_turns();
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "medium.now_or_never().is_some()")]
fn planted_cancelled_waiter_blocks() {
    mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::CancelledWaiterBlocks));
    waiter_that_gives_up_lets_the_next_one_in();
}
