//! The one place where a node records what fails, is dropped, is refused or is retried without progress.
//!
//! The log, the metrics, `mokv doctor` and the console read from here. A problem never makes a node unready, and a
//! client's own errors are not problems. Every user may see the texts, so they must not contain keys or values.
//!
//! | function | for | the problem ends |
//! |---|---|---|
//! | [`report`] | something that has happened | an hour after its last repetition |
//! | [`Tracker`], [`Trackers`] | something that lasts | at the next success, or when the tracker is dropped |
//! | [`retry`] | work that must succeed in the end | when it does |

use std::fmt::Display;

use tokio::time::sleep;

pub use crate::environment::problem_list::{Problem, Problems, Record, SHOWN_FOR};
use crate::environment::runtime::Tasks;
use crate::types::NodeId;
use crate::types::backoff::Backoff;

fn current() -> Problems {
    Tasks::current().map_or_else(Problems::of_process, |tasks| tasks.problems().clone())
}

/// Records that something has gone wrong on the current node. `text` says what, and includes the underlying error.
pub fn report(kind: Problem, text: impl Display) {
    current().add_event(kind, text.to_string());
}

/// Tracks something that can keep failing. Its problem lasts until it succeeds or the tracker is dropped.
#[derive(Debug)]
pub struct Tracker {
    kind: Problem,
    member: Option<NodeId>,
    open: Option<(Problems, u64)>,
}

impl Tracker {
    /// Creates a tracker without a problem.
    pub const fn new(kind: Problem) -> Self {
        Self { kind, member: None, open: None }
    }

    /// Creates a tracker for work that concerns another member.
    pub const fn about(kind: Problem, member: NodeId) -> Self {
        Self { kind, member: Some(member), open: None }
    }

    /// Records a failure on the current node. `text` says what failed, and includes the underlying error.
    pub fn fail(&mut self, text: impl Display) {
        let (problems, id) = self.open.take().unzip();
        let problems = problems.unwrap_or_else(current);
        let id = problems.add_lasting(id, self.kind, self.member, text.to_string());
        self.open = Some((problems, id));
    }

    /// Ends the problem, if there is one, and says so in the log.
    pub fn succeed(&mut self) {
        self.close(true);
    }

    /// Records the result of an attempt, and returns its value. An error's text follows `what`, such as "cannot save
    /// the logins".
    pub fn check<T>(&mut self, what: &str, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.succeed(),
            Err(error) => self.fail(format_args!("{what}: {error}")),
        }
        result.ok()
    }

    /// Records the state of something that is checked regularly. `None` means that it is fine.
    pub fn set(&mut self, problem: Option<impl Display>) {
        match problem {
            Some(text) => self.fail(text),
            None => self.succeed(),
        }
    }

    /// Returns whether the last attempt failed.
    pub fn has_problem(&self) -> bool {
        self.open.is_some()
    }

    fn close(&mut self, is_solved: bool) {
        if let Some((problems, id)) = self.open.take() {
            problems.remove(id, is_solved);
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.close(false);
    }
}

/// Tracks something that is checked regularly, and that can have several problems at once.
#[derive(Debug)]
pub struct Trackers(Problem, Vec<Tracker>);

impl Trackers {
    /// Creates a tracker without problems.
    pub const fn new(kind: Problem) -> Self {
        Self(kind, Vec::new())
    }

    /// Replaces the problems.
    pub fn set(&mut self, texts: impl IntoIterator<Item = impl Display>) {
        let mut earlier = std::mem::take(&mut self.1).into_iter();
        for text in texts {
            let mut tracker = earlier.next().unwrap_or_else(|| Tracker::new(self.0));
            tracker.fail(text);
            self.1.push(tracker);
        }
    }
}

/// Repeats `attempt` until it succeeds. Meanwhile its error is a problem, whose text begins with `what`.
pub async fn retry<T, E, F>(kind: Problem, what: &str, mut backoff: Backoff, mut attempt: impl FnMut() -> F) -> T
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let mut tracker = Tracker::new(kind);
    loop {
        if let Some(value) = tracker.check(what, attempt().await) {
            return value;
        }
        sleep(backoff.pause()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::problem_list::TEXTS_MAX;
    use crate::environment::runtime::DiskTasks;

    async fn on_a_node(test: impl Future<Output = ()>) {
        Tasks::new(1, DiskTasks::Inline).scope(test).await;
    }

    fn shown() -> Vec<(String, u64)> {
        current().list().into_iter().map(|record| (record.text, record.count)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_is_shown_until_an_hour_after_its_last_repetition() {
        on_a_node(async {
            report(Problem::Disk, "expired 1 s ago");
            report(Problem::Disk, "revoked");
            sleep(SHOWN_FOR / 2).await;
            report(Problem::Disk, "expired 1801 s ago");
            sleep(SHOWN_FOR / 2).await;
            assert_eq!(shown(), [("expired 1801 s ago".into(), 2)]);
            sleep(SHOWN_FOR / 2).await;
            assert_eq!((shown(), current().total(Problem::Disk)), (Vec::new(), 3));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn many_texts_of_one_kind_do_not_displace_another_kind() {
        on_a_node(async {
            report(Problem::Disk, "the disk");
            (1..100).for_each(|length| report(Problem::RefusedPeer, "x".repeat(length)));
            assert_eq!((shown().len(), shown()[0].0.as_str()), (1 + TEXTS_MAX, "the disk"));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_shows_its_last_error_until_it_succeeds_or_is_cancelled() {
        on_a_node(async {
            let backoff = Backoff::new(2 * SHOWN_FOR, 2 * SHOWN_FOR);
            let mut results = [Err("full"), Err("broken"), Ok(7)].into_iter();
            let retrying = retry(Problem::Disk, "cannot save", backoff, || std::future::ready(results.next().unwrap()));
            let (value, meanwhile) = tokio::join!(retrying, async {
                sleep(SHOWN_FOR * 7 / 2).await;
                shown()
            });
            assert_eq!((value, meanwhile, shown()), (7, vec![("cannot save: broken".into(), 2)], Vec::new()));

            let hopeless = retry(Problem::Disk, "cannot save", backoff, async || Err::<(), _>("full"));
            tokio::time::timeout(SHOWN_FOR, hopeless).await.expect_err("it never succeeds");
            assert_eq!(shown(), []);
        })
        .await;
    }
}
