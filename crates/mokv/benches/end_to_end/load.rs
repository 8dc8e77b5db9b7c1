//! Makes concurrent calls and measures their rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::Client;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::{GetRequest, SetRequest};
use tonic::transport::{Channel, Endpoint};

pub(crate) const KEYS: u64 = 10_000;
pub(crate) const CONNECTIONS: usize = 4;

/// The parameters of a benchmark run.
pub(crate) struct Load {
    pub(crate) value: Bytes,
    pub(crate) in_flight: Vec<usize>,
    pub(crate) length: Duration,
    pub(crate) rounds: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    Get,
    Set,
}

/// Measures unary calls per second, with one connection per caller and at most four.
pub(crate) async fn unary(address: &str, operation: Operation, in_flight: usize, load: &Load) -> f64 {
    let channels = (0..CONNECTIONS.min(in_flight)).map(|_| endpoint(address).connect_lazy());
    unary_over(channels.collect(), operation, in_flight, load).await
}

/// Measures unary calls per second over the given connections.
pub(crate) async fn unary_over(channels: Vec<Channel>, operation: Operation, in_flight: usize, load: &Load) -> f64 {
    let clients: Vec<_> = channels.into_iter().map(KvClient::new).collect();
    let value = load.value.clone();
    let call = move |caller: usize, key: String| {
        let (mut kv, value) = (clients[caller % clients.len()].clone(), value.clone());
        async move {
            match operation {
                Operation::Set => {
                    kv.set(SetRequest { key, value, ..Default::default() }).await.expect("set");
                }
                Operation::Get => match kv.get(GetRequest { key, ..GetRequest::default() }).await {
                    Err(status) if status.code() != tonic::Code::NotFound => panic!("{status}"),
                    _ => {}
                },
            }
        }
    };
    drive(call, in_flight, load.length).await
}

/// Measures calls per second through one [`Client`].
pub(crate) async fn client(client: &Client, operation: Operation, in_flight: usize, load: &Load) -> f64 {
    let (client, value) = (client.clone(), load.value.clone());
    let call = move |_, key: String| {
        let (client, value) = (client.clone(), value.clone());
        async move {
            match operation {
                Operation::Set => drop(client.set(key, value).await.expect("set")),
                Operation::Get => drop(client.get(key).await.expect("get")),
            }
        }
    };
    drive(call, in_flight, load.length).await
}

/// Runs concurrent callers. Each call is passed its caller's number and a key.
pub(crate) async fn drive<C, F>(call: C, in_flight: usize, length: Duration) -> f64
where
    C: Fn(usize, String) -> F + Clone + Send + 'static,
    F: Future<Output = ()> + Send,
{
    let stop = Arc::new(AtomicBool::new(false));
    let count = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let callers: Vec<_> = (0..in_flight)
        .map(|caller| {
            let (stop, count, call) = (stop.clone(), count.clone(), call.clone());
            tokio::spawn(async move {
                let mut number = (caller as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
                while !stop.load(Ordering::Relaxed) {
                    number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    call(caller, format!("key-{:012}", (number >> 33) % KEYS)).await;
                    count.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    tokio::time::sleep(length).await;
    let rate = count.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.expect("caller");
    }
    rate
}

pub(crate) fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("address").tcp_nodelay(true)
}

/// The results of two variants over several rounds.
#[derive(Debug, Default)]
pub(crate) struct Beside {
    ours: Vec<f64>,
    theirs: Vec<f64>,
    ratios: Vec<f64>,
}

impl Beside {
    pub(crate) fn add(&mut self, ours: f64, theirs: f64) {
        self.ours.push(ours);
        self.theirs.push(theirs);
        self.ratios.push(ours / theirs);
    }

    /// Returns the median of each variant and the median of their ratios.
    pub(crate) fn medians(mut self) -> [f64; 3] {
        [&mut self.ours, &mut self.theirs, &mut self.ratios].map(|values| {
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        })
    }
}
