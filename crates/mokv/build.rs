//! Embeds the commit hash in release builds for `mokv version`. Debug builds omit it to avoid a rebuild after every
//! commit.

#![allow(clippy::print_stdout, reason = "build scripts send instructions to Cargo on stdout")]

use std::env;
use std::process::Command;

/// Git option that abbreviates the commit hash to 12 characters.
const LETTERS: &str = "--short=12";

fn main() {
    println!("cargo::rerun-if-env-changed=MOKV_COMMIT");
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    // `MOKV_COMMIT` provides the hash for builds outside a Git repository, such as container builds.
    let named = env::var("MOKV_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = named.or_else(|| if is_release { git(&["rev-parse", LETTERS, "HEAD"]) } else { None });
    if is_release && let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        println!("cargo::rerun-if-changed={log}");
    }
    let built_from = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=MOKV_BUILT_FROM={built_from}");
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
