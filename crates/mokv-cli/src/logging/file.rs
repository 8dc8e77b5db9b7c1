//! The audit log file, with support for log rotation. The file may be renamed, replaced or truncated while the node is
//! running.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mokv_base::problems::{Problem, Tracker};

/// Minimum interval between checks for whether the log file has been rotated.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An append-only log file that is reopened automatically after it is renamed, replaced or deleted.
pub(crate) struct LogFile {
    path: PathBuf,
    file: Lines<File>,
    /// Device and inode of the open file.
    id: (u64, u64),
    checked_at: Instant,
    reopening: Tracker,
}

impl LogFile {
    /// Opens the log file for appending, creating it if necessary.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        // Use append mode so that writes go to the end of the file even after it has been truncated.
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&path)?;
        let id = id(&file.metadata()?);
        let file = Lines { out: file, is_cut: false };
        Ok(Self { path, file, id, checked_at: Instant::now(), reopening: Tracker::new(Problem::AuditLog) })
    }

    /// Reopens the log file if it has been rotated. If reopening fails, writes continue to go to the old file.
    fn follow_path(&mut self) {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return;
        }
        self.checked_at = Instant::now();
        if let Ok(found) = fs::metadata(&self.path)
            && id(&found) == self.id
        {
            self.reopening.succeed();
            // If the file was truncated, it no longer ends in a partial line.
            self.file.is_cut &= found.len() > 0;
            return;
        }
        match Self::open(self.path.clone()) {
            Ok(opened) => *self = opened,
            Err(error) => self.reopening.fail(format_args!(
                "audit-log: {} can't be reopened: {error}. Continuing to write to the old file",
                self.path.display()
            )),
        }
    }
}

/// Callers must pass exactly one complete line per write.
impl Write for LogFile {
    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        self.follow_path();
        let failed = |error| io::Error::other(format!("can't write to {}: {error}", self.path.display()));
        self.file.write(line).map_err(failed)
    }

    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// A line writer that recovers from partial writes. If a line is cut short (e.g. by a full disk), a newline is inserted
/// before the next line.
struct Lines<W> {
    out: W,
    /// Whether the last line was only partially written.
    is_cut: bool,
}

impl<W: Write> Lines<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.is_cut {
            self.out.write_all(b"\n")?;
            self.is_cut = false;
        }
        let mut rest = line;
        while !rest.is_empty() {
            match self.out.write(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
            self.is_cut = !rest.is_empty();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mock disk that reports `StorageFull` after `space` bytes.
    struct Disk {
        written: Vec<u8>,
        space: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let part = bytes.len().min(self.space - self.written.len());
            if part == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.written.write(&bytes[..part])
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn partial_write_does_not_corrupt_next_line() {
        let mut lines = Lines { out: Disk { written: Vec::new(), space: 7 }, is_cut: false };
        lines.write(b"one\n").expect("there is space");
        lines.write(b"second\n").expect_err("there is space for a part");
        lines.write(b"third\n").expect_err("there is no space");
        lines.out.space = 100;
        lines.write(b"fourth\n").expect("there is space");
        assert_eq!(String::from_utf8_lossy(&lines.out.written), "one\nsec\nfourth\n");
    }

    /// Writes a line, forcing a check for log rotation first.
    fn write(file: &mut LogFile, line: &str) {
        file.checked_at -= CHECK_INTERVAL;
        file.write_all(line.as_bytes()).expect("written");
    }

    #[test]
    fn follows_log_rotation() {
        let dir = tempfile::tempdir().expect("directory");
        let [folder, path, old, new] = ["log", "log/audit", "log/audit.1", "new"].map(|name| dir.path().join(name));
        fs::create_dir(&folder).expect("created");
        let read = |path: &PathBuf| fs::read_to_string(path).expect("a file");
        let mut file = LogFile::open(path.clone()).expect("opened");
        write(&mut file, "1\n");
        fs::rename(&path, &old).expect("renamed");
        write(&mut file, "2\n");
        assert_eq!((read(&old), read(&path)), ("1\n".into(), "2\n".into()), "a missing file is created");

        fs::write(&new, "").expect("created");
        fs::rename(&new, &path).expect("replaced");
        write(&mut file, "3\n");
        assert_eq!(read(&path), "3\n", "another file is used");

        file.file.is_cut = true;
        fs::write(&path, "").expect("emptied");
        write(&mut file, "4\n");
        assert_eq!(read(&path), "4\n", "an emptied file begins again");

        let moved = dir.path().join("moved");
        fs::rename(&folder, &moved).expect("renamed");
        write(&mut file, "5\n");
        assert_eq!(read(&moved.join("audit")), "4\n5\n", "without a folder, the old file stays in use");
        fs::create_dir(&folder).expect("created");
        write(&mut file, "6\n");
        assert_eq!(read(&path), "6\n");
    }
}
