//! Checks a whole file before the import writes anything.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Read;
use std::time::SystemTime;

use mokv_client::{Client, Error};
use tokio::task::spawn_blocking;

use super::Reading;
use super::record::{BadLine, Record};
use crate::exit::Failure;
use crate::output;
use crate::transfer::exported::Exported;

/// Maximum number of invalid lines to list.
const LISTED_MAX: usize = 10;

/// A revision that no key has. A write on this condition is checked like any other, but changes nothing.
pub(super) const NO_REVISION: u64 = i64::MAX.unsigned_abs();

/// What reading a file has found.
#[derive(Default)]
struct Survey {
    listed: Vec<BadLine>,
    bad_lines: u64,
    /// The records with the shortest key, the longest key, the largest value, and the longest TTL. If the cluster
    /// accepts these, it accepts all records.
    extremes: Option<[Record; 4]>,
}

impl Survey {
    fn add(&mut self, record: Result<Record, BadLine>) {
        match record {
            Ok(record) if record.pair.is_leased || record.pair.has_expired(SystemTime::now()) => {}
            Ok(record) => {
                let [shortest, longest, largest, lasting] =
                    self.extremes.get_or_insert_with(|| [(); 4].map(|()| record.clone()));
                keep_highest(shortest, &record, |pair| Reverse(pair.key.len()));
                keep_highest(longest, &record, |pair| pair.key.len());
                keep_highest(largest, &record, |pair| pair.value.len());
                keep_highest(lasting, &record, |pair| pair.ttl.filter(|_| pair.end.is_none()));
            }
            Err(bad) => {
                self.bad_lines += 1;
                if self.listed.len() < LISTED_MAX {
                    self.listed.push(bad);
                }
            }
        }
    }
}

fn keep_highest<T: Ord>(highest: &mut Record, record: &Record, rank: impl Fn(&Exported) -> T) {
    if rank(&record.pair) > rank(&highest.pair) {
        *highest = record.clone();
    }
}

/// Fails if a line of `input` is invalid, or exceeds a limit of the cluster.
pub(super) async fn check(client: &Client, input: Box<dyn Read + Send>, reading: Reading) -> Result<(), Failure> {
    let read = move || {
        let mut survey = Survey::default();
        super::read_records(input, &reading, |_| (), &mut |record| {
            survey.add(record);
            true
        });
        survey
    };
    let mut survey = spawn_blocking(read).await.map_err(Failure::error)?;
    // Only the cluster knows its size limits, so send it the extreme records as writes that cannot take effect.
    let extremes = survey.extremes.take().filter(|_| survey.bad_lines == 0).into_iter().flatten();
    let extremes: BTreeMap<_, _> = extremes.map(|Record { line, pair, .. }| ((line, pair.key.clone()), pair)).collect();
    for ((line, _), pair) in extremes {
        match super::set(client, &pair).if_revision(NO_REVISION).await {
            // A condition needs permission to read, which an import does not.
            Ok(_) | Err(Error::PermissionDenied(_)) => {}
            Err(Error::Invalid(reason)) => survey.add(Err(BadLine { line, reason })),
            Err(Error::OutcomeUnknown(reason)) => return Err(Failure::unavailable(reason).of("nothing was imported")),
            Err(error) => return Err(Failure::from(error).of(format_args!("nothing was imported: line {line}"))),
        }
    }
    let Some(BadLine { line, reason }) = survey.listed.first() else { return Ok(()) };
    if survey.bad_lines > 1 {
        output::note(format_args!("{} lines are invalid. They begin with:", survey.bad_lines));
        survey.listed.iter().for_each(|BadLine { line, reason }| output::note(format_args!("line {line}: {reason}")));
    }
    Err(Failure::error(format!("line {line}: {reason}. Nothing was imported. To skip invalid lines, use --keep-going")))
}
