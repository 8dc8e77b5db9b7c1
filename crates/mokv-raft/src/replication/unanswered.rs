//! Timeouts for the requests on an append stream.
//!
//! A larger request gets a longer timeout. Otherwise, large entries would never arrive over a slow link, and the leader
//! would keep resending them. A request's timer starts only once the previous request has been answered.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use mokv_base::environment::lock::Locked;
use tokio::time::{Instant, timeout_at};

use super::lag::transfer_time;

/// The requests of one stream that await a response. A follower answers each request once, in order. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Unanswered {
    /// Base timeout for a request. The transfer time for the request's size is added to it.
    limit: Duration,
    /// The send time and the size in bytes of each request, oldest first.
    requests: Arc<Mutex<VecDeque<(Instant, u64)>>>,
}

/// Error returned when the oldest pending request on an append stream times out.
pub(crate) struct AppendTimedOut;

impl Unanswered {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, requests: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Instant, u64)>> {
        self.requests.locked()
    }

    pub(crate) fn sent(&self, bytes: u64) {
        self.lock().push_back((Instant::now(), bytes));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Waits for the next response. An idle stream never times out.
    pub(crate) async fn next_answer<T>(
        &self,
        answers: &mut (impl Stream<Item = T> + Unpin),
    ) -> Result<Option<T>, AppendTimedOut> {
        let began = Instant::now();
        let mut deadline = began + self.limit;
        loop {
            if let Ok(answer) = timeout_at(deadline, answers.next()).await {
                if answer.is_some() {
                    self.lock().pop_front();
                }
                return Ok(answer);
            }
            let (since, bytes) = self.lock().front().copied().unwrap_or((Instant::now(), 0));
            deadline = since.max(began) + self.limit + transfer_time(bytes);
            if deadline <= Instant::now() {
                return Err(AppendTimedOut);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_request_gets_time_for_its_size_after_the_one_before() {
        let unanswered = Unanswered::new(Duration::from_secs(2));
        [800_000, 800_000, 400_000].into_iter().for_each(|bytes| unanswered.sent(bytes));
        let slow = stream::iter([3, 3]).then(|seconds| tokio::time::sleep(Duration::from_secs(seconds)));
        let (mut answers, began) = (slow.chain(stream::pending()).boxed(), Instant::now());
        for is_answered in [true, true, false] {
            assert_eq!(unanswered.next_answer(&mut answers).await.is_ok(), is_answered);
        }
        assert_eq!(began.elapsed(), Duration::from_secs(3 + 3 + 3));
    }
}
