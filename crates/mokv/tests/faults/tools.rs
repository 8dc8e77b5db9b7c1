//! Detects the external tools used for fault injection.
//!
//! A test is skipped if a tool is missing. So that a skip is not mistaken for a pass, it is printed to standard error
//! and appended to the file named by `MOKV_FAULTS_SKIPS`. With `REQUIRE_TOOLS=1`, the test fails instead. Set
//! that variable wherever `tests/faults/install` has been run.

use std::env;
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::str::FromStr;

use crate::support::child::Command;

/// An external tool or privilege that a test requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
    /// Root privileges.
    Root,
    Strace,
    /// The `mkfs.ext4` command and loop device support.
    Ext4,
    Python,
    /// The `ip` command with network namespace support.
    Namespaces,
    Nft,
    Faketime,
    /// `fsfreeze`, `nsenter` and `prlimit` from util-linux, which minimal containers may lack.
    UtilLinux,
    /// The nginx and HAProxy reverse proxies.
    Proxies,
    /// MinIO, used as a local S3 server.
    S3,
}

impl Tool {
    fn is_here(self) -> bool {
        match self {
            Self::Root => rustix::process::geteuid().is_root(),
            Self::Strace => runs("strace", ["-V"]),
            Self::Ext4 => runs("mkfs.ext4", ["-V"]) && runs("losetup", ["--find"]),
            Self::Python => runs("python3", ["-c", "import fcntl"]),
            Self::Namespaces => runs("ip", ["netns", "list"]),
            Self::Nft => runs("nft", ["--version"]),
            Self::Faketime => faketime_library().is_some(),
            Self::S3 => runs("minio", ["--version"]),
            Self::Proxies => runs("nginx", ["-v"]) && runs("haproxy", ["-v"]),
            Self::UtilLinux => {
                runs("fsfreeze", ["--version"]) && runs("nsenter", ["--version"]) && runs("prlimit", ["--version"])
            }
        }
    }

    fn remedy(self) -> &'static str {
        match self {
            Self::Root => "run as root",
            Self::Strace => "apt-get install strace",
            Self::Ext4 => "apt-get install e2fsprogs mount, and allow loop devices",
            Self::Python => "apt-get install python3",
            Self::Namespaces => "apt-get install iproute2",
            Self::Nft => "apt-get install nftables",
            Self::Faketime => "apt-get install faketime",
            Self::UtilLinux => "apt-get install util-linux",
            Self::Proxies => "apt-get install nginx-light haproxy",
            Self::S3 => "micromamba create -p DIR -c conda-forge minio-server, with DIR/bin in PATH",
        }
    }
}

/// Returns whether all `tools` are available. If one is missing, reports `test` as skipped, or panics if
/// `REQUIRE_TOOLS=1`.
#[must_use]
pub(crate) fn has(test: &str, tools: &[Tool]) -> bool {
    let Some(missing) = tools.iter().find(|tool| !tool.is_here()) else { return true };
    let line = format!("SKIPPED: {test}: no {missing:?}: {}", missing.remedy());
    say(&line);
    if let Some(path) = env::var_os("MOKV_FAULTS_SKIPS") {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| writeln!(file, "{line}")).expect("MOKV_FAULTS_SKIPS");
    }
    // MinIO is optional even with `REQUIRE_TOOLS=1`, because not every distribution packages it.
    let is_required = env::var_os("REQUIRE_TOOLS").is_some_and(|value| value == "1") && *missing != Tool::S3;
    assert!(!is_required, "{line}");
    false
}

/// Prints a message to standard error, bypassing the test harness's output capture.
pub(crate) fn say(what: impl Display) {
    // Ignore write errors, because a closed stderr should not fail the test.
    drop(writeln!(io::stderr(), "faults: {what}"));
}

/// Reads a number from an environment variable, or returns `default` if the variable is unset.
pub(crate) fn number<T: FromStr>(variable: &str, default: T) -> T {
    match env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
        Err(_) => default,
    }
}

/// Runs a command and panics if it fails.
pub(crate) fn run<A: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = A>) {
    let output = Command::new(program).args(args).output().unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
}

/// Runs a command and returns whether it succeeded.
pub(crate) fn runs<A: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = A>) -> bool {
    Command::new(program).args(args).output().is_ok_and(|output| output.status.success())
}

/// Returns the path of libfaketime if it is installed in Debian's standard location.
pub(crate) fn faketime_library() -> Option<PathBuf> {
    let dirs = std::fs::read_dir("/usr/lib").ok()?;
    let candidates = dirs.flatten().map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
    candidates.into_iter().find(|path| path.exists())
}
