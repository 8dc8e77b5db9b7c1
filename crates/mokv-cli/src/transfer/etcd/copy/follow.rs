//! Mirrors the source's changes after a copy, until the user stops it.

use std::collections::BTreeMap;
use std::convert::Infallible;

use mokv_proto::etcd::mvccpb::Event;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::StreamExt;

use super::{Copy, LEASES_INTERVAL, Write};
use crate::exit::Failure;
use crate::output::note;
use crate::process::signals::Signals;
use crate::transfer::etcd::remote::RETRY_PAUSE;

impl Copy {
    /// Mirrors all changes after `revision` to the target cluster until a signal is received, then runs a final full
    /// sync.
    pub(crate) async fn follow(&mut self, mut revision: i64, signals: &mut Signals) -> Result<(), Failure> {
        let name = self.from.name;
        note(format_args!(
            "following {name}'s changes: switch your clients over, then press Ctrl-C once all writes to {name} have stopped"
        ));
        // A signal may interrupt a write. The final comparison then finds out whether that write took effect.
        tokio::select! {
            biased;
            _ = signals.next() => {}
            Err(failure) = self.mirror(&mut revision) => return Err(failure),
        }
        note("running a final comparison of both clusters; press Ctrl-C again to skip it");
        let compare = async {
            let revision = self.copy("compared").await?;
            self.finish().await.map(|()| revision)
        };
        tokio::select! {
            biased;
            compared = compare => {
                note(format_args!("stopped: all data from {name} has been copied, up to revision {}", compared?));
            }
            _ = signals.next() => note(format_args!("stopped at {name}'s revision {revision}; the final comparison was skipped")),
        }
        self.to.ledger.save()
    }

    /// Mirrors changes until an error occurs. Keeps `revision` at the last revision that was copied.
    async fn mirror(&mut self, revision: &mut i64) -> Result<Infallible, Failure> {
        loop {
            if let Some(reason) = self.watch(revision).await? {
                note(format_args!("{reason}: starting a full sync"));
                *revision = self.copy("copied").await?;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Mirrors the changes of one watch until it ends. If a full sync is needed, returns the reason.
    async fn watch(&mut self, revision: &mut i64) -> Result<Option<String>, Failure> {
        let name = self.from.name;
        let mut watch = self.from.watch(self.range.clone(), *revision + 1).await?;
        let mut leases_due = Instant::now();
        loop {
            let answer = tokio::select! {
                biased;
                () = sleep_until(leases_due) => {
                    self.replace_lingering().await?;
                    if self.compare_leases().await? {
                        return Ok(Some("leases expired while they could not be renewed".into()));
                    }
                    // Count the interval from now, so that a slow comparison of leases cannot starve the watch.
                    leases_due = Instant::now() + LEASES_INTERVAL;
                    continue;
                }
                answer = watch.next() => answer,
            };
            let Some(Ok(answer)) = answer else { return Ok(None) };
            if answer.compact_revision > 0 {
                return Ok(Some(format!("{name} compacted changes before they were copied")));
            }
            if answer.canceled && answer.cancel_reason.contains("invalid auth token") {
                // A read gets a new token, or fails if the password has changed.
                return self.from.header(self.range.0.clone()).await.map(|_| None);
            }
            if answer.canceled {
                return Err(Failure::error(format!("{name} cancelled the watch: {}", answer.cancel_reason)));
            }
            let newest = answer.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision)).max();
            self.apply(answer.events).await?;
            *revision = newest.unwrap_or(*revision);
        }
    }

    async fn apply(&mut self, events: Vec<Event>) -> Result<(), Failure> {
        // Keep only the last change to each key.
        let changes = events.into_iter().filter_map(|event| {
            let pair = event.kv?;
            Some((pair.key.clone(), (event.r#type == 0).then_some(pair)))
        });
        let mut writes = Vec::new();
        for (key, pair) in changes.collect::<BTreeMap<_, _>>() {
            if let Some(waiting) = self.lingering.get_mut(&key) {
                *waiting = pair;
                continue;
            }
            let expected = self.to.ledger.get(&key).map_or(0, |copied| copied.target_revision);
            writes.extend(self.prepare(Write { key, pair, expected }).await?);
        }
        self.to.write(writes).await
    }
}
