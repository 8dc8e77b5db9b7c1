//! Reads this process's cgroup memory limit, as set by Kubernetes, Docker or systemd.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";

/// Path of the cgroup v1 memory limit. Inside a container, the process's own cgroup is mounted at the root, so the path
/// is fixed.
const LIMIT_OF_VERSION_1: &str = "/sys/fs/cgroup/memory/memory.limit_in_bytes";

/// Memory limits at or above this value are treated as unlimited, because cgroup v1 reports "no limit" as a very large
/// number.
const NO_LIMIT: u64 = 1 << 60;

/// Returns the lowest memory limit of this process's cgroups in bytes, or `None` if no limit is set.
pub(crate) fn memory_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = limit_files(&groups).into_iter().chain([PathBuf::from(LIMIT_OF_VERSION_1)]);
    files.filter_map(|file| parse(&fs::read_to_string(file).ok()?)).min()
}

/// Returns the `memory.max` paths of this process's cgroup and all its ancestors.
fn limit_files(groups: &str) -> Vec<PathBuf> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or("/");
    let own = Path::new(ROOT).join(own.trim_start_matches('/'));
    own.ancestors().take_while(|group| group.starts_with(ROOT)).map(|group| group.join("memory.max")).collect()
}

fn parse(limit: &str) -> Option<u64> {
    limit.trim().parse().ok().filter(|limit| *limit < NO_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_ancestor_cgroups() {
        let files = limit_files("1:name=systemd:/x\n0::/system.slice/mokv.service\n");
        let expected = ["system.slice/mokv.service/memory.max", "system.slice/memory.max", "memory.max"];
        assert_eq!(files, expected.map(|file| Path::new(ROOT).join(file)));
        assert_eq!(limit_files("0::/\n"), [Path::new(ROOT).join("memory.max")]);
    }

    #[test]
    fn no_limit_is_none() {
        assert_eq!(parse("134217728\n"), Some(128 << 20));
        assert_eq!([parse("max\n"), parse("9223372036854771712\n"), parse("")], [None; 3]);
    }
}
