//! Decides which files `mokv sync` skips, and which ones it warns about.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::exit::Failure;
use crate::output::note;

/// Patterns of the files that editors, merge tools and file managers leave behind.
const LEFTOVERS: [&str; 11] =
    ["*~", "*.swp", "*.swo", ".*.sw?", ".#*", "\\#*#", "*.bak", "*.orig", "*.rej", ".DS_Store", "Thumbs.db"];

/// The rules for skipping files under one directory. The rules also apply to keys that have no local file, so that
/// `--delete` does not delete the keys of skipped names.
pub(super) struct Filter {
    root: PathBuf,
    excluded: Gitignore,
    leftovers: Gitignore,
    /// The top-level directory of the git checkout that contains `root`, or `root` itself outside a checkout.
    top: PathBuf,
    /// The rules from `.git/info/exclude` and from the user's git configuration.
    general: [Gitignore; 2],
    /// Cache of the parsed `.gitignore` of each folder.
    by_folder: RefCell<BTreeMap<PathBuf, Gitignore>>,
    skips_ignored: bool,
}

impl Filter {
    /// Creates a filter for `root`, which must be a canonical path. `excluded` holds patterns in `.gitignore` syntax.
    pub(super) fn new(root: &Path, excluded: &[String], skips_ignored: bool) -> Result<Self, Failure> {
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
            general: [read_rules(top, git_dir(top).join("info/exclude")), GitignoreBuilder::new(top).build_global().0],
            by_folder: RefCell::default(),
            skips_ignored,
        })
    }

    /// Returns whether to skip the file or folder `name`, which is relative to `root`.
    pub(super) fn skips(&self, name: &str, is_folder: bool) -> bool {
        name.split('/').any(|part| part == ".git")
            || self.paths(name, is_folder).any(|(path, is_folder)| self.excluded.matched(path, is_folder).is_ignore())
            || (self.skips_ignored && self.doubt(name, is_folder).is_some())
    }

    /// Returns why `name` is probably not meant to be uploaded.
    pub(super) fn doubt(&self, name: &str, is_folder: bool) -> Option<&'static str> {
        if self.paths(name, is_folder).any(|(path, is_folder)| self.git_ignores(&path, is_folder)) {
            return Some("it matches git's ignore rules");
        }
        let (path, _) = self.paths(name, is_folder).last().filter(|_| !is_folder)?;
        // For a symlink, also check its target, unless the target is in a Kubernetes volume. The folder names in such a
        // volume start with `..`, so an ignore pattern such as `.*` would match every target.
        let target = path.canonicalize().ok().filter(|target| *target != path);
        let target = target.as_ref().and_then(|target| target.strip_prefix(&self.root).ok()?.to_str());
        if target.is_some_and(|target| {
            !target.split('/').any(|part| part.starts_with("..")) && self.doubt(target, false).is_some()
        }) {
            return Some("it is a link to an ignored file");
        }
        self.leftovers.matched(path, false).is_ignore().then_some("it looks like an editor's leftover")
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

    /// Returns whether git ignores `path`. The nearest ignore file with a matching pattern takes precedence.
    fn git_ignores(&self, path: &Path, is_folder: bool) -> bool {
        let verdict = |rules: &Gitignore| {
            Some(rules.matched(path, is_folder)).filter(|found| !found.is_none()).map(|found| found.is_ignore())
        };
        let mut by_folder = self.by_folder.borrow_mut();
        let mut folders = path.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.top));
        let nearest = folders.find_map(|folder| {
            verdict(by_folder.entry(folder.to_owned()).or_insert_with(|| read_rules(folder, ".gitignore")))
        });
        nearest.or_else(|| self.general.iter().find_map(verdict)).unwrap_or(false)
    }
}

/// Returns the git directory of the checkout `top`.
/// In a worktree or a submodule, `.git` is a file that points to that directory.
fn git_dir(top: &Path) -> PathBuf {
    let link = fs::read_to_string(top.join(".git")).unwrap_or_default();
    let own = top.join(link.strip_prefix("gitdir:").unwrap_or(".git").trim());
    own.join(fs::read_to_string(own.join("commondir")).unwrap_or_default().trim())
}

fn patterns<'a>(root: &Path, lines: impl IntoIterator<Item = &'a str>) -> Result<Gitignore, ignore::Error> {
    let mut rules = GitignoreBuilder::new(root);
    for line in lines {
        rules.add_line(None, line)?;
    }
    rules.build()
}

/// Reads the patterns in the file `name` in `folder`, if it exists.
fn read_rules(folder: &Path, name: impl AsRef<Path>) -> Gitignore {
    let (mut rules, file) = (GitignoreBuilder::new(folder), folder.join(name));
    let warn = |error: &dyn std::fmt::Display| {
        note(format_args!("warning: some patterns in {} do not apply: {error}", file.display()))
    };
    let bytes =
        if file.is_file() { fs::read(&file).inspect_err(|error| warn(error)).unwrap_or_default() } else { Vec::new() };
    if bytes.contains(&0) {
        warn(&"git does not read UTF-16");
    }
    if bytes.contains(&b'\r') && !bytes.contains(&b'\n') {
        warn(&"git needs a line feed at the end of each line");
    }
    // Decode lossily, so that a line with invalid UTF-8 does not disable the later patterns. Git also keeps reading.
    for line in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines() {
        rules.add_line(None, line).err().inspect(|error| warn(error));
    }
    rules.build().inspect_err(|error| warn(error)).unwrap_or_else(|_| Gitignore::empty())
}
