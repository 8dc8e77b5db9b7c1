//! Checks that the READMEs and the run instructions in the examples match the code.

#![allow(clippy::disallowed_methods)]

use std::fs;
use std::path::Path;

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Both READMEs must contain the exact code of `examples/greeting.rs`, which is compiled along with the tests.
#[test]
fn the_program_in_the_readmes_compiles() {
    let example = read("examples/greeting.rs");
    let (_, program) = example.split_once("#![allow(clippy::print_stdout)]\n\n").expect("a head");
    assert!(read("README.md").contains(&format!("```rust\n{program}```\n")));
    let indented: Vec<_> =
        program.lines().map(|line| if line.is_empty() { String::new() } else { format!("    {line}") }).collect();
    assert!(read("../../README.md").contains(&format!("    // src/main.rs\n{}\n\n", indented.join("\n"))));
}

#[test]
fn examples_include_run_instructions() {
    for example in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples")).expect("examples") {
        let name = example.expect("an example").file_name().into_string().expect("a name");
        let command = format!("//! cargo run -p mokv-client --example {}", name.trim_end_matches(".rs"));
        assert!(read(&format!("examples/{name}")).contains(&command), "{name}");
    }
}

#[test]
fn every_package_has_a_readme_and_a_licence() {
    for package in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).expect("packages") {
        let dir = package.expect("a package").path();
        for file in ["README.md", "LICENSE"] {
            assert!(dir.join(file).is_file(), "{} has no {file}", dir.display());
        }
    }
}
