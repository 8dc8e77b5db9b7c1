//! Tests a restore from a backup that is still growing.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use mokv_raft::snapshot::codec::Encoder;
use mokv_raft::types::{Entry, log_id};
use mokv_store::command::{self, Batch, BatchTime, Group};
use mokv_store::{Position, Store};
use openraft::EntryPayload;

use super::load::load;
use crate::Moment;
use crate::format::names::{BaseName, LogName, PartName};
use crate::format::object::{PartWriter, encode_log};
use crate::target::{Target, TargetFuture};

const PART: PartName =
    PartName { base: BaseName { index: 1, revision: 0, time_ms: 10, random: 0 }, number: 0, is_last: true };
const LOG: LogName = LogName { last: 2, first: 2, revision: 1, time_ms: 30, random: 0 };

/// A backup whose only log object appears once its snapshot has been downloaded.
#[derive(Debug)]
struct Growing {
    part: Bytes,
    log: Bytes,
    has_log: AtomicBool,
}

impl Target for Growing {
    fn name(&self) -> String {
        "growing".into()
    }

    fn list<'a>(&'a self, folder: &'a str, _: &'a str) -> TargetFuture<'a, Vec<String>> {
        Box::pin(async move {
            Ok(match folder {
                "base" => vec![PART.to_string()],
                "log" if self.has_log.load(Ordering::Relaxed) => vec![LOG.to_string()],
                _ => Vec::new(),
            })
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes> {
        self.has_log.store(true, Ordering::Relaxed);
        Box::pin(async move { Ok(if name.starts_with("base") { self.part.clone() } else { self.log.clone() }) })
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        unreachable!("the folder is given")
    }

    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> TargetFuture<'a, ()> {
        unreachable!("a restore only reads")
    }

    fn delete<'a>(&'a self, _: &'a str) -> TargetFuture<'a, ()> {
        unreachable!("a restore only reads")
    }
}

#[tokio::test]
async fn a_restore_to_a_time_leaves_out_later_writes_that_are_uploaded_meanwhile() {
    let (store, mut part) = (Store::new(), PartWriter::default());
    store.apply_blank(Position { term: 1, index: 1 });
    let head = store.checkpoint().expect("a state").head("cluster");
    part.push(&Encoder::new(&head).expect("a head").finish()).expect("a snapshot");
    let time = BatchTime { wall_ms: LOG.time_ms, ..BatchTime::default() };
    let payload = EntryPayload::Normal(Batch::of_groups(&[Group::new([&command::set("k", "v")])], time));
    let log = encode_log(None, &[Entry { log_id: log_id(1, 2), payload }], None).expect("an object");
    let target = Growing { part: part.finish().expect("a part"), log, has_log: AtomicBool::new(false) };
    for (time_ms, revision) in [(20, 0), (30, 1)] {
        assert_eq!(load(&target, "", Moment::Time(time_ms)).await.expect("a restore").store.revision(), revision);
    }
}
