//! Tests that `mokv pull --watch` and `mokv run` converge, whatever happens to the cluster, the files or the command.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::cli::backup_repair::{Site, store};
use crate::cli::terminal::terminal;
use crate::cli::{free_ports, mokv, run, wait_until};
use crate::support::child::{Command, Killed};
use crate::support::dev::directory;
use crate::support::server::Server;

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

pub(super) fn await_content(file: &Path, content: &str) {
    wait_until(content, || fs::read_to_string(file).is_ok_and(|found| found == content));
}

#[test]
fn a_restored_cluster_is_followed_and_any_other_is_not() {
    let (dir, port) = (directory(), free_ports(3));
    let [out, snapshot, restored, seen] = ["out", "snapshot", "restored", "seen"].map(|name| dir.path().join(name));
    let start = |name: &str| Server::start_at(port, &dir.path().join(name), &["--bootstrap"], &[]);
    let server = start("first");
    server.say(&["set", "c/A", "saved"]);
    server.say(&["snapshot", "save", text(&snapshot)]);
    server.say(&["set", "c/A", "later"]);
    let script = format!("echo $A >>{}; exec sleep 600", text(&seen));
    let mut followers = [
        server.begin(&["pull", "c/", text(&out), "--watch"]),
        server.begin(&["run", "--prefix", "c/", "--restart", "--", "sh", "-c", &script]),
    ];
    await_content(&out.join("A"), "later");
    await_content(&seen, "later\n");
    server.stop();

    let server = start("other");
    server.say(&["set", "c/B", "foreign"]);
    followers.iter_mut().for_each(|follower| follower.wait_for("the old values stay in use"));
    assert!(out.join("A").exists() && !out.join("B").exists());
    server.stop();

    assert_eq!(run(&["snapshot", "restore", text(&snapshot), "--data-dir", text(&restored), "--name", "n"]).code, 0);
    let server = start("restored");
    await_content(&out.join("A"), "saved");
    await_content(&seen, "later\nsaved\n");
    server.stop();

    // The cluster that was replaced counts as any other.
    let server = start("first");
    followers.iter_mut().for_each(|follower| follower.wait_for("the old values stay in use"));
    assert_eq!(fs::read_to_string(out.join("A")).expect("a file"), "saved");
    server.stop();
}

#[test]
fn a_restored_cluster_is_followed_although_another_endpoint_stays_dead() {
    let (dir, port) = (directory(), free_ports(4));
    let [out, snapshot, restored] = ["out", "snapshot", "restored"].map(|name| dir.path().join(name));
    let server = Server::start_at(port, &dir.path().join("first"), &["--bootstrap"], &[]);
    server.say(&["set", "c/a", "saved"]);
    server.say(&["snapshot", "save", text(&snapshot)]);
    server.say(&["set", "c/a", "later"]);
    let endpoints = format!("{},127.0.0.1:{}", server.endpoint(), port + 3);
    let _pull = server.begin(&["pull", "c/", text(&out), "--watch", "--endpoints", &endpoints]);
    await_content(&out.join("a"), "later");
    server.stop();
    assert_eq!(run(&["snapshot", "restore", text(&snapshot), "--data-dir", text(&restored), "--name", "n"]).code, 0);
    let server = Server::start_at(port, &restored, &[], &[]);
    await_content(&out.join("a"), "saved");
    server.stop();
}

#[test]
fn an_outage_does_not_lead_back_to_the_cluster_that_was_replaced() {
    let (dir, port) = (directory(), free_ports(6));
    let [out, snapshot, old, new] = ["out", "snapshot", "old", "new"].map(|name| dir.path().join(name));
    let server = Server::start_at(port, &old, &["--bootstrap"], &[]);
    server.say(&["set", "c/a", "old"]);
    server.say(&["snapshot", "save", text(&snapshot)]);
    let old_endpoint = server.endpoint().to_owned();
    server.stop();
    assert_eq!(run(&["snapshot", "restore", text(&snapshot), "--data-dir", text(&new), "--name", "n"]).code, 0);
    let restored = Server::start_at(port + 3, &new, &[], &[]);
    restored.say(&["set", "c/a", "new"]);
    let endpoints = format!("{old_endpoint},{}", restored.endpoint());
    let mut pulls = ["c/", "empty/"]
        .map(|prefix| restored.begin(&["pull", prefix, text(&out), "--watch", "--endpoints", &endpoints]));
    pulls.iter_mut().for_each(|pull| pull.wait_for("removed 0"));
    let replaced = Server::start_at(port, &old, &[], &[]);
    restored.stop();
    pulls.iter_mut().for_each(|pull| pull.wait_for("the old values stay in use"));
    let restored = Server::start_at(port + 3, &new, &[], &[]);
    restored.say(&["set", "c/a", "newest"]);
    await_content(&out.join("a"), "newest");

    // The same holds if the older cluster takes the address of the restored one.
    [replaced, restored].into_iter().for_each(Server::stop);
    let replaced = Server::start_at(port + 3, &old, &[], &[]);
    pulls[0].wait_for("now answers at these addresses");
    assert_eq!(fs::read_to_string(out.join("a")).expect("a file"), "newest");
    replaced.stop();
}

#[test]
fn an_outage_does_not_lead_to_a_test_copy_among_the_endpoints() {
    let (dir, port) = (directory(), free_ports(6));
    let [out, snapshot, first, copy, new] =
        ["out", "snapshot", "first", "copy", "new"].map(|name| dir.path().join(name));
    let restore = |to: &Path, port| {
        assert_eq!(run(&["snapshot", "restore", text(&snapshot), "--data-dir", text(to), "--name", "n"]).code, 0);
        Server::start_at(port, to, &[], &[])
    };
    let server = Server::start_at(port, &first, &["--bootstrap"], &[]);
    server.say(&["set", "c/a", "saved"]);
    server.say(&["snapshot", "save", text(&snapshot)]);
    server.say(&["set", "c/a", "later"]);
    let endpoints = format!("127.0.0.1:{},{}", port + 4, server.endpoint());
    let mut pull = server.begin(&["pull", "c/", text(&out), "--watch", "--endpoints", &endpoints]);
    await_content(&out.join("a"), "later");
    let copy = restore(&copy, port + 3);
    assert!(endpoints.starts_with(copy.endpoint()));
    copy.say(&["set", "c/a", "test"]);
    server.stop();
    pull.wait_for("an endpoint that the first one never had");
    assert_eq!(fs::read_to_string(out.join("a")).expect("a file"), "later");

    let restored = restore(&new, port);
    await_content(&out.join("a"), "saved");
    [copy, restored].into_iter().for_each(Server::stop);
}

#[test]
fn a_restored_cluster_is_followed_under_another_name_and_beside_a_stranger() {
    let (site, port) = (Site::new(), free_ports(9));
    let [out, snapshot, restored] = ["out", "snapshot", "restored"].map(|name| site.path(name));
    let [first, second, third] = site.start_three(port, "disks");
    store(&first, "c/a");
    first.say(&["set", "c/a", "saved"]);
    first.say(&["snapshot", "save", text(&snapshot)]);
    let endpoints = [&first, &second, &third].map(|node| node.endpoint().replace("127.0.0.1", "localhost")).join(",");
    third.stop();
    store(&first, "c/lost");
    let _pull = first.begin(&["pull", "c/", text(&out), "--watch", "--timeout", "3s", "--endpoints", &endpoints]);
    wait_until("the first pull", || out.join("lost").exists());
    [first, second].into_iter().for_each(Server::stop);
    let stranger = Server::start_at(port, &site.path("stranger"), &["--bootstrap"], &[]);
    assert_eq!(run(&["snapshot", "restore", text(&snapshot), "--data-dir", text(&restored), "--name", "n"]).code, 0);
    let restored = Server::start_at(port + 6, &restored, &[], &[]);
    restored.say(&["set", "c/a", "restored"]);
    await_content(&out.join("a"), "restored");
    [stranger, restored].into_iter().for_each(Server::stop);
}

#[test]
fn pull_skips_undone_values_and_outlives_a_hung_command_and_sighup() {
    let (server, dir) = (Server::start(), directory());
    let (out, seen) = (dir.path().join("out"), dir.path().join("seen"));
    server.say(&["set", "c/a", "hang"]);
    let script = format!("cd {}; cat out/a >>seen; ! grep -q hang out/a || exec sleep 600", text(dir.path()));
    let mut pull =
        server.begin(&["pull", "c/", text(&out), "--watch", "--command-timeout", "1s", "--", "sh", "-c", &script]);
    pull.wait_for("was stopped");
    pull.signal(Signal::STOP);
    for value in ["bad", "good"] {
        server.say(&["set", "c/a", value]);
    }
    pull.signal(Signal::HUP);
    pull.signal(Signal::CONT);
    await_content(&out.join("a"), "good");
    assert!(!fs::read_to_string(seen).expect("a file").contains("bad"));
    server.stop();
}

#[test]
fn files_that_fail_the_check_never_replace_good_ones() {
    let (server, dir) = (Server::start(), directory());
    let (file, args) = (dir.path().join("a"), ["pull", "c/", text(dir.path()), "--check", "grep -q good a"]);
    server.say(&["set", "c/a", "good"]);
    let mut pull = server.begin(&[&args[..], &["--watch"]].concat());
    await_content(&file, "good");
    server.say(&["set", "c/a", "bad"]);
    pull.wait_for("the check failed at revision 2");
    assert_eq!((server.ask(&args).code, fs::read_to_string(&file).expect("a file")), (5, "good".into()));
    fs::write(&file, "local").expect("written");
    await_content(&file, "good");
    server.say(&["set", "c/a", "good again"]);
    await_content(&file, "good again");
    server.stop();
}

#[test]
fn a_key_that_is_deleted_before_the_first_check_passes_loses_its_file() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["set", "c/a", "bad"]);
    server.say(&["set", "c/gone", "old"]);
    server.say(&["set", "c/edited", "old"]);
    server.say(&["pull", "c/", text(dir.path())]);
    server.say(&["set", "c/local", "never pulled"]);
    fs::write(dir.path().join("local"), "by hand").expect("written");
    let mut pull = server.begin(&["pull", "c/", text(dir.path()), "--watch", "--check", "grep -q good a"]);
    pull.wait_for("the check failed");
    fs::write(dir.path().join("edited"), "by hand").expect("written");
    server.say(&["delete", "c/gone", "c/local", "c/edited"]);
    server.say(&["set", "c/a", "good"]);
    await_content(&dir.path().join("a"), "good");
    assert_eq!(["gone", "local", "edited"].map(|name| dir.path().join(name).exists()), [false, true, true]);
    pull.wait_for("kept the file local");
    server.stop();
}

#[test]
fn pull_fails_if_its_terminal_is_closed() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["set", "c/a", "1"]);
    let (_keyboard, name) = terminal();
    let mut pull = mokv(&["pull", "c/", text(dir.path()), "--watch", "--endpoints", server.endpoint()]);
    let mut pull = Killed::spawn(pull.stderr(fs::File::options().write(true).open(name).expect("the terminal")));
    await_content(&dir.path().join("a"), "1");
    pull.signal(Signal::HUP);
    assert_eq!(pull.wait().expect("an exit").code(), Some(129));
    server.stop();
}

#[test]
fn run_follows_after_signals_that_the_program_survives() {
    let server = Server::start();
    server.say(&["set", "c/A", "0\n"]);
    let script = r#"trap 'echo survived' HUP INT; echo "[$A]"; while :; do sleep 0.1; done"#;
    let mut program = server.begin(&["run", "--prefix", "c/", "--restart", "--", "sh", "-c", script]);
    program.wait_for("[0]");
    for (signal, value) in [(Signal::HUP, "1"), (Signal::INT, "2")] {
        program.signal(signal);
        program.wait_for("survived");
        server.say(&["set", "c/A", value]);
        program.wait_for(&format!("[{value}]"));
    }
    server.stop();
}

/// Runs the unit's command line with `echo` in place of `systemctl`. If systemd is installed, it checks the unit too.
#[test]
fn the_systemd_unit_of_the_recipes_works() {
    let (server, dir) = (Server::start(), directory());
    let recipes = include_str!("../../../../docs/recipes.md");
    let unit = recipes.split("```").find_map(|block| block.strip_prefix("ini\n")).expect("a unit");
    let unit = unit
        .replace("/usr/local/bin/mokv", env!("CARGO_BIN_EXE_mokv"))
        .replace("/etc/app", text(&dir.path().join("app")));
    let file = dir.path().join("mokv-pull.service");
    fs::write(&file, &unit).expect("written");
    if let Ok(verified) = Command::new("systemd-analyze").arg("verify").arg(file).output() {
        assert!(!String::from_utf8_lossy(&verified.stderr).contains("mokv-pull.service"), "{verified:?}");
    }
    let line = unit.replace("\\\n", "").replace("systemctl", "echo");
    let words = line.lines().find_map(|line| shlex::split(line.strip_prefix("ExecStart=")?)).expect("a command");
    server.say(&["set", "config/app.yaml", "workers: 8"]);
    let mut pull = server.begin(&words[1..].iter().map(String::as_str).collect::<Vec<_>>());
    pull.wait_for("try-reload-or-restart app");
    server.say(&["set", "config/app.yaml", ""]);
    pull.wait_for("the check failed");
    await_content(&dir.path().join("app/app.yaml"), "workers: 8");
    pull.signal(Signal::TERM);
    assert_eq!(pull.code(), 0);
    server.stop();
}
