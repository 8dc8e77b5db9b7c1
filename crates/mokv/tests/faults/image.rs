//! Loop-mounted ext4 images for simulating power loss and full, hung or read-only disks.

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::faults::node::Machine;
use crate::faults::tools::{Tool, run, runs};

/// Tools required by tests that use a disk image.
pub(crate) const TOOLS: [Tool; 4] = [Tool::Root, Tool::Ext4, Tool::Python, Tool::UtilLinux];

/// Python script that simulates a power loss using `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`. Unsynced
/// data is discarded and all further I/O fails.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// A mounted ext4 image, unmounted on drop. Declare it before the cluster, so that it outlives the processes that use
/// it.
pub(crate) struct Image {
    file: PathBuf,
    mount: PathBuf,
}

impl Image {
    /// Creates an ext4 image of the given size in `dir` and mounts it at `dir/name`.
    pub(crate) fn new(dir: &Path, name: &str, mebibytes: u64) -> Self {
        let image = Self { file: dir.join(format!("{name}.img")), mount: dir.join(name) };
        File::create_new(&image.file).and_then(|file| file.set_len(mebibytes << 20)).expect("image");
        run("mkfs.ext4", ["-q", "-F", "-m", "0", &text(&image.file)]);
        std::fs::create_dir(&image.mount).expect("mount point");
        image.mount();
        image
    }

    /// Creates one disk image for each node of a three-node cluster.
    pub(crate) fn three(dir: &Path, mebibytes: u64) -> Vec<Self> {
        (0..3).map(|index| Self::new(dir, &format!("disk-{index}"), mebibytes)).collect()
    }

    /// Returns a node configuration with its data directory on this disk.
    pub(crate) fn place(&self) -> Machine {
        Machine::local(self.mount.join("data"))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.mount.join(name)
    }

    pub(crate) fn mount(&self) {
        run("mount", ["-o", "loop", &text(&self.file), &text(&self.mount)]);
    }

    pub(crate) fn unmount(&self) {
        run("umount", [&self.mount]);
    }

    /// Simulates a power loss by discarding unsynced data. All I/O fails until the image is unmounted and mounted
    /// again.
    pub(crate) fn power_off(&self) {
        run("python3", ["-c", SHUTDOWN, &text(&self.mount)]);
    }

    /// Makes the file system read-only until it is remounted, as ext4 does after an I/O error.
    pub(crate) fn abort(&self) {
        run("mount", ["-o", "remount,abort", &text(&self.mount)]);
    }

    /// Blocks all writes and syncs until the returned guard is dropped. Declare the guard after the cluster, so that
    /// the disk is unfrozen before the nodes are killed.
    pub(crate) fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze", ["-f", &text(&self.mount)]);
        Frozen(self)
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl Drop for Image {
    fn drop(&mut self) {
        // Ignore errors, because a failed test may have left the image unmounted.
        runs("umount", [&self.mount]);
    }
}

/// A guard that unfreezes the file system when dropped. Returned by [`Image::freeze`].
pub(crate) struct Frozen<'a>(&'a Image);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        runs("fsfreeze", ["-u", &text(&self.0.mount)]);
    }
}
