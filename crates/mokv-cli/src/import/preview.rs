//! Shows what an import would change, for `--dry-run`.

use std::collections::BTreeMap;
use std::time::SystemTime;

use futures_util::{StreamExt, stream};
use mokv_client::{Client, Error, Pair};
use tokio::sync::mpsc;

use super::check::NO_REVISION;
use super::record::{BadLine, Record};
use crate::exit::Failure;
use crate::output::pair::line_key_of_bytes;
use crate::output::{self, counted, note};

/// Maximum number of concurrent reads. It is lower than for writes, because the size of a stored value is unknown.
const READS_MAX: usize = 64;

/// Compares each record with its stored key, and prints the keys that differ. Fails if a line is invalid.
pub(super) async fn print(
    client: &Client,
    mut records: mpsc::Receiver<Result<Record, BadLine>>,
    in_flight_max: usize,
) -> Result<(), Failure> {
    let with_stored = async |record: Result<Record, BadLine>| {
        let record = record?;
        match stored(client, &record.pair.key).await {
            Err(Error::Invalid(reason)) => Err(BadLine { line: record.line, reason }),
            stored => Ok((record.pair, stored)),
        }
    };
    let mut compared =
        stream::poll_fn(|context| records.poll_recv(context)).map(with_stored).buffered(in_flight_max.min(READS_MAX));
    // An import keeps the last record of a key, so a later record replaces the verdict on an earlier one.
    let (mut signs, mut leased, mut expired, mut invalid) = (BTreeMap::new(), 0, 0, 0);
    while let Some(next) = compared.next().await {
        let (new, stored) = match next {
            Ok((new, stored)) => (new, stored?),
            Err(BadLine { line, reason }) => {
                note(format_args!("line {line}: {reason}"));
                invalid += 1;
                continue;
            }
        };
        let sign = match stored {
            _ if new.is_leased => {
                leased += 1;
                continue;
            }
            _ if new.has_expired(SystemTime::now()) => {
                expired += 1;
                continue;
            }
            None => '+',
            Some(old) if old.value == new.value && !new.expires() && old.ttl.is_none() && old.lease_id.is_none() => '=',
            Some(_) => '~',
        };
        signs.insert(new.key, sign);
    }
    for (key, sign) in signs.iter().filter(|(_, sign)| **sign != '=') {
        output::line(format_args!("{sign} {}", line_key_of_bytes(key)))?;
    }
    let [added, changed, equal] = ['+', '~', '='].map(|kind| signs.values().filter(|sign| **sign == kind).count());
    note(format_args!("dry run, nothing was written: {added} added, {changed} changed, {equal} unchanged"));
    if expired > 0 {
        note(format_args!("would skip {} that expired before the import", counted(expired, "pair")));
    }
    if leased > 0 {
        note(format_args!("would skip {} attached to a lease", counted(leased, "pair")));
    }
    if invalid == 0 {
        Ok(())
    } else {
        Err(Failure::error(format!("{} would not be imported", counted(invalid, "line"))))
    }
}

async fn stored(client: &Client, key: &[u8]) -> Result<Option<Pair>, Error> {
    match str::from_utf8(key) {
        Ok(key) => client.get(key).await,
        // The client's `get` does not accept a binary key, but `set_binary` does. So send a write whose condition
        // always fails. It returns the current pair and changes nothing.
        Err(_) => Ok(client.set_binary(key, "").if_revision(NO_REVISION).previous().await?.previous),
    }
}
