//! Tests `mokv sync`, `mokv pull`, and the options of `import` and `list` that go with them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::process::Signal;

use crate::cli::undo::json;
use crate::cli::{Ended, free_ports, mokv, run};
use crate::support::child::Command;
use crate::support::dev::directory;
use crate::support::server::Server;

pub(super) fn write(dir: &Path, files: &[(&str, &str)]) -> String {
    for (name, content) in files {
        fs::create_dir_all(dir.join(name).parent().expect("a folder")).expect("created");
        fs::write(dir.join(name), content).expect("written");
    }
    dir.display().to_string()
}

#[test]
fn sync_writes_only_what_differs_in_one_revision() {
    let (server, dir) = (Server::start(), directory());
    let path = write(dir.path(), &[("a", "1"), ("sub/b", "2"), (".git/HEAD", "x")]);
    server.say(&["set", "config/other", "kept"]);
    server.say(&["set", "configure", "not under the prefix"]);
    let preview = server.ask(&["sync", &path, "config", "--dry-run"]);
    assert!(preview.code == 6 && preview.out.contains("+++ config/sub/b\n@@ -0,0 +1 @@\n+2\n"), "{}", preview.out);
    assert_eq!(server.say(&["sync", &path, "config"]), "+ config/a\n+ config/sub/b\n");
    assert_eq!(server.say(&["sync", &path, "config", "--dry-run"]), "");

    write(dir.path(), &[("a", "3")]);
    assert_eq!(server.say(&["sync", &path, "config", "--delete"]), "~ config/a\n- config/other\n");
    let changes = server.say(&["watch", "--all", "--revision", "3", "--count", "4", "--keys-only"]);
    assert_eq!(changes, "3\tput\tconfig/a\n3\tput\tconfig/sub/b\n4\tput\tconfig/a\n4\tdelete\tconfig/other\n");

    let empty = directory();
    assert_eq!(server.ask(&["sync", &write(empty.path(), &[(".git/HEAD", "x")]), "config/", "--delete"]).code, 5);
    assert_eq!(server.ask(&["sync", &path, "", "--delete"]).code, 2);
    write(empty.path(), &[("secret", "x")]);
    symlink(empty.path().join("secret"), dir.path().join("link")).expect("a link");
    let linked = server.ask(&["sync", &path, "config/"]);
    assert!(linked.code == 1 && linked.err.contains("leads out of the directory"), "{}", linked.err);
    assert_eq!(server.say(&["count"]), "3\n");
    server.stop();
}

#[test]
fn sync_deletes_no_key_with_a_lease_or_ttl() {
    let (server, dir) = (Server::start(), directory());
    let lease = server.say(&["lease", "grant", "1h"]);
    server.say(&["set", "c/lock", "1", "--lease", lease.trim()]);
    server.say(&["set", "c/session", "1", "--ttl", "1h"]);
    server.say(&["set", "c/stale", "1"]);
    let path = write(dir.path(), &[("a", "1")]);
    let synced = server.ask(&["sync", &path, "c/", "--delete"]);
    assert_eq!(synced.out, "+ c/a\n- c/stale\n");
    assert!(synced.err.contains("kept 2 keys with a lease or a TTL"), "{}", synced.err);
    assert_eq!(server.say(&["sync", &path, "c/", "--delete", "--dry-run"]), "");
    server.stop();
}

#[test]
fn sync_splits_a_large_change_only_if_allowed() {
    let (server, dir) = (Server::start(), directory());
    let path = write(dir.path(), &[]);
    (0..200).for_each(|number| drop(write(dir.path(), &[(&number.to_string(), "v")])));
    let refused = server.ask(&["sync", &path, "c/"]);
    assert!(refused.code == 5 && refused.err.contains("128") && refused.err.contains("--split"), "{}", refused.err);
    write(dir.path(), &[("zzz", &"x".repeat(5 << 20))]);
    let too_large = server.ask(&["sync", &path, "c/", "--split"]);
    assert!(too_large.code == 1 && too_large.err.contains("c/zzz"), "{}", too_large.err);
    assert_eq!(server.say(&["count"]), "0\n");
    write(dir.path(), &[("zzz", "v")]);
    server.say(&["sync", &path, "c/", "--split"]);
    assert_eq!(server.say(&["count"]), "201\n");
    server.stop();
}

#[test]
fn pull_writes_what_it_can_and_names_the_rest() {
    let (server, dir) = (Server::start(), directory());
    let out = write(&dir.path().join("out"), &[("stale", "x")]);
    assert_eq!(server.ask(&["pull", "c/", &out, "--delete"]).code, 3);
    server.say(&["set", "c/sub/a", "1"]);
    server.say(&["set", "c/../escaped", "1"]);
    let pulled = server.ask(&["pull", "c/", &out]);
    assert!(pulled.code == 1 && pulled.err.contains("c/../escaped"), "{}", pulled.err);
    assert!(!dir.path().join("escaped").exists() && dir.path().join("out/stale").exists());
    server.say(&["delete", "c/../escaped"]);
    let script = format!("cat {out}/sub/a; ls {out}; exit 7");
    let ended = run(&["pull", "c/", &out, "--delete", "--endpoints", server.endpoint(), "--", "sh", "-c", &script]);
    assert_eq!((ended.code, &*ended.out), (7, "1sub\n"), "{}", ended.err);
    server.stop();
}

#[test]
fn pull_runs_its_command_once_a_revision_and_outlives_failures() {
    let (dir, port) = (directory(), free_ports(3));
    let (data, source) = (dir.path().join("data"), dir.path().join("source"));
    let server = Server::start_at(port, &data, &["--bootstrap"], &[]);
    let (path, out) = (write(&source, &[("a", "1"), ("b", "1")]), write(&dir.path().join("out"), &[]));
    server.say(&["sync", &path, "c/"]);
    let script = format!("echo ran $MOKV_PULL_REVISION $(cat {out}/*); test -e {out}/a");
    let mut pull = server.begin(&["pull", "c/", &out, "--watch", "--", "sh", "-c", &script]);
    let mut next_run =
        || std::iter::repeat_with(|| pull.line()).find(|line| line.is_empty() || line.starts_with("ran"));
    assert_eq!(next_run().as_deref(), Some("ran 1 11"));
    write(&source, &[("a", "2"), ("b", "2")]);
    server.say(&["sync", &path, "c/"]);
    assert_eq!(next_run().as_deref(), Some("ran 2 22"));

    server.stop();
    pull.wait_for("still trying");
    let server = Server::start_at(port, &data, &[], &[]);
    server.say(&["delete", "c/a"]);
    pull.wait_for("ran 3 2");
    pull.wait_for("the command failed at revision 3: exit code 1");
    pull.wait_for("ran 3 2");
    pull.signal(Signal::TERM);
    assert_eq!(pull.code(), 0);
    server.stop();
}

#[test]
fn import_takes_a_prefix_and_list_finds_the_keys() {
    let (server, dir) = (Server::start(), directory());
    let file = write(dir.path(), &[("app.env", "A=0\nA=1\nB=2\ndb/host=h\n")]) + "/app.env";
    for (key, value) in [("app/A", "1"), ("app/B", "old"), ("cache:1", "x"), ("top", "x")] {
        server.say(&["set", key, value]);
    }
    assert_eq!(server.say(&["import", &file, "--prefix", "app", "--dry-run"]), "~ app/B\n+ app/db/host\n");
    assert_eq!(server.say(&["get", "app/B"]), "old");
    server.say(&["import", &file, "--prefix", "app"]);
    assert_eq!(server.say(&["list", "--match", "*/[Bh]*"]), "app/B\t2\napp/db/host\th\n");
    assert_eq!(server.say(&["list", "--match", "app/*t", "--limit", "1", "--keys-only"]), "app/db/host\n");
    assert_eq!(server.say(&["list", "--folders"]), "app/\ncache:\ntop\n");
    assert_eq!(
        server.say(&["list", "app/", "--folders", "--match", "*/", "-o", "json"]),
        "{\"keys\":1,\"more\":false,\"prefix\":\"app/db/\"}\n"
    );
    server.stop();
}

#[test]
fn delete_is_refused_if_only_placeholders_are_left() {
    let (server, dir) = (Server::start(), directory());
    let files = write(dir.path(), &[(".gitkeep", "")]);
    server.say(&["set", "c/", ""]);
    assert_eq!(server.ask(&["sync", &files, "c/", "--delete"]).code, 5);
    assert_eq!(server.ask(&["pull", "c/", &files, "--delete"]).code, 5);
    server.stop();
}

#[test]
fn sync_splits_more_than_a_client_can_send_at_once() {
    let (server, dir, value) = (Server::start(), directory(), "x".repeat(3 << 20));
    let files = write(dir.path(), &[("a", &value), ("b", &value), ("c", &value)]);
    let refused = server.ask(&["sync", &files, "c/"]);
    assert!(refused.code == 5 && refused.err.contains("max-request-bytes"), "{}", refused.err);
    assert_eq!(server.say(&["sync", &files, "c/", "--split"]), "+ c/a\n+ c/b\n+ c/c\n");
    server.stop();
}

#[test]
fn sync_reads_a_config_map() {
    let (server, dir) = (Server::start(), directory());
    let path = write(dir.path(), &[("..2026_new/a", "1"), ("..2026_new/sub/b", "2"), ("..2026_old/gone", "0")]);
    for (target, link) in [("..2026_new", "..data"), ("..data/a", "a"), ("..data/sub", "sub"), ("..data/gone", "gone")]
    {
        symlink(target, dir.path().join(link)).expect("a link");
    }
    assert_eq!(server.say(&["sync", &path, "c/"]), "+ c/a\n+ c/sub/b\n");
    server.stop();
}

#[test]
fn sync_skips_ignored_files_and_never_deletes_the_key_of_a_skipped_one() {
    let (server, dir) = (Server::start(), directory());
    write(dir.path(), &[(".git/HEAD", ""), (".gitignore", "*.env\n!public.env\nbuild/\n")]);
    let names = [".env", "a", "a~", "build/x", "help/x.md", "public.env"];
    let path = write(&dir.path().join("config"), &names.map(|name| (name, "1")));
    assert_eq!(server.say(&["sync", &path, "c/"]), "+ c/a\n+ c/help/x.md\n+ c/public.env\n");
    assert_eq!(server.say(&["sync", &path, "c/", "--no-ignore"]), "+ c/.env\n+ c/a~\n+ c/build/x\n");
    for (more, key) in [(&[][..], "c/.env"), (&["--exclude=.env", "--exclude=a~"], "c/build/x")] {
        let refused = server.ask(&[&["sync", &path, "c/", "--delete"], more].concat());
        assert!(refused.code == 5 && refused.err.contains(&format!("the key {key} exists")), "{}", refused.err);
    }
    write(Path::new(&path), &names.map(|name| (name, "2")));
    for key in ["c/stale", "c/no-file.md", "c/sub/.git"] {
        server.say(&["set", key, "1"]);
    }
    assert_eq!(
        server.say(&["sync", &path, "c/", "--delete", "--gitignore", "--exclude", "*.md"]),
        "~ c/a\n~ c/public.env\n- c/stale\n"
    );
    server.stop();
}

#[test]
fn sync_follows_a_tracked_file_that_matches_an_ignore_rule() {
    let (server, dir) = (Server::start(), directory());
    let top = write(dir.path(), &[(".gitignore", "*.env\nbuild/\nout/*\n"), ("out/a", "1")]);
    let path =
        write(&dir.path().join("config"), &["a", "prod.env", "my.env", "build/x", "build/y"].map(|name| (name, "1")));
    let git = |args: &[&str]| {
        assert!(Command::new("git").args(args).current_dir(&top).env_clear().status().expect("git").success());
    };
    git(&["init", "--quiet"]);
    git(&["add", "--force", "config/prod.env", "config/build/x"]);
    let sync = |(name, value): (&str, &str), more: &[&str]| -> Ended {
        let args = [&["sync", &path, "c/", "--delete", "--endpoints", server.endpoint()], more].concat();
        mokv(&args).env(name, value).output().expect("mokv").into()
    };
    let (without_git, in_hook) = (("PATH", &top[..]), ("GIT_DIR", ".git"));
    let unknown = sync(without_git, &[]);
    assert!(unknown.code == 1 && unknown.err.contains("can't ask git"), "{}", unknown.err);
    assert_eq!(sync(without_git, &["--gitignore"]).out, "+ c/a\n");
    assert_eq!(sync(in_hook, &[]).out, "+ c/build/x\n+ c/prod.env\n");
    git(&["rm", "--quiet", "--force", "config/prod.env"]);
    assert_eq!(sync(in_hook, &[]).out, "- c/prod.env\n");

    let nothing = server.ask(&["sync", &format!("{top}/out"), "out/"]);
    assert!(nothing.code == 5 && nothing.err.contains("--no-ignore"), "{}", nothing.err);
    server.stop();
}

#[test]
fn a_split_sync_and_its_undo_work_in_a_full_prefix() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["prefix", "set", "c/", "--max-keys", "150"]);
    let sync = |name: &str, files: usize| {
        let paths: Vec<_> =
            (0..files).map(|number| write(&dir.path().join(name), &[(&format!("{name}{number}"), "v")])).collect();
        server.ask(&["sync", &paths[0], "c/", "--delete", "--split"]).code
    };
    assert_eq!([sync("b", 150), sync("a", 150), sync("c", 151)], [0, 0, 1]);
    assert_eq!(server.say(&["count", "c/a"]), "150\n", "a result that cannot fit changes nothing");
    server.say(&["restore", "--prefix", "c/", "--revision", "2", "--exact", "--yes"]);
    assert_eq!(server.say(&["count", "c/b"]), "150\n");
    server.stop();
}

#[test]
fn a_split_sync_writes_all_or_nothing_beside_kept_versions() {
    let dir = directory();
    // The keys have 500 bytes each. The limit leaves room for one version of each, but not for two.
    let source = |name: &str, keys: usize| {
        let (value, files) = (name.repeat(500), Vec::from_iter((0..keys).map(|key| key.to_string())));
        write(&dir.path().join(name), &Vec::from_iter(files.iter().map(|file| (&file[..], &value[..]))))
    };
    let sources = [source("a", 200), source("b", 200), source("c", 195)];
    for (keep, codes, last) in [("20", [0, 1, 1], 0), ("1", [0, 0, 0], 2)] {
        let server = Server::start();
        server.say(&["prefix", "set", "c/", "--max-size", "300000", "--keep-versions", keep]);
        let sync = |path: &String| server.ask(&["sync", path, "c/", "--delete", "--split"]).code;
        assert_eq!(sources.each_ref().map(sync), codes);
        server.say(&["sync", &sources[last], "c/", "--delete", "--dry-run"]);
        server.stop();
    }
}

#[test]
fn a_change_of_many_small_keys_is_split() {
    let dir = directory();
    let names = Vec::from_iter((0..12_000).map(|key| key.to_string()));
    let path = write(&dir.path().join("files"), &Vec::from_iter(names.iter().map(|name| (&name[..], "v"))));
    for (name, more) in [("default", &["--bootstrap"][..]), ("small", &["--bootstrap", "--max-request-bytes", "16KiB"])]
    {
        let server = Server::start_at(free_ports(3), &dir.path().join(name), more, &[]);
        server.say(&["prefix", "set", "c/", "--max-keys", "12000"]);
        server.say(&["sync", &path, "c/", "--split"]);
        assert_eq!(server.say(&["count", "c/"]), "12000\n");
        server.stop();
    }
}

#[test]
fn a_split_sync_goes_on_with_a_warning_if_the_node_has_no_memory_for_the_forecast() {
    let dir = directory();
    let (names, value) = (Vec::from_iter((0..200).map(|key| key.to_string())), "v".repeat(100_000));
    let large = write(&dir.path().join("large"), &Vec::from_iter(names.iter().map(|name| (&name[..], &value[..]))));
    let server =
        Server::start_at(free_ports(3), &dir.path().join("data"), &["--bootstrap", "--memory-budget", "128MiB"], &[]);
    server.say(&["sync", &large, "c/", "--split"]);
    server.say(&["prefix", "set", "c/", "--keep-versions", "5", "--max-size", "1GiB"]);
    let synced = server.ask(&["sync", &write(&dir.path().join("small"), &[("a", "v")]), "c/", "--split", "--delete"]);
    assert!(synced.code == 0 && synced.err.contains("memory-budget"), "{}", synced.err);
    server.stop();
}

#[test]
fn a_sync_does_not_count_on_the_space_of_deleted_keys_whose_versions_are_kept() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["set", "c/old", &"1".repeat(4000)]);
    server.say(&["prefix", "set", "c/", "--keep-versions", "5", "--max-size", "9000"]);
    let synced = server.ask(&["sync", &write(dir.path(), &[("new", &"2".repeat(4000))]), "c/", "--delete"]);
    assert!(synced.code == 1 && synced.err.contains("--max-size"), "{}", synced.err);
    assert_eq!(server.say(&["count", "c/old"]), "1\n");
    server.stop();
}

#[test]
fn a_split_sync_fits_its_limit_to_the_byte() {
    let dir = directory();
    let source = |name: &str, keys: std::ops::Range<usize>| {
        let files = Vec::from_iter(keys.map(|key| (key.to_string(), name.repeat(100 + key))));
        write(&dir.path().join(name), &Vec::from_iter(files.iter().map(|(file, value)| (&file[..], &value[..]))))
    };
    let sources = [source("a", 0..200), source("b", 20..220), source("c", 10..215)];
    // Returns the exit code of the last sync, the size of the prefix, and the number of keys that the last sync has written.
    let sync_all = |max_size: u64| {
        let server = Server::start();
        server.say(&["prefix", "set", "c/", "--keep-versions", "3"]);
        sources[..2].iter().for_each(|path| _ = server.say(&["sync", path, "c/", "--delete", "--split"]));
        server.say(&["prefix", "set", "c/", "--max-size", &max_size.to_string()]);
        let code = server.ask(&["sync", &sources[2], "c/", "--delete", "--split"]).code;
        let size = json(&server.ask(&["prefix", "list", "-o", "json"]))[0]["bytes"].as_u64().expect("a size");
        let changed = server.say(&["list", "c/"]).matches("\tc").count();
        server.stop();
        (code, size, changed)
    };
    let (_, size, _) = sync_all(1 << 30);
    assert_eq!(sync_all(size), (0, size, 205));
    assert!(matches!(sync_all(size - 1), (1, _, 0)));
}

#[test]
fn two_syncs_at_once_never_leave_a_mix() {
    let (server, dir) = (Server::start(), directory());
    let [base, one, two] = [["0", "0"], ["1", "0"], ["0", "2"]]
        .map(|[a, b]| write(&dir.path().join([a, b].concat()), &[("a", a), ("b", b)]));
    for _ in 0..30 {
        server.say(&["sync", &base, "c/"]);
        let codes = [&one, &two].map(|path| server.begin(&["sync", path, "c/"])).map(|sync| sync.code());
        assert!(matches!(codes, [0, 0 | 5] | [5, 0]), "{codes:?}");
        assert_ne!(server.say(&["list", "c/"]), "c/a\t1\nc/b\t2\n");
    }
    server.stop();
}

#[test]
fn gitignore_holds_in_a_worktree_and_behind_a_link() {
    let (server, dir) = (Server::start(), directory());
    write(dir.path(), &[("git/info/exclude", ".env\n"), ("git/worktrees/w/commondir", "../..\n")]);
    let path =
        write(&dir.path().join("w"), &[(".git", "gitdir: ../git/worktrees/w\n"), (".env", "secret"), ("a", "1")]);
    symlink(".env", dir.path().join("w/link")).expect("a link");
    assert_eq!(server.say(&["sync", &path, "c/", "--gitignore"]), "+ c/a\n");
    server.stop();
}

#[test]
fn sync_and_restore_say_what_an_undo_cannot_do() {
    let (server, dir) = (Server::start(), directory());
    server.say(&["prefix", "set", "c/", "--max-size", "10KiB", "--keep-versions", "20"]);
    server.say(&["set", "c/a", &"1".repeat(4500), "--ttl", "1h"]);
    let synced = server.ask(&["sync", &write(dir.path(), &[("a", &"2".repeat(2000))]), "c/"]).err;
    assert!(synced.contains("--expiring") && synced.contains("undo may be refused"), "{synced}");
    let restored = server.ask(&["restore", "--prefix", "c/", "--revision", "1", "--exact", "--yes"]);
    assert!(restored.code == 5 && restored.err.contains("use --expiring"), "{}", restored.err);
    server.stop();
}

#[test]
fn a_sync_that_nearly_fills_its_prefix_can_be_undone() {
    let (server, dir) = (Server::start(), directory());
    let [good, bad] = ["1", "2"].map(|digit| digit.repeat(3000));
    server.say(&["prefix", "set", "c/", "--max-size", "10KiB", "--keep-versions", "20"]);
    server.say(&["set", "c/a", &good]);
    let synced = server.ask(&["sync", &write(dir.path(), &[("a", &bad)]), "c/"]);
    assert!(synced.code == 0 && !synced.err.contains("warning"), "{}", synced.err);
    server.say(&["restore", "--prefix", "c/", "--revision", "1", "--exact", "--yes"]);
    assert_eq!(
        server.say(&["history", "c/a"]),
        format!("1\tput\tc/a\t{good}\n2\tput\tc/a\t{bad}\n3\tput\tc/a\t{good}\n")
    );
    server.stop();
}
