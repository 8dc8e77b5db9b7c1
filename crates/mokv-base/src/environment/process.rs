//! Resource usage of the current process, as reported by the operating system.

// Direct file access is fine here. The values are only used for metrics, reports, the memory budget and TCP sockets,
// which simulated nodes do not have.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// Directories that list the process's open file descriptors, on Linux and macOS respectively.
const OPEN_FILES: [&str; 2] = ["/proc/self/fd", "/dev/fd"];

const RESIDENT: &str = "VmRSS:";
const ANONYMOUS: &str = "RssAnon:";

/// Resource usage of the process. A field is `None` if the platform does not provide it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProcessStats {
    /// Resident memory size in bytes.
    pub resident_bytes: Option<u64>,
    /// The part of `resident_bytes` that the kernel cannot take back.
    pub anonymous_bytes: Option<u64>,
    /// Total user and system CPU time in seconds.
    pub cpu_seconds: Option<f64>,
    /// Number of open file descriptors, including sockets.
    pub open_fds: Option<u64>,
    /// Soft limit on the number of open file descriptors.
    pub max_fds: Option<u64>,
    /// Number of OS threads.
    pub threads: Option<u64>,
}

impl ProcessStats {
    /// Reads the current resource usage from the operating system.
    pub fn read() -> Self {
        let status = status();
        Self {
            resident_bytes: bytes_field(&status, RESIDENT),
            anonymous_bytes: bytes_field(&status, ANONYMOUS),
            cpu_seconds: cpu_seconds().map(|[user, system]| user + system),
            open_fds: OPEN_FILES.iter().find_map(|dir| Some(fs::read_dir(dir).ok()?.count() as u64)),
            max_fds: getrlimit(Resource::Nofile).current,
            threads: field(&status, "Threads:"),
        }
    }
}

/// Measures how long the threads of this process wait for a processor, behind other threads or a CPU limit. The default
/// meter measures nothing, as a simulated node needs.
#[derive(Debug, Default)]
pub struct WaitMeter(Option<BTreeMap<PathBuf, u64>>);

impl WaitMeter {
    pub(crate) fn start() -> Self {
        Self(Some(waited_nanos()))
    }

    /// Returns the longest time that one thread has waited since the last call. Only Linux tells.
    pub fn longest_wait(&mut self) -> Duration {
        let Some(known) = &mut self.0 else { return Duration::ZERO };
        let before = std::mem::replace(known, waited_nanos());
        let waits = known.iter().filter_map(|(thread, nanos)| nanos.checked_sub(*before.get(thread)?));
        Duration::from_nanos(waits.max().unwrap_or(0))
    }
}

/// Returns how long each thread has waited for a processor since its start: the second field of its `schedstat`.
fn waited_nanos() -> BTreeMap<PathBuf, u64> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let files = threads.map(|thread| thread.path().join("schedstat"));
    let waited = |file: &PathBuf| fs::read_to_string(file).ok()?.split(' ').nth(1)?.parse().ok();
    files.filter_map(|file| waited(&file).map(|nanos| (file, nanos))).collect()
}

/// Returns the resident memory in bytes.
pub fn resident_bytes() -> Option<u64> {
    bytes_field(&status(), RESIDENT)
}

/// Returns the user and the system CPU time in seconds.
pub fn cpu_seconds() -> Option<[f64; 2]> {
    let ticks = cpu_ticks(&fs::read_to_string("/proc/self/stat").ok()?)?;
    Some(ticks.map(|ticks| ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns the resident memory in bytes that the kernel cannot take back, so without the program's code.
pub fn anonymous_bytes() -> Option<u64> {
    bytes_field(&status(), ANONYMOUS)
}

/// Returns the machine's total memory in bytes.
pub fn machine_bytes() -> u64 {
    #[cfg(target_os = "linux")]
    let bytes = {
        let machine = rustix::system::sysinfo();
        (machine.totalram as u64).saturating_mul(machine.mem_unit.into())
    };
    // Other systems are mostly used for development, so assume a small laptop.
    #[cfg(not(target_os = "linux"))]
    let bytes = 8 << 30;
    bytes
}

/// Returns the fraction of the machine's memory that its TCP sockets use, including those of other containers.
pub fn tcp_memory_fraction() -> Option<f64> {
    let tcp_bytes = tcp_pages(&fs::read_to_string("/proc/net/sockstat").ok()?)? * rustix::param::page_size() as u64;
    Some(tcp_bytes as f64 / machine_bytes() as f64)
}

/// Parses the memory of all TCP sockets, in pages, from the contents of `/proc/net/sockstat`.
fn tcp_pages(sockstat: &str) -> Option<u64> {
    let (_, rest) = sockstat.lines().find(|line| line.starts_with("TCP:"))?.split_once(" mem ")?;
    rest.split_whitespace().next()?.parse().ok()
}

fn status() -> String {
    fs::read_to_string("/proc/self/status").unwrap_or_default()
}

fn bytes_field(status: &str, name: &str) -> Option<u64> {
    field(status, name).map(|kibibytes| kibibytes * 1024)
}

/// Parses the numeric field `name` from the contents of `/proc/self/status`.
fn field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// Returns the user and the system CPU ticks (fields 14 and 15 of `/proc/self/stat`).
///
/// Fields are counted from the last `)`, because the process name may contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<[u64; 2]> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut times = rest.split_whitespace().skip(11).map(str::parse::<u64>);
    Some([times.next()?.ok()?, times.next()?.ok()?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_unusual_process_name() {
        let stat = "42 (a ) (b) S 1 42 42 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 8 0 100 1 1";
        assert_eq!(cpu_ticks(stat), Some([250, 50]));
        assert_eq!(cpu_ticks(""), None);
        assert_eq!(field("Name:\tmokv\nVmRSS:\t    2048 kB\nThreads:\t8\n", "VmRSS:"), Some(2048));
    }

    #[test]
    fn parses_the_memory_of_tcp_sockets() {
        let sockstat = "sockets: used 8\nTCP: inuse 1 orphan 0 tw 0 alloc 1 mem 119\nUDP: inuse 0 mem 3\n";
        assert_eq!(tcp_pages(sockstat), Some(119));
        assert_eq!(tcp_pages("UDP: inuse 0 mem 3\n"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_has_memory_and_files() {
        let stats = ProcessStats::read();
        assert!(stats.resident_bytes > Some(1 << 16), "{stats:?}");
        assert!(stats.open_fds > Some(2) && stats.threads >= Some(1) && stats.cpu_seconds.is_some(), "{stats:?}");
        assert!(tcp_memory_fraction().is_some_and(|fraction| (0.0..1.0).contains(&fraction)));
    }
}
