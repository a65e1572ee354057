//! Converts a Procfile and an `app.json`. They need more than they state, so this uses the project file that
//! `optimus init` would write for the directory.

use std::path::Path;

use optimus_common::Name;
use optimus_detect::{self as detect, Directory, Options};
use serde_json::{Map, Value, json};

use super::{APP_JSON, Imported, ImportedWorkload};

/// Workload name for a project with a single process.
const DEFAULT_NAME: &str = "web";

pub(super) fn read(_: &str, dir: &Path) -> Result<Imported, String> {
    let detected = detect::detect(&Directory(dir.to_owned()), &Options::default())
        .map_err(|error| format!("{}; {}", error.message, error.hint))?;
    if let Some(cause) = &detected.app.syntax_error {
        return Err(format!("{APP_JSON}: {cause}"));
    }
    let default_name = Name::new(DEFAULT_NAME).map_err(|error| error.to_string())?;
    let file: Map<String, Value> = toml::from_str(&detect::project_file(&default_name, &detected))
        .map_err(|error| error.to_string())?;
    let sections = |kind: &str| {
        file.get(kind)
            .and_then(Value::as_object)
            .cloned()
            .unwrap_or_default()
    };
    let mut imported = Imported::default();
    for kind in ["service", "job", "database"] {
        for (name, fields) in sections(kind) {
            let fields = fields.as_object().cloned().unwrap_or_default();
            imported
                .workloads
                .push(ImportedWorkload { kind, name, fields });
        }
    }
    for (name, fields) in sections("secret") {
        let generator = json!({ "length": fields["generate"], "format": fields["format"] });
        imported.generated.insert(
            name,
            serde_json::from_value(generator).map_err(|error| error.to_string())?,
        );
    }
    for warning in detected.app.warnings() {
        imported.warn(APP_JSON, warning.trim_start_matches("app.json: "));
    }
    if let Some(note) = detected.first_deploy.missing_note() {
        imported.warn("Procfile", note);
    }
    for note in detected.volume_notes().into_iter().chain(detected.notes) {
        imported.warn("Procfile", note);
    }
    Ok(imported)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::PROCFILE;

    #[test]
    fn encoding_and_line_ends_do_not_change_the_result() {
        let import = |bytes: &[u8]| {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("requirements.txt"), "gunicorn\n").unwrap();
            std::fs::write(dir.path().join(PROCFILE), bytes).unwrap();
            crate::read(&dir.path().join(PROCFILE))
                .unwrap()
                .to_project_file(PROCFILE)
        };
        let text =
            "# Processes\nweb: ./serve 'a # b' $PORT # comment\nworker: export A=1; ./work\n";
        let expected = import(text.as_bytes());
        assert!(
            expected.contains("[service.worker]") && expected.contains("./serve 'a # b' $PORT"),
            "{expected}"
        );
        for variant in [
            format!("\u{feff}{text}"),
            text.replace('\n', "\r\n"),
            text.replace('\n', "\r"),
        ] {
            assert_eq!(import(variant.as_bytes()), expected, "{variant:?}");
        }
        assert_eq!(
            import(
                &format!("\u{feff}{text}")
                    .encode_utf16()
                    .flat_map(u16::to_le_bytes)
                    .collect::<Vec<u8>>()
            ),
            expected
        );
    }
}
