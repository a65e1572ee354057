//! Fuzz targets for the files of other tools.

use std::fs;
use std::path::Path;

use optimus_common::Name;
use optimus_common::spec::{self, ParseContext, SpecErrors};
use optimus_import::compose::Options;
use optimus_import::{Imported, PROCFILE, envfile};

/// Imports a Compose project. NUL bytes separate the Compose file, `.env` and the override file.
pub fn compose(data: &[u8]) {
    let names = ["compose.yaml", ".env", "compose.override.yaml"];
    let files: Vec<(&str, &[u8])> = names
        .into_iter()
        .zip(data.split(|byte| *byte == 0))
        .collect();
    // The importer copies invalid values for the user to correct, so validation may fail.
    let _ = import_and_validate(&files, |dir| {
        let options = Options {
            allow_missing_files: true,
            confine_to: Some(dir.to_owned()),
            ..Options::default()
        };
        optimus_import::compose::read(dir, &options)
    });
}

/// Imports a Nomad job.
pub fn nomad(data: &[u8]) {
    import_and_validate(&[("job.nomad", data)], |dir| {
        optimus_import::read(&dir.join("job.nomad"))
    })
    .expect("the Nomad importer must remove invalid values");
}

/// Imports the Procfile of a Python project.
pub fn procfile(data: &[u8]) {
    let files = [
        (PROCFILE, data),
        ("requirements.txt", b"gunicorn\n".as_slice()),
    ];
    // A Procfile can exceed the limits of a project file, so validation may fail.
    let _ = import_and_validate(&files, |dir| optimus_import::read(&dir.join(PROCFILE)));
}

/// Imports a temporary directory, checks that a result is well-formed TOML, and returns its validation errors.
fn import_and_validate(
    files: &[(&str, &[u8])],
    read: impl FnOnce(&Path) -> Result<Imported, String>,
) -> Result<(), SpecErrors> {
    let temp = tempfile::tempdir().expect("failed to create a temporary directory");
    // The directory's name becomes the project name, so it must not be random.
    let dir = temp
        .path()
        .canonicalize()
        .expect("failed to resolve the temporary directory")
        .join("shop");
    fs::create_dir(&dir).expect("failed to create the project directory");
    for (name, bytes) in files {
        fs::write(dir.join(name), bytes).expect("failed to write an input file");
    }
    let imported = match read(&dir) {
        Ok(imported) => imported,
        Err(cause) => {
            assert!(!cause.is_empty());
            return Ok(());
        }
    };
    assert!(!imported.workloads.is_empty());
    let text = imported.to_project_file("input");
    if let Err(error) = toml::from_str::<toml::Table>(&text) {
        panic!("the project file is not TOML: {error}\n{text}");
    }
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/".into(),
        environment: None,
    };
    let parsed = spec::parse_toml("optimus.toml", &text, &context)?;
    assert_eq!(spec::check(&parsed.spec), [], "{text}");
    Ok(())
}

/// Parses an env file. Its variables must round-trip through double quotes, in UTF-8 and UTF-16.
pub fn env_file(data: &[u8]) {
    let Ok(variables) = envfile::parse(data) else {
        return;
    };
    let mut text = String::from("\u{feff}");
    for (name, value) in &variables {
        assert!(
            !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0'),
            "{name:?}={value:?}"
        );
        let escaped = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\r', "\\r");
        text.push_str(&format!("{name}=\"{escaped}\"\r\n"));
    }
    assert_eq!(envfile::parse(text.as_bytes()).as_ref(), Ok(&variables));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(envfile::parse(&utf16), Ok(variables));
}
