//! Waits for the first of a few futures.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::FutureExt;

/// Polls `running` in order, and removes the first future that completes. Never completes while `running` is empty.
///
/// `FuturesUnordered` wakes its own task after it has polled every future. With a single future, that is an extra poll each
/// time, for which tokio also wakes another thread.
pub async fn first_done<F: Future + Unpin>(running: &mut Vec<F>) -> F::Output {
    poll_fn(|cx| {
        for index in 0..running.len() {
            if let Poll::Ready(output) = running[index].poll_unpin(cx) {
                running.remove(index);
                return Poll::Ready(output);
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn each_call_removes_one_completed_future() {
        let (senders, mut running): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let mut senders = senders.into_iter().enumerate().rev();
        senders.by_ref().take(2).for_each(|(number, sender)| sender.send(number).expect("a receiver"));
        let done = [(); 3].map(|()| first_done(&mut running).now_or_never());
        assert_eq!((done, running.len()), ([Some(Ok(1)), Some(Ok(2)), None], 1));
    }
}
