//! Atomic file writes.
//!
//! Data is written to a temporary file, `NAME.RANDOM.partial`, in the destination directory. The file is renamed once
//! it is complete and synced. Readers therefore never see a partial file, even if processes on several machines write
//! to the same path concurrently. A failed write leaves any existing file intact.
//!
//! Dropping an [`AtomicFile`] removes its temporary file. Temporary files left by killed processes are removed by a
//! later write to the same path.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::{Builder, TempPath};

use crate::exit::Failure;

/// File name suffix of temporary files.
const SUFFIX: &str = ".partial";

/// Number of random letters and digits in a temporary file's name.
const RANDOM_CHARS: usize = 16;

/// A temporary file is considered abandoned if it has not been modified for this long. File locks would detect a dead
/// writer sooner, but some network file systems do not support them.
const LEFTOVER_AGE_MIN: Duration = Duration::from_secs(3600);

/// Special paths that refer to this process's open file descriptors.
const OPEN_FILES: [&str; 4] = ["/dev/fd", "/dev/stderr", "/dev/stdout", "/proc/self/fd"];

/// A file that is written under a temporary name. Call [`AtomicFile::replace`] or [`AtomicFile::create_new`] to move it
/// to its final path.
#[derive(Debug)]
pub struct AtomicFile {
    path: PathBuf,
    file: File,
    /// Path of the temporary file. `None` for devices and pipes, which are written directly.
    temporary: Option<TempPath>,
}

impl AtomicFile {
    /// Creates a temporary file for `path` with the permissions `mode`, subject to the umask.
    pub fn open(path: &Path, mode: u32) -> io::Result<Self> {
        if is_stream(path) {
            let file = OpenOptions::new().append(true).open(path)?;
            return Ok(Self { path: path.to_owned(), file, temporary: None });
        }
        if path.is_dir() || path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(ErrorKind::IsADirectory.into());
        }
        let mut prefix = path.file_name().ok_or(ErrorKind::NotFound)?.to_owned();
        prefix.push(".");
        // Unlike `tempfile_in`, `make_in` keeps the temporary name out of error messages.
        let create = |temporary: &Path| OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary);
        let made = Builder::new().prefix(&prefix).rand_bytes(RANDOM_CHARS).suffix(SUFFIX).make_in(folder(path), create);
        let (file, temporary) = made?.into_parts();
        let created = Self { path: path.to_owned(), file, temporary: Some(temporary) };
        // Cleanup is best effort, because abandoned temporary files only waste disk space.
        drop(created.remove_leftovers());
        Ok(created)
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.file.is_terminal()
    }

    /// Gives the file the owner, group and mode of `other`.
    pub fn share_like(&self, other: &fs::Metadata) -> io::Result<()> {
        std::os::unix::fs::fchown(&self.file, Some(other.uid()), Some(other.gid()))?;
        self.file.set_permissions(other.permissions())
    }

    /// Syncs the file and renames it to its final path, replacing any existing file.
    pub fn replace(self) -> io::Result<()> {
        self.name(|temporary, path| Ok(temporary.persist(path)?))
    }

    /// Syncs the file and moves it to its final path. Fails with [`ErrorKind::AlreadyExists`] if the path already
    /// exists.
    pub fn create_new(self) -> io::Result<()> {
        self.name(|temporary, path| match temporary.persist_noclobber(path) {
            Ok(()) => Ok(()),
            Err(_) if exists(path) => Err(ErrorKind::AlreadyExists.into()),
            // Some file systems support neither hard links nor a rename that refuses to overwrite.
            Err(refused) => Ok(refused.path.persist(path)?),
        })
    }

    fn name(self, rename: impl FnOnce(TempPath, &Path) -> io::Result<()>) -> io::Result<()> {
        let Some(temporary) = self.temporary else { return Ok(()) };
        self.file.sync_all()?;
        rename(temporary, &self.path)?;
        match File::open(folder(&self.path)).and_then(|folder| folder.sync_all()) {
            // If the directory is unreadable or does not support `fsync`, sync the whole file system instead.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported
                ) =>
            {
                sync_file_system(&self.file)
            }
            synced => synced,
        }
    }

    /// Removes temporary files for this path that have not been modified for [`LEFTOVER_AGE_MIN`].
    ///
    /// The new file's modification time is used as the current time, because a file server's clock may differ from the
    /// local clock.
    fn remove_leftovers(&self) -> io::Result<()> {
        let now = self.file.metadata()?.modified()?;
        let name = self.path.file_name().unwrap_or_default();
        for entry in fs::read_dir(folder(&self.path))? {
            let entry = entry?;
            if !is_temporary(&entry.file_name(), name) {
                continue;
            }
            let written = entry.metadata()?.modified()?;
            if now.duration_since(written).is_ok_and(|age| age >= LEFTOVER_AGE_MIN) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Converts a file write error into a `Failure` with a hint on how to fix it.
pub fn write_failure(path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ". Free some space, or write to another disk",
        ErrorKind::ReadOnlyFilesystem => ". Write to another disk",
        ErrorKind::PermissionDenied => ". You need permission to create files in its directory",
        ErrorKind::AlreadyExists => ": choose a different file name, or use --force to overwrite it",
        _ => "",
    };
    Failure::error(format!("can't write {}: {error}{hint}", path.display()))
}

/// Returns whether `path` is a device, a pipe or an open file descriptor. Such paths must be written in place because
/// they cannot be replaced.
pub fn is_stream(path: &Path) -> bool {
    OPEN_FILES.iter().any(|open| path.starts_with(open))
        || fs::metadata(path).is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// Returns whether `path` exists. Unlike `Path::exists`, this also returns `true` for a dangling symlink.
pub fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Flushes the entire file system that contains `file` to disk.
#[cfg(target_os = "linux")]
fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

/// Flushes all file systems, then waits for `file` to reach the disk. This is the fallback for platforms without
/// `syncfs`.
#[cfg(not(target_os = "linux"))]
fn sync_file_system(file: &File) -> io::Result<()> {
    rustix::fs::sync();
    file.sync_all()
}

fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns whether `found` has the form `NAME.RANDOM.partial`. A plain `NAME.partial` may be the user's own file.
fn is_temporary(found: &OsStr, name: &OsStr) -> bool {
    let middle = found.as_bytes().strip_prefix(name.as_bytes()).and_then(|rest| rest.strip_suffix(SUFFIX.as_bytes()));
    matches!(middle, Some([b'.', random @ ..]) if random.len() == RANDOM_CHARS && random.iter().all(u8::is_ascii_alphanumeric))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::thread;

    use super::*;

    const MODE: u32 = 0o600;

    fn names(dir: &Path) -> Vec<String> {
        let entries = dir.read_dir().expect("directory").map(|entry| entry.expect("entry").file_name());
        let mut names: Vec<_> = entries.map(|name| name.into_string().expect("UTF-8")).collect();
        names.sort();
        names
    }

    #[test]
    fn concurrent_writers_do_not_mix_contents() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("f");
        let [mut one, mut other] = [(); 2].map(|()| AtomicFile::open(&path, MODE).expect("open"));
        for _ in 0..2 {
            one.write_all(b"one ").expect("write");
            other.write_all(b"other ").expect("write");
        }
        assert!(!path.exists());
        other.replace().expect("replace");
        assert_eq!(fs::read(&path).expect("read"), b"other other ");
        one.replace().expect("replace");
        assert_eq!(fs::read(&path).expect("read"), b"one one ");
        assert_eq!(fs::metadata(&path).expect("metadata").mode() & 0o777, MODE);
        assert_eq!(names(dir.path()), ["f"]);
    }

    #[test]
    fn create_new_does_not_overwrite_and_drop_cleans_up() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("f");
        let [one, other, dropped] = [(); 3].map(|()| AtomicFile::open(&path, MODE).expect("open"));
        one.create_new().expect("a new file");
        assert_eq!(other.create_new().expect_err("it is there").kind(), ErrorKind::AlreadyExists);
        drop(dropped);
        assert_eq!(names(dir.path()), ["f"]);
        let error = AtomicFile::open(dir.path(), MODE).expect_err("a folder");
        assert_eq!(error.kind(), ErrorKind::IsADirectory);
    }

    #[test]
    fn only_abandoned_temporary_files_are_removed() {
        let dir = tempfile::tempdir().expect("directory");
        let digits = "0123456789abcdef";
        let leftovers = [format!("f.{digits}.partial"), "f.0123456789abcXYZ.partial".into()];
        let others = [
            format!("g.{digits}.partial"),
            format!("f.{digits}"),
            "f.old.partial".into(),
            "f.partial".into(),
            "f".into(),
        ];
        let long_ago = std::time::SystemTime::now() - LEFTOVER_AGE_MIN - Duration::from_secs(60);
        for name in leftovers.iter().chain(&others) {
            File::create(dir.path().join(name)).and_then(|file| file.set_modified(long_ago)).expect("create");
        }
        let path = dir.path().join("f");
        let running = AtomicFile::open(&path, MODE).expect("open");
        AtomicFile::open(&path, MODE).and_then(AtomicFile::replace).expect("replace");
        running.replace().expect("a write that goes on keeps its file");
        let mut expected = others.to_vec();
        expected.sort();
        assert_eq!(names(dir.path()), expected);
    }

    #[test]
    fn pipe_is_written_in_place() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("pipe");
        assert!(mokv_test_features::process::Command::new("mkfifo").arg(&path).status().expect("mkfifo").success());
        let reader = thread::spawn({
            let path = path.clone();
            move || fs::read(path).expect("read")
        });
        let mut file = AtomicFile::open(&path, MODE).expect("open");
        file.write_all(b"data").expect("write");
        file.replace().expect("nothing to replace");
        assert_eq!(reader.join().expect("a reader"), b"data");
        assert_eq!(names(dir.path()), ["pipe"]);
    }
}
