//! Reads the names of a project's gems.

use std::sync::LazyLock;

use regex::Regex;

use super::pattern;
use crate::tree::SourceTree;

static DECLARED: LazyLock<Regex> = LazyLock::new(|| pattern(r#"^gem\s*\(?\s*["']([\w-]+)["']"#));
static LOCKED: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?m)^    ([\w-]+) \("));
/// The groups of a block or of one gem.
static GROUPS: LazyLock<Regex> =
    LazyLock::new(|| pattern(r"(?:^group\b|\bgroups?:|:groups? *=>)(.*)"));

/// The gems of the Gemfile and its lock file, without those that the Gemfile has only for development and tests.
pub(super) struct Gems(Vec<String>);

impl Gems {
    pub fn read(tree: &SourceTree<'_>) -> Self {
        let gemfile = tree.text("Gemfile").unwrap_or_default();
        let (mut used, mut unused) = (Vec::new(), Vec::new());
        // The line that ends the current block of development gems.
        let mut block_end = None;
        for line in gemfile.lines() {
            let line = line.split('#').next().unwrap_or_default().trim_end();
            let code = line.trim_start();
            if let Some(found) = DECLARED.captures(code) {
                match block_end.is_some() || is_for_development(code) {
                    true => unused.push(found[1].to_owned()),
                    false => used.push(found[1].to_owned()),
                }
            } else if block_end.as_deref() == Some(line) {
                block_end = None;
            } else if block_end.is_none() && code.ends_with(" do") && is_for_development(code) {
                block_end = Some(line.replace(code, "end"));
            }
        }
        let lock = tree.text("Gemfile.lock").unwrap_or_default();
        let locked = LOCKED.captures_iter(&lock).map(|found| found[1].to_owned());
        used.extend(locked.filter(|name| !unused.contains(name)));
        Gems(used)
    }

    pub fn first<'n>(&self, names: &[&'n str]) -> Option<&'n str> {
        names
            .iter()
            .copied()
            .find(|name| self.0.iter().any(|gem| gem == name))
    }

    pub fn has(&self, name: &str) -> bool {
        self.first(&[name]).is_some()
    }
}

/// Returns whether a line names groups, but only those that a build leaves out.
fn is_for_development(line: &str) -> bool {
    GROUPS.captures(line).is_some_and(|found| {
        let has = |words: [&str; 2]| words.iter().any(|word| found[1].contains(word));
        has(["development", "test"]) && !has(["production", "default"])
    })
}
