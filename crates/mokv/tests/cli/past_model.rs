//! A seeded model test of the past. It drives a real node through writes, syncs, undos, purges, rollbacks and restores.
//!
//! - Each answer about the past equals a plain record, or is a refusal. No answer has a purged value.
//! - A directory under `mokv pull --watch` always becomes equal to its prefix.
//!
//! `make past-model SEEDS=2000` runs many seeds, and `make past-model SEED=7` repeats the steps of one.

#![allow(clippy::print_stderr)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::UNIX_EPOCH;
use std::{env, fs, thread};

use base64::prelude::{BASE64_STANDARD, Engine};
use mokv_client::{Client, Error, KeyRange, Moment};
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::runtime::{Builder, Runtime};

use crate::cli::formats::copy;
use crate::cli::from_etcd::post;
use crate::cli::{WAIT_MAX, free_ports, mokv, run, wait_until};
use crate::support::child::{Killed, Pipe};
use crate::support::dev::directory;
use crate::support::server::Server;

const KEYS: [&str; 4] = ["c/a1", "c/a2", "c/b", "c/c"];
const PREFIXES: [&str; 2] = ["c/", "c/a"];
const STEPS: usize = 40;
const THREADS: usize = 8;

/// Each key's value, and whether it has a TTL. Every new value is a higher number.
type State = BTreeMap<String, (u64, bool)>;

/// Everything that goes back when the cluster does.
#[derive(Debug, Clone, Default)]
struct Point {
    state: State,
    /// Each key's last value that differs from the current one.
    previous: BTreeMap<&'static str, Option<u64>>,
    purged: BTreeSet<u64>,
    /// The purged values that are current again. They count as purged once they are replaced.
    revived: BTreeSet<u64>,
    /// The number of values so far.
    values: u64,
}

/// Numbers of answers and refusals, over all seeds.
#[derive(Debug, Default)]
struct Tally {
    answers: AtomicU64,
    refusals: AtomicU64,
}

struct World<'a> {
    seed: u64,
    rng: SmallRng,
    dir: &'a Path,
    port: u16,
    runtime: &'a Runtime,
    has_backup: bool,
    server: Option<Server>,
    client: Client,
    now: Point,
    /// The key of each value.
    key_of: Vec<&'static str>,
    by_revision: BTreeMap<u64, Point>,
    by_time: BTreeMap<u64, State>,
    /// The record at each image of the disk, by the image's directory.
    images: BTreeMap<String, (Point, BTreeMap<u64, Point>)>,
    steps: Vec<String>,
}

impl Drop for World<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let pull = fs::read_to_string(self.path("pull.log")).unwrap_or_default();
            eprintln!("{}\n{pull}repeat with: make past-model SEED={}", self.steps.join("\n"), self.seed);
        }
    }
}

#[test]
fn the_past_equals_a_plain_record_and_pulled_files_converge() {
    let number = |name| env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = number("MOKV_MODEL_SEED").map_or(0..number("MOKV_MODEL_SEEDS").unwrap_or(8), |seed| seed..seed + 1);
    let (next, tally) = (AtomicU64::new(seeds.start), Tally::default());
    let work = || {
        let (port, runtime) =
            (free_ports(4), Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime"));
        while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| seeds.contains(seed)) {
            World::new(seed, directory().path(), port, &runtime).run(&tally);
        }
    };
    thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    eprintln!("seeds {seeds:?}: {tally:?}");
    assert!(
        tally.answers.into_inner() > tally.refusals.into_inner() || seeds.count() == 1,
        "most questions were refused"
    );
}

fn number(value: &[u8]) -> u64 {
    String::from_utf8_lossy(value).parse().expect("a number")
}

/// Waits until the clock shows a new millisecond, and returns it.
fn tick() -> u64 {
    let now = || UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64;
    let before = now();
    while now() == before {
        thread::sleep(std::time::Duration::from_millis(1));
    }
    now()
}

impl<'a> World<'a> {
    fn new(seed: u64, dir: &'a Path, port: u16, runtime: &'a Runtime) -> Self {
        let client = Client::connect(&format!("127.0.0.1:{}", port + 1)).expect("an address").with_timeout(WAIT_MAX);
        let (now, key_of, by_revision, by_time, images, steps) = Default::default();
        let (rng, has_backup) = (SmallRng::seed_from_u64(seed), seed % 4 != 3);
        Self {
            seed,
            rng,
            dir,
            port,
            runtime,
            has_backup,
            server: None,
            client,
            now,
            key_of,
            by_revision,
            by_time,
            images,
            steps,
        }
    }

    fn run(mut self, tally: &Tally) {
        self.start(&[]);
        if self.rng.random_bool(0.7) {
            self.change_rule("c/");
        }
        self.sync();
        let mut pull = mokv(&["pull", "c/", &self.path("pulled"), "--watch", "--endpoints", self.server().endpoint()]);
        let _pull =
            Killed::spawn(pull.stdout(Stdio::null()).stderr(fs::File::create(self.path("pull.log")).expect("a file")));
        self.await_files();
        for _ in 0..STEPS {
            self.step();
            self.record();
            for _ in 0..3 {
                if self.question() { &tally.answers } else { &tally.refusals }.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.await_files();
        self.stop();
    }

    fn step(&mut self) {
        let (key, prefix) = (self.pick(KEYS), self.pick(PREFIXES));
        match self.rng.random_range(0..40) {
            0..14 => self.write(key),
            14..17 => {
                self.ask(&["delete", key]);
                self.set(key, None);
            }
            17 => {
                self.ask(&["ttl", key, "1h"]);
                self.set(key, self.value(key).map(|value| (value, true)));
            }
            18..21 => self.sync(),
            21..24 => self.undo(key),
            24..26 => self.restore_prefix(),
            26 => self.purge(key),
            27..29 => self.change_rule(prefix),
            29..32 => self.compact(),
            32..35 => self.take_image(),
            35..37 => self.roll_back(),
            37..39 => self.restore_cluster(),
            _ => {
                self.await_files();
                self.value(key)
                    .inspect(|_| fs::write(self.dir.join("pulled").join(&key[2..]), "local").expect("written"));
                self.await_files();
            }
        }
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> T {
        choices.into_iter().choose(&mut self.rng).expect("a choice")
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn server(&self) -> &Server {
        self.server.as_ref().expect("a running node")
    }

    fn ask(&mut self, args: &[&str]) -> crate::cli::Ended {
        let ended = self.server().ask(args);
        self.steps.push(format!("{}: exit code {} {}", args.join(" "), ended.code, ended.err.replace('\n', "; ")));
        ended
    }

    fn start(&mut self, more: &[&str]) {
        let (redis, backups) = ((self.port + 3).to_string(), self.path("backups"));
        let backup: &[&str] =
            if self.has_backup { &["--backup-to", &backups, "--backup-interval", "100ms"] } else { &[] };
        let args = [&["--bootstrap", "--redis-port", &redis, "--log-segment-size", "64KiB"], backup, more].concat();
        self.server = Some(Server::start_at(self.port, &self.dir.join("data"), &args, &[]));
        wait_until("the node is ready", || self.server().is_ready());
        self.client = self.client.start_over();
    }

    fn stop(&mut self) {
        self.client = self.client.start_over();
        self.server.take().expect("a running node").stop();
    }

    fn value(&self, key: &str) -> Option<u64> {
        self.now.state.get(key).map(|(value, _)| *value)
    }

    /// Returns a new value for `key`, or sometimes its current one.
    fn next_value(&mut self, key: &'static str) -> u64 {
        self.key_of.push(key);
        self.now.values = self.key_of.len() as u64;
        let repeats = self.rng.random_bool(0.3);
        self.value(key).filter(|_| repeats).unwrap_or(self.now.values - 1)
    }

    fn set(&mut self, key: &'static str, content: Option<(u64, bool)>) {
        if self.value(key) != content.map(|(value, _)| value) {
            self.now.previous.insert(key, self.value(key));
            let replaced = self.value(key).and_then(|value| self.now.revived.take(&value));
            self.now.purged.extend(replaced);
        }
        self.now.state.remove(key);
        self.now.state.extend(content.map(|content| (key.to_owned(), content)));
    }

    fn list(&self) -> (u64, State) {
        self.runtime.block_on(async {
            let list = self.client.list(KeyRange::prefix("c/")).await.expect("a list");
            let (revision, pairs) = (list.revision().expect("a revision"), list.all().await.expect("pairs"));
            (revision, pairs.into_iter().map(|pair| (pair.key, (number(&pair.value), pair.ttl.is_some()))).collect())
        })
    }

    /// Checks the present state, and adds it to the record.
    fn record(&mut self) {
        let ((revision, state), time_ms) = (self.list(), tick());
        tick();
        self.steps.push(format!("  revision {revision} at {time_ms}: {state:?}"));
        assert_eq!(state, self.now.state);
        self.by_revision.entry(revision).or_insert_with(|| self.now.clone());
        self.by_time.insert(time_ms, state);
    }

    fn moment(&mut self) -> (Moment, State) {
        let (revision, point) = self.pick(self.by_revision.clone());
        match self.by_time.iter().choose(&mut self.rng).filter(|_| self.rng.random_bool(0.5)) {
            Some((time_ms, state)) => (Moment::TimeMs(*time_ms), state.clone()),
            None => (Moment::Revision(revision), point.state),
        }
    }

    /// Asks what a key or a prefix held at some moment. Returns `false` for a refusal.
    fn question(&mut self) -> bool {
        let ((moment, mut expected), keys) = (self.moment(), self.pick([&KEYS[..], &PREFIXES, &PREFIXES].concat()));
        let answer = match KEYS.contains(&keys) {
            true => self.runtime.block_on(self.client.recall_key(keys, moment)),
            false => self.runtime.block_on(self.client.recall(keys, moment)),
        };
        if matches!(answer, Err(Error::Refused(_) | Error::Invalid(_))) {
            return false;
        }
        let past = answer.expect("an answer or a refusal");
        expected.retain(|key, _| key.starts_with(keys) && !past.purged.iter().any(|purged| purged == key));
        let found = past
            .pairs
            .iter()
            .map(|pair| (String::from_utf8_lossy(&pair.key).into_owned(), (number(&pair.value), pair.ends)));
        assert_eq!(found.collect::<State>(), expected, "{keys} at {moment:?}");
        assert!(
            expected.values().all(|(value, _)| !self.now.purged.contains(value)),
            "{keys} at {moment:?} has a purged value"
        );
        past.purged.is_empty()
    }

    fn write(&mut self, key: &'static str) {
        let (number, api) = (self.next_value(key), self.pick(["gRPC", "etcd", "HTTP", "Redis"]));
        let value = number.to_string();
        self.steps.push(format!("set {key} {value} over {api}"));
        let send = |port: u16, request: String, success: &str| {
            let mut stream = Pipe::new(TcpStream::connect(("127.0.0.1", port)).expect("a listener"), "the node");
            let mut answer = vec![0; success.len()];
            stream.write_all(request.as_bytes()).and_then(|()| stream.read_exact(&mut answer)).expect("an answer");
            assert_eq!(String::from_utf8_lossy(&answer), success, "the write was not acknowledged");
        };
        match api {
            "gRPC" => drop(self.runtime.block_on(self.client.set(key, value).into_future()).expect("written")),
            "etcd" => {
                let [key, value] = [key, &value].map(|text| BASE64_STANDARD.encode(text));
                post(self.server().endpoint(), "/v3/kv/put", &format!(r#"{{"key":"{key}","value":"{value}"}}"#));
            }
            "HTTP" => send(
                self.port + 1,
                format!(
                    "PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{value}",
                    value.len()
                ),
                "HTTP/1.1 20",
            ),
            _ => send(self.port + 3, format!("SET {key} {value}\r\n"), "+OK\r\n"),
        }
        self.set(key, Some((number, false)));
    }

    /// Syncs a directory, and sometimes runs the printed command that undoes it.
    fn sync(&mut self) {
        // A purge that is repeated after a rollback must not come between the sync and its undo.
        wait_until("the backup has begun", || !self.has_backup || self.server().ask(&["backup", "status"]).code == 0);
        let warns_of_revived = self.server().ask(&["backup", "status"]).out.contains("may be current again");
        assert!(warns_of_revived || self.now.revived.is_empty(), "no warning of {:?}", self.now.revived);
        let (source, before, missing) = (directory(), self.now.state.clone(), self.pick(KEYS));
        for key in KEYS {
            if key == missing && before.get(key).is_some_and(|(_, expires)| *expires) {
                continue;
            }
            let value = (key != missing).then(|| self.next_value(key));
            value.inspect(|value| fs::write(source.path().join(&key[2..]), value.to_string()).expect("written"));
            self.set(key, value.map(|value| (value, false)));
        }
        let synced = self.ask(&["sync", source.path().to_str().expect("UTF-8"), "c/", "--delete"]);
        self.record();
        if self.rng.random_bool(0.3) && !before.is_empty() && before != self.now.state {
            let undo = synced.err.lines().find_map(|line| line.strip_prefix("to undo: mokv ")).expect("a command");
            let undone = run(&undo.split(' ').chain(["--yes"]).collect::<Vec<_>>());
            // Only a sync that has purged a revived value may be impossible to undo.
            let has_purged = warns_of_revived && undone.err.contains("because of a purge");
            assert!(!has_purged || synced.err.contains("the undo may be incomplete"), "{}", synced.err);
            assert_eq!(undone.code, if has_purged { 5 } else { 0 }, "{undo}: {}", undone.err);
            let is_restored = |key: &&str| !has_purged || !undone.err.contains(&format!("  {key}\n"));
            KEYS.into_iter().filter(is_restored).for_each(|key| self.set(key, before.get(key).copied()));
        }
    }

    /// Expects `state`, except for keys with a TTL and those that the command's `notes` name as skipped.
    fn expect_restored(&mut self, state: &State, notes: &str) {
        for key in KEYS {
            let expires =
                [state, &self.now.state].iter().any(|state| state.get(key).is_some_and(|(_, expires)| *expires));
            if !expires && !notes.contains(&format!("  {key}\n")) {
                self.set(key, state.get(key).copied());
            }
        }
    }

    fn restore_prefix(&mut self) {
        let (revision, point) = self.pick(self.by_revision.clone());
        let ended = self.ask(&["restore", "--prefix", "c/", "--exact", "--yes", "--revision", &revision.to_string()]);
        if ended.code == 0 || ended.err.contains("could not be restored") {
            self.expect_restored(&point.state, if ended.code == 0 { "" } else { &ended.err });
        }
    }

    fn undo(&mut self, key: &'static str) {
        if self.ask(&["undo", key, "--no-ttl"]).code == 0 {
            // If the key has had only one value, a change of its TTL is undone instead.
            let had_ttl = |value: &u64| {
                self.by_time
                    .values()
                    .chain(self.by_revision.values().map(|point| &point.state))
                    .any(|state| state.get(key) == Some(&(*value, true)))
            };
            let kept = self.value(key).filter(|value| had_ttl(value) && self.list().1.contains_key(key));
            self.set(key, self.now.previous[key].or(kept).map(|value| (value, false)));
        }
    }

    fn purge(&mut self, key: &'static str) {
        if self.ask(&["history", key, "--purge", "--yes"]).code == 0 {
            let current = self.value(key);
            let earlier = (0..).zip(&self.key_of).filter(|(value, of)| **of == key && Some(*value) != current);
            self.now.purged.extend(earlier.map(|(value, _)| value));
        }
    }

    fn change_rule(&mut self, prefix: &str) {
        match self.pick(["remove", "1", "2", "5", "20"]) {
            "remove" => self.ask(&["prefix", "remove", prefix, "--yes"]),
            count => self.ask(&["prefix", "set", prefix, "--keep-versions", count, "--yes"]),
        };
    }

    /// Compacts as etcd's clients do, and empties the shared history by purging another key.
    fn compact(&mut self) {
        self.steps.push("compact".into());
        let revision = self.runtime.block_on(self.client.set("other", "").into_future()).expect("written").revision;
        post(self.server().endpoint(), "/v3/kv/compaction", &format!(r#"{{"revision":{revision}}}"#));
        self.runtime.block_on(self.client.purge_versions("other")).expect("purged");
    }

    /// Copies the disk of the node, which is paused, killed or stopped for that.
    fn take_image(&mut self) {
        let (image, how) =
            (self.path(&format!("image-{}", self.steps.len())), self.pick(["paused", "killed", "stopped"]));
        self.steps.push(format!("take {image} of the {how} node"));
        if how == "stopped" {
            self.stop();
        } else {
            self.server().child.pause();
        }
        copy(&self.dir.join("data"), Path::new(&image));
        self.images.insert(image, (self.now.clone(), self.by_revision.clone()));
        if how == "paused" {
            return self.server().signal(Signal::CONT);
        }
        if let Some(mut server) = self.server.take() {
            server.child.kill().and_then(|()| server.child.wait()).expect("killed");
        }
        self.start(&[]);
    }

    /// Returns to `point`. With a backup, values stay purged, or are revived if they are current at `point`.
    fn go_back(&mut self, mut point: Point) {
        let is_current = |value: u64| point.state.values().any(|(current, _)| *current == value);
        for value in self.now.purged.union(&self.now.revived).filter(|_| self.has_backup) {
            if is_current(*value) { &mut point.revived } else { &mut point.purged }.insert(*value);
        }
        point.purged.extend(self.now.purged.range(point.values..));
        self.now = Point { values: self.now.values, ..point };
    }

    fn roll_back(&mut self) {
        let Some((image, (point, by_revision))) = self.images.clone().into_iter().choose(&mut self.rng) else { return };
        self.steps.push(format!("roll back to {image}"));
        self.stop();
        fs::remove_dir_all(self.path("data")).expect("removed");
        copy(Path::new(&image), &self.dir.join("data"));
        self.go_back(point);
        self.by_revision = by_revision;
        // Without a backup, nothing is left that knows of the lost period.
        self.by_time.retain(|_, _| self.has_backup);
        self.start(&[]);
    }

    fn restore_cluster(&mut self) {
        let (data, source) = (self.path("data"), self.path(if self.has_backup { "backups" } else { "snapshot" }));
        let save: &[&str] =
            if self.has_backup { &["backup", "verify"] } else { &["snapshot", "save", &source, "--force"] };
        assert_eq!(self.ask(save).code, 0);
        self.stop();
        self.images.clear();
        fs::remove_dir_all(&data).expect("removed");
        let (how, (revision, point)) =
            (self.pick(["restore-from", "earlier", "latest"]), self.pick(self.by_revision.clone()));
        self.steps.push(format!("restore the cluster: {how} ({revision})"));
        let restore = |more: &[&str]| {
            run(&[&["snapshot", "restore", &source, "--data-dir", &data, "--name", "n"], more].concat())
        };
        let earlier = (how == "earlier" && self.has_backup).then(|| restore(&["--revision", &revision.to_string()]));
        match earlier.filter(|ended| ended.code == 0) {
            None if how == "restore-from" && self.has_backup => return self.start(&["--restore-from", &source]),
            Some(ended) => {
                let purged = &self.now.purged - &point.revived;
                self.go_back(point);
                let is_left_out =
                    |key: &&str| ended.err.lines().any(|line| line.contains(key) && line.contains("left out"));
                KEYS.into_iter().filter(is_left_out).for_each(|key| self.set(key, None));
                assert!(self.now.state.values().all(|(value, _)| !purged.contains(value)), "a purged value is current");
            }
            None => assert_eq!(Some(restore(&[])).filter(|ended| ended.code != 0).map(|ended| ended.err), None),
        }
        self.start(&[]);
    }

    fn await_files(&self) {
        let pulled = self.dir.join("pulled");
        let is_equal = |key: &&str| {
            fs::read_to_string(pulled.join(&key[2..])).ok() == self.value(key).map(|value| value.to_string())
        };
        let count = || fs::read_dir(&pulled).into_iter().flatten().count();
        wait_until("the files equal the keys", || KEYS.iter().all(is_equal) && count() == self.now.state.len());
    }
}
