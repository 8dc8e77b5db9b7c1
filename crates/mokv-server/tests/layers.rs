//! Enforces the layering inside the crates, as `ARCHITECTURE.md` describes it. A layer may only import from lower layers, and the modules of
//! a folder may not import each other in a cycle.
//!
//! The checks scan the source for module paths, at any depth, so new files and folders are covered automatically. Test
//! code is exempt.

#![allow(missing_docs, clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The folders that have layers, each with its layers from highest to lowest. Every subfolder must be listed. A file
/// that is not listed may use all layers.
const LAYERS: [(&str, &[&str]); 5] = [
    (
        "mokv-cli/src",
        &[
            "bench",
            "import",
            "export",
            "transfer",
            "logging",
            "args",
            "input",
            "output",
            "process",
            "host",
            "atomic_file",
            "exit",
        ],
    ),
    ("mokv-api/src", &["web", "peer", "redis", "etcd", "inspect", "kv", "metrics", "call", "port"]),
    ("mokv-base/src", &["types", "environment"]),
    (
        "mokv-raft/src",
        &[
            "pings",
            "rounds",
            "leadership",
            "replication",
            "state_machine",
            "snapshot",
            "log",
            "term",
            "peer",
            "identity",
        ],
    ),
    (
        "mokv-store/src",
        &[
            "handle", "estimate", "read", "state", "writes", "pairs", "timeline", "leases", "versions", "access",
            "history", "map", "record", "time",
        ],
    ),
];

/// A module or an item, written like a file path without the extension, such as `mokv-store/src/writes/txn`.
type Name = PathBuf;

/// A source file.
struct Source {
    /// The file's path, relative to `crates`.
    file: PathBuf,
    /// The module that the file defines.
    module: Name,
    /// The modules and items of its own crate that the file names.
    uses: BTreeSet<Name>,
    /// The file's code, without comments, tests and whitespace.
    code: String,
}

fn module_of(file: &Path) -> Name {
    match ["mod.rs", "lib.rs", "main.rs"].iter().any(|name| file.ends_with(name)) {
        true => file.parent().expect("a file").to_owned(),
        false => file.with_extension(""),
    }
}

/// Reads the source files of all crates, except test modules.
fn sources() -> Vec<Source> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a folder");
    let folders = fs::read_dir(crates).expect("a folder").map(|entry| entry.expect("an entry").path().join("src"));
    let (mut left, mut texts) = (Vec::from_iter(folders), BTreeMap::new());
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(&path).expect("a folder").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let file = path.strip_prefix(crates).expect("below it").to_owned();
            texts.insert(file, fs::read_to_string(&path).expect("text"));
        }
    }
    let of_tests: BTreeSet<Name> = texts.iter().flat_map(|(file, text)| test_modules(&module_of(file), text)).collect();
    texts.retain(|file, _| !module_of(file).ancestors().any(|module| of_tests.contains(module)));
    assert!(texts.len() > 300, "only {} files were found", texts.len());
    let source = |(file, text): (PathBuf, String)| {
        let module = module_of(&file);
        Source { uses: uses(&module, &text), code: code(&text).split_whitespace().collect(), module, file }
    };
    texts.into_iter().map(source).collect()
}

/// Returns the `#[cfg(test)]` modules that `module` declares.
fn test_modules(module: &Path, text: &str) -> Vec<Name> {
    let lines = text.lines().zip(text.lines().skip(1)).filter(|(attribute, _)| *attribute == "#[cfg(test)]");
    let names = lines.filter_map(|(_, line)| line.split_once("mod ")?.1.strip_suffix(';'));
    names.map(|name| module.join(name)).collect()
}

/// Returns the code of a file as one line, without comments and the test module.
fn code(text: &str) -> String {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: Vec<&str> = code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    code.join(" ")
}

/// Returns what the code of `module` names with `crate::` or `super::`.
fn uses(module: &Path, text: &str) -> BTreeSet<Name> {
    let code = code(text).replace("pub(in crate::", "");
    let starts = code.match_indices("crate::").chain(code.match_indices("super::")).map(|(at, _)| at);
    let mut names = BTreeSet::new();
    for at in starts.filter(|at| !code[..*at].ends_with("::")) {
        read_path(&code[at..], module.to_owned(), &mut names);
    }
    names
}

/// Reads a path such as `super::a::{b, c::D}` from the start of `code`, and adds each name in it to `names`. Returns
/// the rest of `code`.
fn read_path<'a>(code: &'a str, mut name: Name, names: &mut BTreeSet<Name>) -> &'a str {
    let mut code = code.trim_start();
    if code.starts_with('{') {
        while !code.starts_with('}') {
            code = read_path(&code[1..], name.clone(), names).trim_start_matches(|c| c != ',' && c != '}');
        }
        return &code[1..];
    }
    let (word, rest) = code.split_at(code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len()));
    match word {
        "crate" => name = name.iter().take(2).collect(),
        "super" => _ = name.pop(),
        "self" | "" => {}
        _ => name.push(word),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return read_path(rest, name, names);
    }
    names.insert(name);
    rest
}

/// Returns the file or subfolder of `folder` that contains `name`.
fn child<'a>(folder: &Path, name: &'a Path) -> Option<&'a str> {
    name.strip_prefix(folder).ok()?.iter().next()?.to_str()
}

#[test]
fn paths_are_resolved_from_any_depth() {
    let text = "use super::super::a::{self, b::{C, D as E},\n    f,\n};\nfn g() { crate::h::i() } // crate::j";
    let expected = ["x/src/h/i", "x/src/k/a", "x/src/k/a/b/C", "x/src/k/a/b/D", "x/src/k/a/f"];
    assert_eq!(uses(Path::new("x/src/k/l/m"), text), expected.map(Name::from).into());
}

#[test]
fn layers_do_not_import_upwards() {
    let (sources, mut wrong) = (sources(), BTreeSet::new());
    for (folder, layers) in LAYERS {
        let folder = Path::new(folder);
        let rank = |name: &str| layers.iter().position(|layer| *layer == name);
        for Source { file, module, uses, .. } in &sources {
            let Some(own) = child(folder, module) else { continue };
            if rank(own).is_none() && file.parent() != Some(folder) {
                wrong.insert(format!("{} is not a known layer: add it to LAYERS", folder.join(own).display()));
            }
            for used in uses.iter().filter_map(|name| child(folder, name)) {
                if rank(used).zip(rank(own)).is_some_and(|(used, own)| used < own) {
                    let file = file.display();
                    wrong.insert(format!(
                        "{file} uses {used}, but {own} is below {used}: pass the dependency down from {used} instead"
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "imports point upwards:\n{}", Vec::from_iter(wrong).join("\n"));
}

/// The methods of a node that skip a rule. They are public, because the simulator and embedding programs use them.
const UNGUARDED: [&str; 13] = [
    ".store()",
    "budget.reserve(",
    "connection().reserve(",
    ".authorize(",
    ".authorize_read(",
    ".read_barrier(",
    ".key_barrier(",
    ".state_barrier(",
    "node.write(",
    "node().write(",
    "node.watch(",
    "node().watch(",
    "watches().watch(",
];

#[test]
fn the_apis_reach_the_data_only_through_the_gate() {
    let mut wrong = Vec::new();
    for Source { file, code, .. } in sources().iter().filter(|source| source.file.starts_with("mokv-api/src")) {
        let calls = UNGUARDED.iter().filter(|call| code.contains(**call));
        wrong.extend(calls.map(|call| format!("{} calls `{call}`", file.display())));
    }
    assert!(wrong.is_empty(), "use a method of `Gate`, which applies every rule:\n{}", wrong.join("\n"));
}

/// The code that may log an error directly, because it runs only while no node serves, or while the node stops.
const WITHOUT_DOCTOR: [&str; 7] = [
    "mokv-backup/src/offline",
    "mokv-backup/src/restore",
    "mokv-cluster/src/members/leave_state.rs",
    "mokv-node/src/stop.rs",
    "mokv-node/src/upkeep/saved_history.rs",
    "mokv-raft/src/lib.rs",
    "mokv-server/src/server/mod.rs",
];

#[test]
fn a_running_node_records_its_errors_as_problems() {
    let of_node = ["mokv-api", "mokv-backup", "mokv-cluster", "mokv-node", "mokv-raft", "mokv-server", "mokv-store"];
    let is_in = |file: &Path, places: &[&str]| places.iter().any(|place| file.starts_with(place));
    let logs_error = |code: &str| {
        let calls = ["warn!(", "error!("].into_iter().flat_map(|name| code.split(name).skip(1));
        let mut arguments = calls.filter_map(|call| call.split("\")").next()?.split(");").next());
        arguments.any(|text| ["%error", "?error", "{error", "error=", "error,"].iter().any(|use_| text.contains(use_)))
    };
    let mut wrong = sources();
    wrong
        .retain(|Source { file, code, .. }| is_in(file, &of_node) && !is_in(file, &WITHOUT_DOCTOR) && logs_error(code));
    let wrong: Vec<_> = wrong.into_iter().map(|source| source.file).collect();
    assert!(wrong.is_empty(), "use `mokv_base::problems`, so that doctor and the metrics show it too: {wrong:?}");
}

/// A dependency graph that maps each module to the modules it imports.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Finds a dependency cycle and returns it as a path that starts and ends at the same module.
fn cycle<'a>(graph: &Graph<'a>) -> Option<Vec<&'a str>> {
    graph.keys().find_map(|&start| {
        // Map each visited module to its predecessor, so that the cycle can be reconstructed.
        let (mut reached, mut left) = (BTreeMap::new(), vec![start]);
        while let Some(module) = left.pop() {
            for &used in graph[module].iter().filter(|used| **used != module && graph.contains_key(*used)) {
                if !reached.contains_key(used) {
                    reached.insert(used, module);
                    left.push(used);
                }
            }
        }
        let mut cycle = vec![start, *reached.get(start)?];
        while cycle[cycle.len() - 1] != start {
            cycle.push(reached[cycle[cycle.len() - 1]]);
        }
        cycle.reverse();
        Some(cycle)
    })
}

#[test]
fn no_folder_has_an_import_cycle() {
    let sources = sources();
    let mut folders: BTreeMap<&Path, Graph<'_>> = BTreeMap::new();
    for Source { module, uses, .. } in &sources {
        for (folder, own) in module.ancestors().filter_map(|folder| Some((folder, child(folder, module)?))) {
            let used = uses.iter().filter_map(|name| child(folder, name));
            folders.entry(folder).or_default().entry(own).or_default().extend(used);
        }
    }
    let describe = |(folder, graph): (&&Path, _)| Some(format!("{}: {}", folder.display(), cycle(graph)?.join(" -> ")));
    let cycles: Vec<_> = folders.iter().filter_map(describe).collect();
    assert!(cycles.is_empty(), "modules import each other:\n{}", cycles.join("\n"));
}
