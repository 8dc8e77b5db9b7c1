//! Runs the work of clients that cannot be split into steps on a few threads of its own.

use tokio::sync::oneshot;

use super::ConnectionBudget;

impl ConnectionBudget {
    /// Runs a job that would keep a thread of the runtime busy for too long. Jobs wait for one of a few threads, which
    /// the connections get in rotation. Returns `None` if the job panicked, no thread could be started, or the node is
    /// stopping.
    pub async fn compute<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (done, result) = oneshot::channel();
        let _wanted = self.start_job(Box::new(move || drop(done.send(job()))));
        result.await.ok()
    }

    /// Returns whether a job of this connection waits for a thread or runs on one.
    pub(super) fn is_computing(&self) -> bool {
        self.0.computing.try_lock().is_err()
    }

    /// Runs `job` once a thread is free, unless the returned receiver is dropped before. The job is boxed so that this
    /// compiles only once.
    fn start_job(&self, job: Box<dyn FnOnce() + Send>) -> oneshot::Receiver<()> {
        let (mut caller, wanted) = oneshot::channel();
        let budget = self.clone();
        // Wait in a task, because a caller that is no longer polled would keep its place for ever.
        self.account().0.tasks.spawn(async move {
            let account = &budget.account().0;
            let thread = async { (budget.0.computing.lock().await, account.threads.acquire().await) };
            let _thread = tokio::select! {
                biased;
                () = caller.closed() => return,
                thread = thread => thread,
            };
            drop(account.tasks.compute(job).await);
        });
        wanted
    }
}
