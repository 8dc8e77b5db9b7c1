//! The launcher of every process that a test or a benchmark starts. It has the methods of [`std::process`], and adds
//! these guarantees:
//!
//! - A child starts with default signal dispositions and an empty signal mask, even under `nohup` or a shell's `&`.
//! - Every wait for a child, for its output or for space in its input panics after a timeout, and names the command.
//! - A child is killed when its handle is dropped.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{self, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use nix::sys::signal::SigSet;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tokio::signal::unix::{SignalKind, signal};

/// The default timeout of a wait. It is generous, because it only has to end a test that would hang.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum interval between two checks whether a child has exited.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(10);

/// The signals that a shell or a test runner may ignore, and that tests or terminals send.
const SIGNALS: [Signal; 9] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
];

/// A builder like [`std::process::Command`]. Standard input is empty by default.
pub struct Command {
    inner: process::Command,
    has_stdout: bool,
    has_stderr: bool,
    timeout: Duration,
}

#[expect(missing_docs, reason = "`std::process::Command` documents these methods")]
impl Command {
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        let mut inner = process::Command::new(program);
        inner.stdin(Stdio::null());
        Self { inner, has_stdout: false, has_stderr: false, timeout: TIMEOUT }
    }

    pub fn arg(&mut self, arg: impl AsRef<OsStr>) -> &mut Self {
        self.args([arg])
    }

    pub fn args(&mut self, args: impl IntoIterator<Item: AsRef<OsStr>>) -> &mut Self {
        self.inner.args(args);
        self
    }

    pub fn env(&mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> &mut Self {
        self.envs([(name, value)])
    }

    pub fn envs(&mut self, variables: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>) -> &mut Self {
        self.inner.envs(variables);
        self
    }

    pub fn env_clear(&mut self) -> &mut Self {
        self.inner.env_clear();
        self
    }

    pub fn current_dir(&mut self, dir: impl AsRef<Path>) -> &mut Self {
        self.inner.current_dir(dir);
        self
    }

    pub fn stdin(&mut self, stdin: impl Into<Stdio>) -> &mut Self {
        self.inner.stdin(stdin);
        self
    }

    pub fn stdout(&mut self, stdout: impl Into<Stdio>) -> &mut Self {
        self.inner.stdout(stdout);
        self.has_stdout = true;
        self
    }

    pub fn stderr(&mut self, stderr: impl Into<Stdio>) -> &mut Self {
        self.inner.stderr(stderr);
        self.has_stderr = true;
        self
    }

    /// Sets the timeout of the waits for the child and its pipes.
    pub fn timeout(&mut self, timeout: Duration) -> &mut Self {
        self.timeout = timeout;
        self
    }

    pub fn spawn(&mut self) -> io::Result<Killed> {
        reset_signals();
        let (mut child, name, timeout) = (self.inner.spawn()?, format!("{self:?}"), self.timeout);
        let pipe = |fd: OwnedFd| Pipe { left: timeout, ..Pipe::new(fd, &name) };
        let stdin = child.stdin.take().map(|fd| pipe(fd.into()));
        let stdout = child.stdout.take().map(|fd| pipe(fd.into()));
        let stderr = child.stderr.take().map(|fd| pipe(fd.into()));
        Ok(Killed { stdin, stdout, stderr, child, name, timeout })
    }

    pub fn status(&mut self) -> io::Result<ExitStatus> {
        self.spawn()?.wait()
    }

    pub fn output(&mut self) -> io::Result<Output> {
        if !self.has_stdout {
            self.stdout(Stdio::piped());
        }
        if !self.has_stderr {
            self.stderr(Stdio::piped());
        }
        self.spawn()?.wait_with_output()
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

/// A child process like [`std::process::Child`], which is killed on drop.
pub struct Killed {
    /// The child's standard input, if it is piped.
    pub stdin: Option<Pipe>,
    /// The child's standard output, if it is piped.
    pub stdout: Option<Pipe>,
    /// The child's standard error, if it is piped.
    pub stderr: Option<Pipe>,
    child: process::Child,
    name: String,
    timeout: Duration,
}

#[expect(missing_docs, reason = "`std::process::Child` documents these methods")]
impl Killed {
    /// Starts `command`. Panics with the command line if that fails.
    pub fn spawn(command: &mut Command) -> Self {
        command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"))
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the process ID.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends `signal` to the child.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap_or_else(|error| panic!("{signal:?} to {}: {error}", self.name));
    }

    /// Sends SIGSTOP to the child, and waits until it has stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let pid = self.pid();
        let paused = within(self.timeout, move || waitpid(Some(pid), WaitOptions::UNTRACED));
        paused.unwrap_or_else(|| panic!("timed out waiting for {} to pause", self.name)).expect("a child");
    }

    pub fn kill(&mut self) -> io::Result<()> {
        self.child.kill()
    }

    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        self.stdin = None;
        Ok(self.wait_for_exit()?.unwrap_or_else(|| panic!("timed out waiting for {} to exit", self.name)))
    }

    pub fn wait_with_output(mut self) -> io::Result<Output> {
        self.stdin = None;
        // Read both pipes at once, because a child that fills one of them stops writing to the other.
        let readers = [self.stdout.take(), self.stderr.take()].map(|pipe| {
            thread::spawn(move || {
                let mut bytes = Vec::new();
                pipe.map_or(Ok(0), |pipe| (&*pipe.file).read_to_end(&mut bytes)).map(|_| bytes)
            })
        });
        let read = within(self.timeout, || readers.map(|reader| reader.join().expect("a read does not panic")));
        let [stdout, stderr] = read.unwrap_or_else(|| panic!("timed out waiting for {} to end its output", self.name));
        Ok(Output { status: self.wait()?, stdout: stdout?, stderr: stderr? })
    }

    /// Returns the exit status, or `None` after the timeout.
    fn wait_for_exit(&mut self) -> io::Result<Option<ExitStatus>> {
        let began = Instant::now();
        loop {
            let status = self.try_wait()?;
            if status.is_some() || began.elapsed() > self.timeout {
                return Ok(status);
            }
            thread::sleep(began.elapsed().clamp(Duration::from_micros(200), POLL_INTERVAL_MAX));
        }
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        let is_stuck = matches!(self.kill().and_then(|()| self.wait_for_exit()), Ok(None));
        // A second panic would abort all tests.
        assert!(!is_stuck || thread::panicking(), "timed out waiting for {} to exit after SIGKILL", self.name);
    }
}

/// The test's end of a pipe, a terminal or a socket to a child.
///
/// All reads and writes share one timeout, so that a child cannot prolong a wait by printing other lines.
pub struct Pipe {
    file: Arc<File>,
    /// The process at the other end.
    name: String,
    /// The rest of the timeout.
    left: Duration,
}

impl Pipe {
    /// Wraps a file descriptor. `name` describes the process at its other end.
    pub fn new(fd: impl Into<OwnedFd>, name: &str) -> Self {
        Self { file: Arc::new(fd.into().into()), name: name.to_owned(), left: TIMEOUT }
    }

    fn call<T: Send + 'static>(&mut self, verb: &str, call: impl FnOnce(&File) -> T + Send + 'static) -> T {
        let (file, began) = (self.file.clone(), Instant::now());
        let result = within(self.left, move || call(&file));
        self.left = self.left.saturating_sub(began.elapsed());
        result
            .filter(|_| !self.left.is_zero())
            .unwrap_or_else(|| panic!("timed out waiting for {} to {verb}", self.name))
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes = vec![0; buffer.len()];
        let (length, bytes) = self.call("print", move |mut file| (file.read(&mut bytes), bytes));
        buffer.copy_from_slice(&bytes);
        length
    }
}

impl Write for Pipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.to_vec();
        self.call("read its input", move |mut file| file.write(&bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a blocking call on a thread of its own. Returns `None` if the call takes longer than `timeout`.
fn within<T: Send + 'static>(timeout: Duration, call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = mpsc::channel();
    thread::spawn(move || drop(sender.send(call())));
    match result.recv_timeout(timeout) {
        Err(RecvTimeoutError::Disconnected) => panic!("a thread of the launcher has panicked"),
        result => result.ok(),
    }
}

/// Makes the children of this thread start with default signal dispositions and an empty signal mask.
///
/// `exec` keeps an ignored signal ignored, but resets a handled signal. This process therefore replaces each ignored
/// signal with a handler that does nothing. Other signals keep their disposition, so that Ctrl-C still ends the tests.
fn reset_signals() {
    static HANDLED: Once = Once::new();
    SigSet::empty().thread_set_mask().expect("an empty signal mask");
    HANDLED.call_once(|| within(TIMEOUT, handle_ignored_signals).expect("timed out waiting for sh to exit"));
}

fn handle_ignored_signals() {
    // Safe Rust cannot read a disposition, so ask a shell: it cannot trap a signal that was ignored when it started.
    let script = r#"for s; do trap "echo $s" $s; kill -$s $$; done"#;
    let numbers = SIGNALS.map(|signal| signal.as_raw().to_string());
    let output = process::Command::new("/bin/sh").args(["-c", script, "sh"]).args(numbers).output().expect("sh");
    assert!(output.status.success(), "{output:?}");
    let trapped: Vec<i32> = String::from_utf8_lossy(&output.stdout).lines().flat_map(str::parse).collect();

    // tokio never removes a handler, not even with its runtime.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
    let _entered = runtime.enter();
    for number in SIGNALS.map(Signal::as_raw).into_iter().filter(|number| !trapped.contains(number)) {
        drop(signal(SignalKind::from_raw(number)).expect("a signal handler"));
    }
}
