//! Checks that each file in `good-specs/` parses to the JSON beside it: the full spec with defaults, and the warnings.
//!
//! A first line `# environment: NAME` selects the environment. `UPDATE_EXPECT=1` rewrites the JSON; review it before
//! committing.

use std::fs;
use std::path::{Path, PathBuf};

use optimus_common::Name;
use optimus_common::spec::{self, ParseContext, ProjectSpec};
use optimus_tests::harness::repo_root;

#[test]
fn each_good_spec_is_read_as_expected() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("good-specs");
    let mut specs: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    specs.retain(|path| path.extension().is_some_and(|e| e == "toml"));
    specs.sort();
    let mut failures = Vec::new();
    for path in &specs {
        let text = fs::read_to_string(path).unwrap();
        let environment = text
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("# environment: "))
            .map(|name| Name::new(name).unwrap());
        let context = ParseContext {
            default_project: Name::new("shop").ok(),
            base_dir: "/srv/shop".into(),
            environment,
        };
        let parsed = spec::parse_toml("optimus.toml", &text, &context)
            .unwrap_or_else(|errors| panic!("{}:\n{errors}", path.display()));
        assert_eq!(spec::check(&parsed.spec), [], "{}", path.display());
        let stored = serde_json::to_string(&parsed.spec).unwrap();
        assert_eq!(
            serde_json::from_str::<ProjectSpec>(&stored).unwrap(),
            parsed.spec
        );
        let shown = serde_json::json!({
            "spec": parsed.spec,
            "warnings": parsed.warnings,
            "environments": parsed.environments,
        });
        let shown = format!("{}\n", serde_json::to_string_pretty(&shown).unwrap());
        let expected = path.with_extension("json");
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            fs::write(&expected, &shown).unwrap();
        }
        if fs::read_to_string(&expected).unwrap_or_default() != shown {
            failures.push(format!("{} is read as\n{shown}", path.display()));
        }
    }
    assert!(
        failures.is_empty(),
        "{}\nUPDATE_EXPECT=1 rewrites them",
        failures.join("\n")
    );
    assert!(specs.len() >= 20, "{} good specs", specs.len());
}

/// A snippet that is not a complete file is parsed with a minimal header prepended.
#[test]
fn the_project_files_in_the_guides_are_read() {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv/shop".into(),
        environment: None,
    };
    for page in ["docs/concepts/deployments.md", "docs/guides/jobs.md"] {
        let text = fs::read_to_string(repo_root().join(page)).unwrap();
        let shown: Vec<&str> = text
            .split("```toml\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .collect();
        assert!(shown.len() >= 2, "{page} shows {} files", shown.len());
        for file in shown {
            let top = if file.contains("run = ") {
                ""
            } else {
                "name = \"web\"\nrun = \"./web\"\nreplicas = 6\n"
            };
            let parsed = spec::parse_toml(page, &format!("{top}{file}"), &context)
                .unwrap_or_else(|errors| panic!("{page}:\n{errors}"));
            assert!(!parsed.spec.workloads.is_empty(), "{page}");
        }
    }
}
