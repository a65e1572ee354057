//! Checks the error messages for invalid project files. Each file in `tests/bad-specs` has a different mistake, and the
//! full expected message is stored beside it.
//!
//! A first line `# env: NAME` selects the environment. `UPDATE_EXPECT=1` rewrites the expected messages; review the
//! result.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use optimus_common::Name;
use optimus_common::spec::{self, ParseContext};
use optimus_tests::harness::repo_root;

/// A lower bound on the number of files, to detect missing ones.
const FILES_MIN: usize = 200;

fn message(text: &str) -> String {
    let environment = text
        .lines()
        .next()
        .and_then(|l| l.strip_prefix("# env: "))
        .map(|n| Name::new(n.trim()).unwrap());
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: PathBuf::from("/srv/shop"),
        environment,
    };
    match spec::parse_toml("optimus.toml", text, &context) {
        Err(errors) => errors.to_string(),
        Ok(_) => String::new(),
    }
}

#[test]
fn every_bad_spec_says_what_is_wrong_and_where() {
    let dir = repo_root().join("tests/bad-specs");
    let update = std::env::var_os("UPDATE_EXPECT").is_some();
    let mut seen: BTreeMap<String, String> = BTreeMap::new();
    let mut failures = Vec::new();
    let mut files: Vec<PathBuf> = fs::read_dir(&dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .filter(|p| p.extension().is_some_and(|e| e == "toml"))
        .collect();
    files.sort();
    for file in &files {
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        let found = message(&fs::read_to_string(file).unwrap());
        let expected_file = file.with_extension("txt");
        if update {
            fs::write(&expected_file, &found).unwrap();
        }
        let expected = fs::read_to_string(&expected_file).unwrap_or_default();
        if found.is_empty() {
            failures.push(format!("{name}: nothing is wrong with it"));
        } else if found != expected {
            failures.push(format!("{name}: expected\n{expected}\nfound\n{found}"));
        }
        if let Some(other) = seen.insert(found, name.clone()) {
            failures.push(format!("{name}: has the same message as {other}"));
        }
    }
    assert!(
        files.len() >= FILES_MIN,
        "found {} files, expected at least {FILES_MIN}",
        files.len()
    );
    assert!(
        failures.is_empty(),
        "{} of {}:\n{}",
        failures.len(),
        files.len(),
        failures.join("\n")
    );
}

#[test]
fn oversized_file_is_rejected_without_parsing() {
    let text = format!(
        "name = \"web\"\nrun = \"x\"\n#{}",
        "x".repeat(spec::FILE_MAX)
    );
    assert!(message(&text).contains("the limit is 262144"));
}

#[test]
fn deep_nesting_is_an_error_not_a_crash() {
    for (open, close) in [("[", "]"), ("{a=", "}")] {
        let text = format!(
            "name = \"web\"\nrun = {}{}\n",
            open.repeat(20_000),
            close.repeat(20_000)
        );
        assert!(message(&text).starts_with("error[OPT-1001]"));
    }
}
