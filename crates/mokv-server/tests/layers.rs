//! Enforces the layering described in `ARCHITECTURE.md`. A server layer may only import from lower layers. Import
//! cycles are forbidden within a layer and within the client crate.
//!
//! The checks scan the source for module paths, so new files are covered automatically. Test code is exempt.

#![allow(missing_docs, clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The server's layers, from highest to lowest.
const LAYERS: [&str; 12] = [
    "server",
    "rpc",
    "offline",
    "backup",
    "node",
    "cluster",
    "raft",
    "peer",
    "identity",
    "store",
    "types",
    "environment",
];

/// The sublayers of `rpc`, from highest to lowest. Files directly in `rpc` may use all of them.
const RPC_FOLDERS: [&str; 7] = ["web", "etcd", "inspect", "kv", "metrics", "call", "port"];

/// The `(layer, module)` pairs that a source file references.
type Named = BTreeSet<(String, Option<String>)>;

/// Returns the contents of a crate's non-test source files, keyed by path relative to `src`.
fn sources(name: &str) -> BTreeMap<PathBuf, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(name).join("src");
    let (mut left, mut sources) = (vec![root.clone()], BTreeMap::new());
    while let Some(path) = left.pop() {
        if path.is_dir() {
            left.extend(fs::read_dir(&path).expect("a folder").map(|entry| entry.expect("an entry").path()));
            continue;
        }
        let name = path.strip_prefix(&root).expect("below it").to_owned();
        sources.insert(name, fs::read_to_string(&path).expect("text"));
    }
    let of_tests: BTreeSet<PathBuf> = sources.iter().flat_map(|(path, text)| test_modules(path, text)).collect();
    sources.retain(|path, _| !path.with_extension("").ancestors().any(|module| of_tests.contains(module)));
    sources.remove(Path::new("lib.rs"));
    assert!(sources.len() > 20, "only {} files were found", sources.len());
    sources
}

/// Returns the paths, without extension, of the `#[cfg(test)]` modules that a file declares.
fn test_modules(path: &Path, text: &str) -> Vec<PathBuf> {
    let folder = match path.ends_with("mod.rs") || path.ends_with("lib.rs") {
        true => path.parent().expect("a file").to_owned(),
        false => path.with_extension(""),
    };
    let lines = text.lines().zip(text.lines().skip(1)).filter(|(attribute, _)| *attribute == "#[cfg(test)]");
    let names = lines.filter_map(|(_, line)| line.trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';'));
    names.map(|name| folder.join(name)).collect()
}

/// Returns the layers and modules that a file references, ignoring comments and its test module.
fn named(path: &Path, text: &str) -> Named {
    let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: Vec<&str> = code.lines().map(|line| line.split("//").next().unwrap_or_default()).collect();
    let code = code.join("\n");
    let mut named: Named = code
        .split("crate::")
        .skip(1)
        .map(|rest| {
            let mut parts = rest.split("::");
            let layer = word(parts.next().unwrap_or_default());
            (layer.to_owned(), parts.next().map(|module| word(module).to_owned()))
        })
        .collect();
    // In a file directly inside a layer's directory, `super` refers to that layer.
    if let Some(layer) = path.parent().and_then(Path::to_str).filter(|_| path.iter().count() == 2) {
        for rest in code.split("super::").skip(1) {
            let modules = match rest.strip_prefix('{') {
                Some(list) => list.split('}').next().unwrap_or_default().split(',').map(str::trim).collect(),
                None => vec![rest],
            };
            named.extend(modules.into_iter().map(|module| (layer.to_owned(), Some(word(module).to_owned()))));
        }
    }
    named
}

/// Returns the identifier at the start of `code`.
fn word(code: &str) -> &str {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Returns the layer and module that a file belongs to. The module is `None` for the layer's root file.
fn place(path: &Path) -> (String, Option<String>) {
    let path = path.with_extension("");
    let mut parts = path.iter().map(|part| part.to_str().expect("text").to_owned());
    (parts.next().expect("a name"), parts.next().filter(|module| module != "mod"))
}

/// Returns the sources in the subdirectories of `rpc`, with paths rewritten as if `rpc` were the crate root.
fn rpc_sources() -> BTreeMap<PathBuf, String> {
    let in_rpc = sources("mokv-server").into_iter().filter_map(|(path, text)| {
        let path = path.strip_prefix("rpc").ok().filter(|path| path.iter().count() > 1)?;
        Some((path.to_owned(), text.replace("crate::rpc::", "crate::")))
    });
    in_rpc.collect()
}

/// Asserts that no file imports from a higher layer. `layers` is ordered from highest to lowest.
fn assert_ordered(root: &str, layers: &[&str], sources: BTreeMap<PathBuf, String>) {
    let layer = |name: &str| layers.iter().position(|layer| *layer == name);
    let mut wrong = Vec::new();
    for (path, text) in sources {
        let (own, _) = place(&path);
        let used_in_it = named(&path, &text);
        let path = path.display();
        let Some(own_layer) = layer(&own) else {
            wrong.push(format!("{root}/{path}: {own} is not a known layer; expected one of {}", layers.join(", ")));
            continue;
        };
        for (used, module) in used_in_it {
            if layer(&used).is_some_and(|used_layer| used_layer < own_layer) {
                let module = module.map(|module| format!("/{module}")).unwrap_or_default();
                wrong.push(format!(
                    "{root}/{path} uses {root}/{used}{module}, but {own} is below {used}: pass the dependency down from {used} instead"
                ));
            }
        }
    }
    assert!(wrong.is_empty(), "imports point upwards:\n{}", wrong.join("\n"));
}

#[test]
fn layers_do_not_import_upwards() {
    assert_ordered("src", &LAYERS, sources("mokv-server"));
}

#[test]
fn rpc_sublayers_do_not_import_upwards() {
    assert_ordered("src/rpc", &RPC_FOLDERS, rpc_sources());
}

/// A dependency graph that maps each module to the modules it imports.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// Finds a dependency cycle and returns it as a path that starts and ends at the same module.
fn circle(uses: &Uses) -> Option<Vec<&String>> {
    uses.keys().find_map(|start| {
        // Map each visited module to its predecessor, so that the cycle can be reconstructed.
        let (mut reached, mut left) = (BTreeMap::new(), vec![start]);
        while let Some(module) = left.pop() {
            for used in uses[module].iter().filter(|used| *used != module && uses.contains_key(*used)) {
                if !reached.contains_key(used) {
                    reached.insert(used, module);
                    left.push(used);
                }
            }
        }
        let mut circle = vec![start, *reached.get(start)?];
        while circle[circle.len() - 1] != start {
            circle.push(reached[circle[circle.len() - 1]]);
        }
        circle.reverse();
        Some(circle)
    })
}

#[test]
fn layers_have_no_import_cycles() {
    let mut layers: BTreeMap<String, Uses> = BTreeMap::new();
    for (path, text) in sources("mokv-server").into_iter().chain(rpc_sources()) {
        let (layer, Some(module)) = place(&path) else { continue };
        let used = named(&path, &text).into_iter().filter(|used| used.0 == layer).filter_map(|used| used.1);
        layers.entry(layer.clone()).or_default().entry(module).or_default().extend(used);
    }
    for (layer, uses) in layers {
        assert_eq!(circle(&uses), None, "modules of src/{layer} have an import cycle");
    }
}

#[test]
fn client_has_no_import_cycles() {
    let mut uses = Uses::new();
    for (path, text) in sources("mokv-client") {
        uses.entry(place(&path).0).or_default().extend(named(&path, &text).into_iter().map(|used| used.0));
    }
    assert_eq!(circle(&uses), None);
}
