//! Tests `mokv run`.

use rustix::process::Signal;

use crate::cli::{Ended, mokv, run_with_stdin};
use crate::support::server::Server;

#[test]
fn passes_the_keys_and_the_exit_code_but_protects_other_variables() {
    let server = Server::start();
    for key in ["app/db/host", "app/INHERITED", "app/LD_PRELOAD", "apple"] {
        server.say(&["set", key, "key\n"]);
    }
    let run = |more: &[&str]| -> Ended {
        let script = "echo \"$db_host\" $INHERITED ${LD_PRELOAD-unset} ${le-unset}; exit 9";
        let args = [&["run", "--prefix", "app", "--endpoints", server.endpoint()], more, &["--", "sh", "-c", script]];
        mokv(&args.concat()).env("INHERITED", "parent").output().expect("mokv").into()
    };
    for (more, cause) in [(&[][..], "--allow INHERITED"), (&["--override"], "--skip LD_PRELOAD")] {
        let refused = run(more);
        assert!(refused.code == 1 && refused.out.is_empty() && refused.err.contains(cause), "{}", refused.err);
    }
    let ended = run(&["--skip", "INHERITED,LD_PRELOAD"]);
    assert_eq!((ended.code, &*ended.out), (9, "key parent unset unset\n"));
    assert_eq!(run(&["--override", "--skip", "LD_PRELOAD"]).out, "key key unset unset\n");
    for more in [&[][..], &["--restart"]] {
        let refused = server.begin(&[&["run", "--prefix", "ap/"], more, &["--", "true"]].concat());
        assert_eq!(refused.code(), 3);
    }
    server.stop();
}

#[test]
fn follows_changes_and_passes_signals() {
    let server = Server::start();
    server.say(&["set", "app/A", "1"]);
    let script = "trap 'echo hup $A' HUP; trap 'exit 4' TERM; echo started $A; while :; do sleep 0.1; done";
    let mut restarted = server.begin(&["run", "--prefix", "app/", "--restart", "--", "sh", "-c", script]);
    let mut signalled = server.begin(&["run", "--prefix", "app/", "--signal", "HUP", "--", "sh", "-c", script]);
    restarted.wait_for("started 1");
    signalled.wait_for("started 1");

    server.say(&["set", "app/A", "2"]);
    restarted.wait_for("started 2");
    signalled.wait_for("hup 1");

    // A value that no variable can hold must not stop the program.
    assert_eq!(run_with_stdin(&["set", "app/A", "-", "--endpoints", server.endpoint()], b"\0").code, 0);
    restarted.wait_for("revision 3 is ignored");
    server.say(&["delete", "app/A"]);
    restarted.wait_for("revision 4 is ignored");
    for running in [restarted, signalled] {
        running.signal(Signal::TERM);
        assert_eq!(running.code(), 4);
    }
    server.stop();
}
