//! Decides which files `mokv sync` skips.

use std::cell::{OnceCell, RefCell};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};
use mokv_cli::exit::Failure;

/// Patterns of the files that editors, merge tools and file managers leave behind.
const LEFTOVERS: [&str; 11] =
    ["*~", "*.swp", "*.swo", ".*.sw?", ".#*", "\\#*#", "*.bak", "*.orig", "*.rej", ".DS_Store", "Thumbs.db"];

/// Which files count as ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ignore {
    Nothing,
    /// Leftovers, and the files that match git's ignore rules and are not tracked.
    Untracked,
    /// Leftovers, and all files that match git's ignore rules.
    Matching,
}

/// The rules for skipping files under one directory. Names are relative to that directory, and need not exist.
pub(super) struct Filter {
    root: PathBuf,
    excluded: Gitignore,
    leftovers: Gitignore,
    /// The top-level directory of the git checkout that contains `root`, or `root` itself outside a checkout.
    top: PathBuf,
    /// The files with the rules of the whole checkout and of the user, in the order of their precedence.
    general: Vec<PathBuf>,
    /// Cache of the parsed ignore files.
    rules: RefCell<BTreeMap<PathBuf, Gitignore>>,
    /// The names that git tracks. They are read when a file first matches a rule, so a clean checkout needs no git.
    tracked: OnceCell<BTreeSet<String>>,
    ignore: Ignore,
}

impl Filter {
    /// Creates a filter for `root`, which must be a canonical path. `excluded` holds patterns in `.gitignore` syntax.
    pub(super) fn new(root: &Path, excluded: &[String], ignore: Ignore) -> Result<Self, Failure> {
        let top = root.ancestors().find(|folder| folder.join(".git").exists()).unwrap_or(root);
        let invalid = |error| Failure::usage(format!("invalid --exclude: {error}"));
        // Escape a leading #, which would start a comment in a `.gitignore` file.
        let excluded: Vec<String> = excluded
            .iter()
            .map(|line| if line.starts_with('#') { format!("\\{line}") } else { line.clone() })
            .collect();
        Ok(Self {
            root: root.to_owned(),
            excluded: patterns(
                root,
                excluded.iter().map(|line| line.strip_prefix('.').filter(|rest| rest.starts_with('/')).unwrap_or(line)),
            )
            .map_err(invalid)?,
            leftovers: patterns(root, LEFTOVERS).map_err(Failure::error)?,
            top: top.to_owned(),
            general: [git_dirs(top).common.join("info/exclude")].into_iter().chain(gitconfig_excludes_path()).collect(),
            rules: RefCell::default(),
            tracked: OnceCell::new(),
            ignore,
        })
    }

    /// Returns whether the file or folder `name` matches `--exclude`, or is in `.git`.
    pub(super) fn excludes(&self, name: &str, is_folder: bool) -> bool {
        name.split('/').any(|part| part == ".git")
            || self.paths(name, is_folder).any(|(path, is_folder)| self.excluded.matched(path, is_folder).is_ignore())
    }

    /// Returns whether `name` is ignored by git, is an editor's leftover, or is a link to such a file.
    pub(super) fn ignores(&self, name: &str, is_folder: bool) -> Result<bool, Failure> {
        if self.ignore == Ignore::Nothing {
            return Ok(false);
        }
        for (path, is_folder) in self.paths(name, is_folder) {
            if self.matches_rules(&path, is_folder)? && (self.ignore == Ignore::Matching || !self.is_tracked(name)?) {
                return Ok(true);
            }
        }
        let Some((path, false)) = self.paths(name, is_folder).last() else { return Ok(false) };
        if self.leftovers.matched(&path, false).is_ignore() {
            return Ok(true);
        }
        // For a symlink, also check its target, unless the target is in a Kubernetes volume. The folder names in such a
        // volume start with `..`, so an ignore pattern such as `.*` would match every target.
        let target = path.canonicalize().ok().filter(|target| *target != path);
        match target.as_ref().and_then(|target| target.strip_prefix(&self.root).ok()?.to_str()) {
            Some(target) if !target.split('/').any(|part| part.starts_with("..")) => self.ignores(target, false),
            _ => Ok(false),
        }
    }

    /// Yields `(path, is_folder)` for each parent folder of `name`, and then for `name` itself.
    fn paths(&self, name: &str, is_folder: bool) -> impl Iterator<Item = (PathBuf, bool)> {
        let folders = name.match_indices('/').map(|(end, _)| (&name[..end], true));
        // Yield nothing if `name` has an empty, `.` or `..` component, because a key's path must not escape `root`.
        let is_plain = name.split('/').all(|part| !matches!(part, "" | "." | ".."));
        folders
            .chain([(name, is_folder)])
            .filter(move |_| is_plain)
            .map(|(name, is_folder)| (self.root.join(name), is_folder))
    }

    /// Returns whether git's rules ignore `path`. The nearest ignore file with a matching pattern takes precedence.
    fn matches_rules(&self, path: &Path, is_folder: bool) -> Result<bool, Failure> {
        let folders = path.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.top));
        let general = self.general.iter().map(|file| (self.top.as_path(), file.clone()));
        let mut cache = self.rules.borrow_mut();
        for (folder, file) in folders.map(|folder| (folder, folder.join(".gitignore"))).chain(general) {
            let rules = match cache.entry(file) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let rules = read_rules(folder, new.key())?;
                    new.insert(rules)
                }
            };
            let found = rules.matched(path, is_folder);
            if !found.is_none() {
                return Ok(found.is_ignore());
            }
        }
        Ok(false)
    }

    /// Returns whether git tracks the file `name`, or a file in the folder `name`.
    fn is_tracked(&self, name: &str) -> Result<bool, Failure> {
        let tracked = match self.tracked.get() {
            Some(tracked) => tracked,
            None => {
                let tracked = self.list_tracked().map_err(|why| {
                    Failure::error(format!(
                        "can't ask git whether it tracks {name}, which matches its ignore rules: {why}. Nothing was \
                         written. To skip all such files, use --gitignore. To sync them, use --no-ignore"
                    ))
                })?;
                self.tracked.get_or_init(|| tracked)
            }
        };
        let folder = format!("{name}/");
        Ok(tracked.contains(name)
            || tracked.range(folder.clone()..).next().is_some_and(|next| next.starts_with(&folder)))
    }

    fn list_tracked(&self) -> Result<BTreeSet<String>, String> {
        if !git_dirs(&self.top).own.join("index").exists() {
            return Ok(BTreeSet::new());
        }
        // `core.fsmonitor` would let the checkout run a program. In a git hook, the variables name the hook's repository.
        let listed = Command::new("git")
            .args(["-c", "core.fsmonitor=", "ls-files", "-z", "--recurse-submodules"])
            .current_dir(&self.root)
            .env_remove("GIT_DIR")
            .env_remove("GIT_INDEX_FILE")
            .env_remove("GIT_WORK_TREE")
            .output()
            .map_err(|error| error.to_string())?;
        if !listed.status.success() {
            return Err(String::from_utf8_lossy(&listed.stderr).lines().next().unwrap_or("it failed").to_owned());
        }
        Ok(String::from_utf8_lossy(&listed.stdout).split_terminator('\0').map(str::to_owned).collect())
    }
}

/// The git directories of a checkout. They differ only in a worktree.
struct GitDirs {
    own: PathBuf,
    common: PathBuf,
}

/// Returns the git directories of the checkout `top`. In a worktree or a submodule, `.git` is a file that points there.
fn git_dirs(top: &Path) -> GitDirs {
    let link = fs::read_to_string(top.join(".git")).unwrap_or_default();
    let own = top.join(link.strip_prefix("gitdir:").unwrap_or(".git").trim());
    GitDirs { common: own.join(fs::read_to_string(own.join("commondir")).unwrap_or_default().trim()), own }
}

fn patterns<'a>(root: &Path, lines: impl IntoIterator<Item = &'a str>) -> Result<Gitignore, ignore::Error> {
    let mut rules = GitignoreBuilder::new(root);
    for line in lines {
        rules.add_line(None, line)?;
    }
    rules.build()
}

/// Reads the patterns for `folder` from `file`, if it exists. Fails if a pattern would not apply, because the file that
/// the pattern was written for may be a secret.
fn read_rules(folder: &Path, file: &Path) -> Result<Gitignore, Failure> {
    let failed = |why: &dyn Display| {
        Failure::error(format!(
            "can't use {}: {why}. Nothing was written. To sync without ignore rules, use --no-ignore",
            file.display()
        ))
    };
    let bytes = if file.is_file() { fs::read(file).map_err(|error| failed(&error))? } else { Vec::new() };
    parse_rules(folder, &bytes).map_err(|why| failed(&why))
}

fn parse_rules(folder: &Path, bytes: &[u8]) -> Result<Gitignore, String> {
    // Decode lossily, so that a line with invalid UTF-8 does not disable the later patterns. Git also keeps reading.
    let (text, _) = encoding_rs::UTF_8.decode_with_bom_removal(bytes);
    let mut rules = GitignoreBuilder::new(folder);
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_end_matches('\r');
        if line.contains('\0') {
            return Err(format!("line {number} is UTF-16, which git does not read: save the file as UTF-8"));
        }
        // Git's own templates have `Icon[\r]`, for a file that macOS creates.
        if line.replace("[\r", "").contains('\r') {
            return Err(format!("line {number} ends in CR alone, which git does not read: save the file with LF"));
        }
        let Some(glob) = to_glob(line).filter(|_| !line.starts_with('#')) else { continue };
        if glob.split_once("[:").is_some_and(|(before, after)| before.contains('[') && after.contains(":]")) {
            return Err(format!("line {number} has a named character class: write a range, such as [0-9]"));
        }
        rules.add_line(None, &glob).map_err(|error| format!("line {number}: {error}"))?;
    }
    rules.build().map_err(|error| error.to_string())
}

/// Escapes the braces in one of git's patterns, which the matcher would take for alternatives. Returns `None` if the
/// pattern ends in a lone backslash, because git matches nothing with it.
fn to_glob(pattern: &str) -> Option<String> {
    let (mut glob, mut chars) = (String::new(), pattern.chars());
    while let Some(c) = chars.next() {
        match c {
            '\\' => glob.extend([c, chars.next()?]),
            '{' | '}' => glob.extend(['\\', c]),
            _ => glob.push(c),
        }
    }
    Some(glob)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_mean_what_they_mean_to_git_or_are_refused() {
        let table: [(&[u8], &str, Result<bool, &str>); 11] = [
            (b"\xef\xbb\xbf.env\r\nb\r\n", ".env", Ok(true)),
            (b"# caf\xe9\n.env  ", ".env", Ok(true)),
            (b"build\\\nIcon\r\r\nIcon[\r]\n.env\n", ".env", Ok(true)),
            (b"*.{yml,json}\n", "a.yml", Ok(false)),
            (b"{{name}}\n{\n", "{{name}}", Ok(true)),
            (b"# [[:digit:]]\n", "1", Ok(false)),
            (b"a\nkey[[:digit:]]\n", "key1", Err("line 2 has a named")),
            (b"\xff\xfe.\0e\0n\0v\0", ".env", Err("line 1 is UTF-16")),
            (b"a\n.\0e\0n\0v\0\r\0\n\0", ".env", Err("line 2 is UTF-16")),
            (b"# secrets\r.env\r", ".env", Err("line 1 ends in CR")),
            (b"a\n[z-a]\n", "z", Err("line 2: ")),
        ];
        for (text, name, expected) in table {
            let found = parse_rules(Path::new("/top"), text).map(|rules| rules.matched(name, false).is_ignore());
            match expected {
                Ok(is_ignored) => assert_eq!(found, Ok(is_ignored), "{}", text.escape_ascii()),
                Err(start) => assert!(found.as_ref().is_err_and(|why| why.starts_with(start)), "{found:?}"),
            }
        }
    }
}
