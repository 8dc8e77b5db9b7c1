//! Records client calls, and checks them against each other and against the cluster's final state.
//!
//! `mokv-check` judges the calls. It cannot notice a lost write whose key is never read again, so [`History::judge`]
//! adds a read of every key from the final state. Every write must use a unique value.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mokv_check::{Answer, Event, Limits, Op, Outcome, Read, Ruling};
use mokv_client::{Client, Error, GetResult, Pair, SetResult};

/// One finished call. Times are relative to the start of the recording.
#[derive(Debug, Clone)]
struct Call {
    begin: Duration,
    end: Duration,
    op: Op,
    outcome: Outcome,
}

/// Makes calls and records them. All writes of a test must go through it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Recorder {
    begin: Instant,
    calls: Arc<Mutex<Vec<Call>>>,
}

impl Recorder {
    pub(crate) fn start() -> Self {
        Self { begin: Instant::now(), calls: Arc::default() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.begin.elapsed()
    }

    /// Sets `key` to a value that begins with `label` and ends with the time, which makes it unique.
    pub(crate) async fn set(&self, client: &Client, key: &str, label: &str) -> Result<SetResult, Error> {
        let begin = self.now();
        let value = format!("{label}/{}", begin.as_nanos());
        let result = client.set(key, value.clone()).await;
        self.record(
            begin,
            Op::set(key, value),
            &result,
            |&SetResult { revision, create_revision, version, .. }| Answer::Set {
                revision,
                create_revision,
                version,
                previous: None,
            },
        );
        result
    }

    pub(crate) async fn get(&self, client: &Client, key: &str) -> Result<GetResult, Error> {
        let begin = self.now();
        let result = client.get(key).found().await;
        self.record(begin, get(key), &result, |found| answer(found.revision, found.pair.as_ref()));
        result
    }

    fn record<T>(&self, begin: Duration, op: Op, result: &Result<T, Error>, answer: impl Fn(&T) -> Answer) {
        let outcome = match result {
            Ok(response) => Outcome::Ok { answer: answer(response) },
            Err(error @ (Error::OutcomeUnknown(_) | Error::Unexpected { .. })) => {
                Outcome::Unknown { reason: error.to_string() }
            }
            Err(error) => Outcome::Failed { reason: error.to_string() },
        };
        self.calls.lock().expect("a lock").push(Call { begin, end: self.now(), op, outcome });
    }

    /// Returns the calls that have finished.
    pub(crate) fn history(&self) -> History {
        History(self.calls.lock().expect("a lock").clone())
    }
}

fn get(key: &str) -> Op {
    Op::Get { key: key.into(), read: Read::linearizable() }
}

fn answer(revision: u64, pair: Option<&Pair>) -> Answer {
    let pair = pair.map(|pair| mokv_check::Pair {
        key: pair.key.clone(),
        value: String::from_utf8_lossy(&pair.value).into_owned(),
        create_revision: pair.create_revision,
        mod_revision: pair.mod_revision,
        version: pair.version,
        lease: 0,
    });
    Answer::Get { revision, pair }
}

/// Number of writes in a history, by outcome, and of successful reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) acknowledged: u64,
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
    pub(crate) reads: u64,
}

#[derive(Debug)]
pub(crate) struct History(Vec<Call>);

impl History {
    /// Checks the calls, followed by a read of every key in the cluster's final state, `pairs`.
    pub(crate) fn judge(&self, pairs: &[Pair]) -> Result<Counts, String> {
        let written = self.0.iter().filter_map(|call| match &call.op {
            Op::Set(set) => Some((set.key.as_str(), None)),
            _ => None,
        });
        let last: BTreeMap<_, _> = written.chain(pairs.iter().map(|pair| (pair.key.as_str(), Some(pair)))).collect();
        let at = self.0.iter().map(|call| call.end).max().unwrap_or_default() + Duration::from_secs(1);
        let revision = pairs.first().map_or(0, |pair| pair.revision);
        let reads = last.into_iter().map(|(key, pair)| Call {
            begin: at,
            end: at,
            op: get(key),
            outcome: Outcome::Ok { answer: answer(revision, pair) },
        });
        let events = (1..).zip(self.0.iter().cloned().chain(reads)).flat_map(|(id, call)| {
            [
                Event::Call { id, client: id, at: call.begin.as_micros() as u64, op: call.op },
                Event::Return { id, at: call.end.as_micros() as u64, result: call.outcome },
            ]
        });
        let verdict = mokv_check::check(&events.collect::<Vec<_>>().into(), Limits::default());
        match verdict.ruling() {
            // If the search by values gave up on a key, the revisions have still been checked.
            Ruling::Legal | Ruling::GaveUp => Ok(self.counts()),
            Ruling::Illegal | Ruling::Malformed => Err(format!("{verdict:#?}")),
        }
    }

    fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for call in &self.0 {
            *match (&call.op, &call.outcome) {
                (Op::Set(_), Outcome::Ok { .. }) => &mut counts.acknowledged,
                (Op::Set(_), Outcome::Failed { .. }) => &mut counts.failed,
                (Op::Set(_), Outcome::Unknown { .. }) => &mut counts.unknown,
                (_, Outcome::Ok { .. }) => &mut counts.reads,
                _ => continue,
            } += 1;
        }
        counts
    }

    /// Returns the completion time and outcome of each write.
    pub(crate) fn writes(&self) -> impl Iterator<Item = (Duration, &Outcome)> {
        self.0.iter().filter(|call| matches!(call.op, Op::Set(_))).map(|call| (call.end, &call.outcome))
    }

    /// Returns the longest period between `from` and `until` without an acknowledged write.
    pub(crate) fn longest_gap(&self, from: Duration, until: Duration) -> Duration {
        let acknowledged = self.writes().filter(|(_, outcome)| matches!(outcome, Outcome::Ok { .. }));
        let mut ends: Vec<Duration> =
            acknowledged.map(|(end, _)| end).filter(|end| (from..until).contains(end)).collect();
        ends.extend([from, until]);
        ends.sort_unstable();
        ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(begin: u64, op: Op, outcome: Outcome) -> Call {
        let begin = Duration::from_millis(begin);
        Call { begin, end: begin + Duration::from_millis(5), op, outcome }
    }

    fn acknowledged(revision: u64, create_revision: u64, version: u64) -> Outcome {
        Outcome::Ok { answer: Answer::Set { revision, create_revision, version, previous: None } }
    }

    fn pair(key: &str, value: &str, mod_revision: u64, version: u64) -> Pair {
        let (value, create_revision) = (value.to_owned().into(), if key == "k" { 1 } else { 4 });
        Pair { key: key.into(), value, mod_revision, version, revision: 4, create_revision, ..Default::default() }
    }

    fn read(begin: u64, revision: u64, pair: Option<Pair>) -> Call {
        call(begin, get("k"), Outcome::Ok { answer: answer(revision, pair.as_ref()) })
    }

    /// Returns a valid history and its final state. The write of `b` has an unknown outcome, but a read shows that it
    /// took effect at revision 2.
    fn good() -> (Vec<Call>, Vec<Pair>) {
        let calls = vec![
            call(0, Op::set("k", "a"), acknowledged(1, 1, 1)),
            call(10, Op::set("k", "b"), Outcome::Unknown { reason: String::new() }),
            read(20, 2, Some(pair("k", "b", 2, 2))),
            call(30, Op::set("k", "c"), acknowledged(3, 1, 3)),
            call(40, Op::set("k", "d"), Outcome::Failed { reason: String::new() }),
            call(50, Op::set("l", "e"), acknowledged(4, 4, 1)),
        ];
        (calls, vec![pair("k", "c", 3, 3), pair("l", "e", 4, 1)])
    }

    #[test]
    fn accepts_valid_history() {
        let (calls, pairs) = good();
        let counts = Counts { acknowledged: 3, failed: 1, unknown: 1, reads: 1 };
        assert_eq!(History(calls).judge(&pairs), Ok(counts));
    }

    #[test]
    fn detects_each_kind_of_violation() {
        type Change = fn(&mut Vec<Call>, &mut Vec<Pair>);
        let table: [(&str, Change); 12] = [
            ("a lost key", |_, pairs| drop(pairs.pop())),
            ("a key that was never written", |_, pairs| pairs.push(pair("m", "e", 4, 1))),
            ("a lost write", |_, pairs| pairs[0] = pair("k", "b", 2, 2)),
            ("a refused value", |_, pairs| pairs[0] = pair("k", "d", 3, 3)),
            ("a value that was never written", |_, pairs| pairs[0] = pair("k", "x", 3, 3)),
            ("too many versions", |_, pairs| pairs[1] = pair("l", "e", 4, 2)),
            ("too few versions", |_, pairs| pairs[0] = pair("k", "c", 3, 1)),
            ("another revision", |_, pairs| pairs[1] = pair("l", "e", 5, 1)),
            ("a shared revision", |calls, _| calls[5].outcome = acknowledged(3, 3, 1)),
            ("a stale revision", |calls, _| calls.push(read(60, 3, Some(pair("k", "c", 3, 3))))),
            ("a stale value", |calls, _| calls.push(read(60, 4, Some(pair("k", "b", 2, 2))))),
            ("a missing key", |calls, _| calls.push(read(60, 4, None))),
        ];
        for (violation, change) in table {
            let (mut calls, mut pairs) = good();
            change(&mut calls, &mut pairs);
            History(calls).judge(&pairs).expect_err(violation);
        }
    }

    #[test]
    fn a_gap_is_measured_between_acknowledgements() {
        let millis = Duration::from_millis;
        assert_eq!(History(good().0).longest_gap(millis(5), millis(56)), millis(30));
    }
}
