//! Writes files below a directory, under names that are not trusted.
//!
//! Every step opens one path component relative to the last, and never follows a link. So a name cannot lead outside
//! the directory, even if links are swapped in meanwhile.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use mokv_cli::output::note;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, Uid, fchmod, fchown, fstat, mkdirat, openat, renameat, statat, unlinkat,
};
use rustix::io::Errno;

/// Why a file was not written or removed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FileError {
    /// This name cannot be a file here.
    #[error("{0}")]
    Refused(&'static str),
    /// The file system failed, for example because it is full.
    #[error("{0}")]
    Failed(String),
}

impl From<Errno> for FileError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::LOOP | Errno::NOTDIR => Self::Refused("a link or a file is in the way of its directory"),
            Errno::NAMETOOLONG => Self::Refused("its name is too long for a file"),
            errno => io::Error::from(errno).into(),
        }
    }
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The directory that `mokv pull` writes to.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The permissions of the files. Without them, new files are private and existing files keep theirs.
    pub(super) mode: Option<Mode>,
    /// The last known metadata of each file and folder, used to restore the mode and owner if it is recreated.
    ///
    /// Folder names end in a slash. The top-level directory has the empty name.
    seen: RefCell<BTreeMap<String, Stat>>,
}

/// Maximum number of files and folders whose metadata is remembered.
const SEEN_MAX: usize = 100_000;

impl Directory {
    pub(super) fn new(path: PathBuf, mode: Option<Mode>) -> Self {
        Self { path, mode, seen: RefCell::default() }
    }

    /// Returns the metadata of the file `name`, and saves it in `seen`. `parent` is the folder that holds the file.
    /// Returns `None` if the file is missing, and fails if it is not a [`regular_file`].
    fn look(&self, parent: &OwnedFd, name: &str) -> Result<Option<Stat>, FileError> {
        Ok(regular_file(parent, components(name)?.1)?.inspect(|found| self.remember(name, *found)))
    }

    fn remember(&self, name: &str, found: Stat) {
        let mut seen = self.seen.borrow_mut();
        if seen.len() < SEEN_MAX || seen.contains_key(name) {
            seen.insert(name.to_owned(), found);
        }
    }

    /// Makes `value` the content of the file `name`, atomically. Returns `false` if it had that content already.
    pub(super) fn write(&self, name: &str, value: &[u8]) -> Result<bool, FileError> {
        let (folders, file) = components(name)?;
        if !self.path.is_dir() {
            fs::create_dir_all(&self.path)?;
            self.restore_folder(&File::open(&self.path)?.into(), "")?;
        }
        let parent = self.open(&folders, true)?;
        let old = self.look(&parent, name)?.or_else(|| self.seen.borrow().get(name).copied());
        let old_mode = old.as_ref().map(|old| Mode::from_raw_mode(old.st_mode));
        if self.is_current(&parent, name, value)? {
            return Ok(false);
        }
        // The leading dot hides the unfinished file from patterns such as `*.conf` and `*`.
        let temporary = format!(".mokv-{:016x}.partial", rand::random::<u64>());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut new = File::from(openat(&parent, &temporary, flags, Mode::from_raw_mode(0o600))?);
        let mut finish = || -> Result<(), FileError> {
            new.write_all(value)?;
            if let Some(old) = &old {
                keep_owner(&new, old, &self.path.join(name))?;
            }
            self.mode.or(old_mode).map(|mode| fchmod(&new, mode)).transpose()?;
            new.sync_all()?;
            Ok(renameat(&parent, &temporary, &parent, file)?)
        };
        finish().inspect_err(|_| unlinkat(&parent, &temporary, AtFlags::empty()).unwrap_or_default())?;
        Ok(true)
    }

    /// Returns whether the file `name` is missing or differs from `value`.
    /// Returns `None` if `name` cannot be used for a regular file.
    pub(super) fn differs(&self, name: &str, value: &[u8]) -> Option<bool> {
        let is_current =
            components(name).and_then(|(folders, _)| self.is_current(&self.open(&folders, false)?, name, value));
        (!matches!(is_current, Err(FileError::Refused(_)))).then(|| is_current != Ok(true))
    }

    fn is_current(&self, parent: &OwnedFd, name: &str, value: &[u8]) -> Result<bool, FileError> {
        let Some(found) = self.look(parent, name)? else { return Ok(false) };
        let has_mode = self.mode.is_none_or(|mode| mode == Mode::from_raw_mode(found.st_mode));
        Ok(has_mode && found.st_size as u64 == value.len() as u64 && has_content(parent, components(name)?.1, value))
    }

    /// Removes the file `name`, and the folders that this leaves empty. Returns `false` if there was no such file.
    pub(super) fn remove(&self, name: &str) -> Result<bool, FileError> {
        let Ok((mut folders, file)) = components(name) else { return Ok(false) };
        let parent = match self.open(&folders, false) {
            Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::NAMETOOLONG) => return Ok(false),
            parent => parent?,
        };
        match self.look(&parent, name) {
            Ok(None) | Err(FileError::Refused(_)) => return Ok(false),
            found => drop(found?),
        }
        unlinkat(&parent, file, AtFlags::empty())?;
        while let Some(folder) = folders.pop()
            && self.open(&folders, false).and_then(|parent| unlinkat(&parent, folder, AtFlags::REMOVEDIR)).is_ok()
        {
        }
        Ok(true)
    }

    /// Returns the names of all regular files that a key could have written.
    pub(super) fn files(&self) -> io::Result<BTreeSet<String>> {
        let mut files = BTreeSet::new();
        if self.path.exists() {
            add_files(&self.path, "", &mut files)?;
        }
        Ok(files)
    }

    /// Opens the folder at the end of `folders`. If `creates`, missing folders are created.
    fn open(&self, folders: &[&str], creates: bool) -> Result<OwnedFd, Errno> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let (mut opened, mut name) = (rustix::fs::open(&self.path, flags, Mode::empty())?, String::new());
        self.remember(&name, fstat(&opened)?);
        for folder in folders {
            name.extend([folder, "/"]);
            opened = match openat(&opened, *folder, flags | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOENT) if creates => {
                    mkdirat(&opened, *folder, Mode::from_raw_mode(0o777))?;
                    let created = openat(&opened, *folder, flags | OFlags::NOFOLLOW, Mode::empty())?;
                    self.restore_folder(&created, &name)?;
                    created
                }
                found => found?,
            };
            self.remember(&name, fstat(&opened)?);
        }
        Ok(opened)
    }

    /// Restores the previous mode and owner of a recreated folder, if they are known.
    fn restore_folder(&self, created: &OwnedFd, name: &str) -> Result<(), Errno> {
        let Some(old) = self.seen.borrow().get(name).copied() else { return Ok(()) };
        keep_owner(created, &old, &self.path.join(name))?;
        fchmod(created, Mode::from_raw_mode(old.st_mode))
    }
}

/// Copies the owner and group from `old` to the file or folder `new`.
/// Prints a warning about `path` if they cannot be set.
fn keep_owner(new: &impl AsFd, old: &Stat, path: &Path) -> Result<(), Errno> {
    let (owner, group) = (Some(Uid::from_raw(old.st_uid)), Some(Gid::from_raw(old.st_gid)));
    // Fall back to changing only the group, because only root may change the owner.
    fchown(new, owner, group).or_else(|_| fchown(new, None, group)).unwrap_or_default();
    let [before, now] = [old, &fstat(new)?].map(|file| format!("{}:{}", file.st_uid, file.st_gid));
    if now != before {
        note(format_args!(
            "warning: {} now belongs to {now} instead of {before}. To keep its owner, run mokv as that user or as root",
            path.display()
        ));
    }
    Ok(())
}

/// Maximum number of folders in a name. Deeper trees can exceed the longest path that other programs can open.
const DEPTH_MAX: usize = 64;

/// Returns whether a key with this name can become a file.
pub(super) fn is_file_name(name: &str) -> bool {
    components(name).is_ok()
}

/// Splits a name into its folders and its file name.
fn components(name: &str) -> Result<(Vec<&str>, &str), FileError> {
    let mut parts: Vec<&str> = name.split('/').collect();
    if parts.iter().any(|part| matches!(*part, "" | "." | "..") || part.contains('\0')) {
        return Err(FileError::Refused("its name is not a plain relative path"));
    }
    // Files in `.git` could make git run commands. Some file systems ignore case.
    if parts.iter().any(|part| part.eq_ignore_ascii_case(".git")) {
        return Err(FileError::Refused("nothing is written to .git"));
    }
    let file = parts.pop().unwrap_or_default();
    if parts.len() > DEPTH_MAX { Err(Errno::NAMETOOLONG.into()) } else { Ok((parts, file)) }
}

/// Returns the metadata of the file `name`, or `None` if there is none. Refuses anything but a regular file.
fn regular_file(parent: &OwnedFd, name: &str) -> Result<Option<Stat>, FileError> {
    match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(found) if FileType::from_raw_mode(found.st_mode) == FileType::RegularFile => Ok(Some(found)),
        Ok(_) => Err(FileError::Refused("a link, a directory or a special file has its name")),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

fn has_content(parent: &OwnedFd, name: &str, value: &[u8]) -> bool {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut content = Vec::new();
    openat(parent, name, flags, Mode::empty()).is_ok_and(|file| File::from(file).read_to_end(&mut content).is_ok())
        && content == value
}

fn add_files(folder: &Path, prefix: &str, files: &mut BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().into_string().map(|name| format!("{prefix}{name}"));
        match (name.ok().filter(|name| is_file_name(name)), entry.file_type()?) {
            (Some(name), kind) if kind.is_dir() => add_files(&entry.path(), &format!("{name}/"), files)?,
            (Some(name), kind) if kind.is_file() => drop(files.insert(name)),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn directory(parent: &Path) -> Directory {
        Directory::new(parent.join("out"), None)
    }

    #[test]
    fn no_name_leads_outside_or_through_a_link() {
        let parent = tempfile::tempdir().expect("a directory");
        let (out, outside) = (directory(parent.path()), parent.path().join("outside"));
        fs::create_dir(&outside).expect("created");
        fs::write(outside.join("file"), "theirs").expect("written");
        assert_eq!(out.write("plain", b"1"), Ok(true));
        symlink(&outside, out.path.join("folder")).expect("a link");
        symlink(outside.join("file"), out.path.join("link")).expect("a link");
        let absolute = outside.join("file").display().to_string();
        let (long, deep) = ("x".repeat(300), "x/".repeat(100) + "y");
        let names =
            ["../outside/file", &absolute, "folder/file", "folder/new/x", "link", "a//b", "", ".", "a\0", "plain/x"];
        for name in names.into_iter().chain([".git/config", "a/.GIT/x", &long, &deep]) {
            assert!(matches!(out.write(name, b"mine"), Err(FileError::Refused(_))), "{name}");
            assert_eq!(out.remove(name), Ok(false), "{name}");
        }
        assert_eq!(fs::read_dir(&outside).expect("listed").count(), 1);
        assert_eq!(fs::read(outside.join("file")).expect("read"), b"theirs");
        assert_eq!(out.files().expect("listed"), BTreeSet::from(["plain".to_owned()]));
    }

    #[test]
    fn a_new_file_is_private_unless_a_mode_is_given() {
        for (mode, expected) in [(None, 0o600), (Some(Mode::from_raw_mode(0o644)), 0o644)] {
            let parent = tempfile::tempdir().expect("a directory");
            let out = Directory::new(parent.path().join("out"), mode);
            assert_eq!(out.write("a/key", b"1"), Ok(true));
            assert_eq!(fs::metadata(out.path.join("a/key")).expect("a file").permissions().mode() & 0o777, expected);
        }
    }

    #[test]
    fn a_file_keeps_its_permissions_and_takes_its_empty_folders_along() {
        let parent = tempfile::tempdir().expect("a directory");
        let out = directory(parent.path());
        let file = out.path.join("a/b/c");
        assert_eq!((out.write("a/b/c", b"1"), out.write("a/b/c", b"1")), (Ok(true), Ok(false)));
        fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).expect("changed");
        assert_eq!(out.write("a/b/c", b"2"), Ok(true));
        assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o640);
        assert_eq!(out.remove("a/b/c"), Ok(true));
        assert_eq!(fs::read_dir(&out.path).expect("listed").count(), 0);
        assert_eq!(out.write("a/b/c", b"3"), Ok(true));
        assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn a_folder_that_is_created_again_gets_its_permissions_back() {
        let parent = tempfile::tempdir().expect("a directory");
        let out = directory(parent.path());
        let folders = [out.path.clone(), out.path.join("certs")];
        let modes =
            || folders.each_ref().map(|path| fs::metadata(path).expect("a folder").permissions().mode() & 0o777);
        assert_eq!(out.write("certs/old", b"1"), Ok(true));
        for folder in &folders {
            fs::set_permissions(folder, PermissionsExt::from_mode(0o710)).expect("changed");
        }
        assert_eq!((out.remove("certs/old"), out.write("certs/new", b"2")), (Ok(true), Ok(true)));
        assert_eq!(modes(), [0o710; 2]);
        fs::remove_dir_all(&out.path).expect("removed");
        assert_eq!(out.write("certs/new", b"2"), Ok(true));
        assert_eq!(modes(), [0o710; 2]);
    }
}
