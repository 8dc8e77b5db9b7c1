//! Reads this process's cgroup memory limit, as set by Kubernetes, Docker or systemd.

use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";

/// Mount point of the memory controller of cgroup v1.
const ROOT_OF_VERSION_1: &str = "/sys/fs/cgroup/memory";

/// Memory limits at or above this value are treated as unlimited, because cgroup v1 reports "no limit" as a very large
/// number.
const NO_LIMIT: u64 = 1 << 60;

/// Returns the lowest memory limit of this process's cgroups in bytes, or `None` if no limit is set.
pub(crate) fn memory_limit() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    limit_files(&groups).into_iter().filter_map(|file| parse(&fs::read_to_string(file).ok()?)).min()
}

/// Returns the paths of the limits of this process's cgroups and all their ancestors. Some may not exist, because a
/// container has its own cgroup mounted at the root.
///
/// `memory.high` counts as a limit, because the kernel slows a process down severely above it.
fn limit_files(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (controller, root, names) in
        [("", ROOT, &["memory.max", "memory.high"][..]), ("memory", ROOT_OF_VERSION_1, &["memory.limit_in_bytes"])]
    {
        // A line is `ID:CONTROLLERS:PATH`. The line of cgroup v2 has no controllers.
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let own = lines.find(|(controllers, _)| controllers.split(',').any(|name| name == controller));
        let own = Path::new(root).join(own.map_or("", |(_, path)| path.trim_start_matches('/')));
        for group in own.ancestors().take_while(|group| group.starts_with(root)) {
            files.extend(names.iter().map(|name| group.join(name)));
        }
    }
    files
}

fn parse(limit: &str) -> Option<u64> {
    limit.trim().parse().ok().filter(|limit| *limit < NO_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_ancestor_cgroups() {
        let expected = [
            "a:b/memory.max",
            "a:b/memory.high",
            "memory.max",
            "memory.high",
            "memory/system.slice/mokv.service/memory.limit_in_bytes",
            "memory/system.slice/memory.limit_in_bytes",
            "memory/memory.limit_in_bytes",
        ];
        let files = limit_files("5:name=systemd:/x\n4:cpu,memory:/system.slice/mokv.service\n0::/a:b\n");
        assert_eq!(files, expected.map(|file| Path::new(ROOT).join(file)));
        let at_root = ["memory.max", "memory.high", "memory/memory.limit_in_bytes"];
        assert_eq!(limit_files("0::/\n"), at_root.map(|file| Path::new(ROOT).join(file)));
    }

    #[test]
    fn no_limit_is_none() {
        assert_eq!(parse("134217728\n"), Some(128 << 20));
        assert_eq!([parse("max\n"), parse("9223372036854771712\n"), parse("")], [None; 3]);
    }
}
