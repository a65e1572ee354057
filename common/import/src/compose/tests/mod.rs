//! Converts small projects on disk, and checks the validated result.
#![allow(clippy::unwrap_used)]

mod accounting;
mod behaviour;
mod exposure;
mod loading;
mod nodes;
mod profiles;
mod secret_users;
mod services;
mod storage;
mod templates;

use std::fs;

use optimus_common::spec::{ParseContext, ProjectSpec, WorkloadSpec, parse_toml};
use serde_json::Value;

use super::{Options, read};
use crate::Imported;

struct Converted {
    imported: Imported,
    text: String,
    file: Value,
    spec: ProjectSpec,
}

impl Converted {
    fn service(&self, name: &str) -> &Value {
        &self.file["service"][name]
    }

    fn workload(&self, name: &str) -> WorkloadSpec {
        self.spec.workloads[&name.parse::<optimus_common::Name>().unwrap()].clone()
    }

    fn secret(&self, name: &str) -> Option<&str> {
        self.imported.secrets[name]
            .value
            .as_ref()
            .map(|value| value.reveal())
    }

    #[track_caller]
    fn assert_warns(&self, what: &str, why: &str) {
        assert!(
            self.imported
                .lost
                .iter()
                .any(|lost| lost.what == what && lost.why.contains(why)),
            "{:#?}",
            self.imported.lost
        );
    }
}

fn try_convert(files: &[(&str, &str)], options: &Options) -> Result<Converted, String> {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("shop");
    for (path, text) in files {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), text).unwrap();
    }
    let imported = read(&dir, options)?;
    let text = imported.to_project_file("compose.yaml");
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: dir,
        environment: None,
    };
    let parsed = parse_toml("optimus.toml", &text, &context)
        .unwrap_or_else(|errors| panic!("{errors}\n{text}"));
    Ok(Converted {
        imported,
        spec: parsed.spec,
        file: toml::from_str(&text).unwrap(),
        text,
    })
}

/// Converts `compose` as compose.yaml, next to `files`.
fn convert(compose: &str, files: &[(&str, &str)]) -> Converted {
    try_convert(
        &[&[("compose.yaml", compose)], files].concat(),
        &Options::default(),
    )
    .unwrap()
}
