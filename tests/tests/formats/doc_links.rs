//! Checks that the relative links in the documentation lead to files and headings that exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use optimus_tests::harness::repo_root;

fn pages_under(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                pages_under(&path)
            } else {
                vec![path]
            }
        })
        .filter(|path| is_page(path))
        .collect()
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns a page without its fenced code blocks.
fn prose(page: &Path) -> String {
    let mut in_code = false;
    let text = fs::read_to_string(page).unwrap();
    let lines = text.lines().filter(|line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the targets of inline links, images and link definitions.
fn link_targets(prose: &str) -> Vec<String> {
    let mut targets = vec![];
    // A code span can cross a line break, but not the end of a paragraph.
    for paragraph in prose.split("\n\n") {
        let text: String = paragraph.replace("\\`", "").split('`').step_by(2).collect();
        let inline = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split([')', ' ']).next());
        let defined = text.lines().filter_map(|line| {
            line.strip_prefix('[')?
                .split_once(']')?
                .1
                .strip_prefix(": ")?
                .split(' ')
                .next()
        });
        targets.extend(inline.chain(defined).map(str::to_owned));
    }
    targets
}

/// Returns the anchors that GitHub generates for the headings. A repeated heading gets a number.
fn anchors(prose: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose.lines().filter_map(|line| {
        line.strip_prefix('#')?
            .trim_start_matches('#')
            .strip_prefix(' ')
    }) {
        let slug = heading
            .trim()
            .to_lowercase()
            .replace(' ', "-")
            .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "");
        let mut anchor = slug.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{slug}-{repeats}");
        }
    }
    anchors
}

fn broken_links(page: &Path) -> Vec<String> {
    let resolves = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() {
            page.to_owned()
        } else {
            page.with_file_name(file)
        };
        target.exists()
            && (anchor.is_empty() || !is_page(&target) || anchors(&prose(&target)).contains(anchor))
    };
    let is_external = |link: &str| link.contains("://") || link.starts_with("mailto:");
    link_targets(&prose(page))
        .into_iter()
        .filter(|link| !is_external(link) && !resolves(link))
        .collect()
}

#[test]
fn relative_links_in_the_docs_resolve() {
    let mut pages = pages_under(&repo_root().join("docs"));
    assert!(pages.len() > 40, "the pages were not found: {pages:?}");
    pages.extend(["README.md", "CONTRIBUTING.md"].map(|name| repo_root().join(name)));
    let broken: Vec<String> = pages
        .iter()
        .flat_map(|page| {
            broken_links(page)
                .into_iter()
                .map(move |link| format!("{}: {link}", page.display()))
        })
        .collect();
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn link_check_finds_missing_files_and_anchors() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(
        dir.path().join("b.md"),
        "# Roll back: `web`\n\n## Limits\n\n## Limits\n\n```sh\n# comment\n```\n",
    )
    .unwrap();
    let good = "# Top\n\n[a](#top) [`b`](b.md#roll-back-web) [c](b.md#limits-1) [d](https://example.com/x) `[e](code.md)`\n\n";
    let bad = "[f](gone.md) [g](b.md#comment) ![h](gone.svg) [i](#limits)\n\n[j]: b.md#limits-2\n";
    fs::write(dir.path().join("a.md"), [good, bad].concat()).unwrap();
    assert_eq!(
        broken_links(&dir.path().join("a.md")),
        [
            "gone.md",
            "b.md#comment",
            "gone.svg",
            "#limits",
            "b.md#limits-2"
        ]
    );
}
