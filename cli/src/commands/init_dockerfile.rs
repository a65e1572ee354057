//! `optimus init --dockerfile`: generates a Dockerfile from the detected project, and from its project file if it has one.

use std::path::{Path, PathBuf};

use optimus_common::spec::Driver;
use optimus_detect::{self as detect, DetectError, Detected, Directory, ImageFiles, Options};

use super::init::{create_all, detection_failure, write_failure};
use crate::project::{FILE_NAME, ProjectFile};
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::Terminal;

const DOCKERFILE: &str = "Dockerfile";

pub(super) fn generate(dir: &Path, language: Option<String>) -> Result<ImageFiles, Failure> {
    // Detection would otherwise fail first, with advice about the cluster.
    if dir.join(DOCKERFILE).exists() {
        let exists = std::io::ErrorKind::AlreadyExists.into();
        return Err(write_failure(&dir.join(DOCKERFILE), &exists));
    }
    if language.as_deref() == Some("docker") {
        return Err(
            Failure::usage("`--language docker` cannot be used with `--dockerfile`")
                .hint("name the application's language, or leave it to detection"),
        );
    }
    let listing = Directory(dir.to_owned());
    let options = Options {
        language,
        containers: false,
    };
    let failed = |error: DetectError| detection_failure(dir, error);
    if !dir.join(FILE_NAME).exists() {
        let found = detect::detect(&listing, &options).map_err(failed)?;
        return Ok(detect::image_files(&listing, &found));
    }
    let file = ProjectFile::read(dir)?;
    let project = file.parse_declared(None, None)?;
    let found = detect::detect_declared(&listing, &options, &project, &file.base_dir);
    let Some(found) = found.map_err(failed)? else {
        return Err(Failure::usage("cannot write a Dockerfile")
            .because(format!(
                "{} has no process that runs in its directory",
                file.display_name
            ))
            .hint("run `optimus init --dockerfile DIR` for the application's own directory"));
    };
    Ok(detect::image_files(&listing, &found))
}

/// Returns the path and the text of each file.
pub(super) fn files(dir: &Path, image: &ImageFiles) -> Vec<(PathBuf, String)> {
    vec![
        (dir.join(DOCKERFILE), image.dockerfile.clone()),
        (dir.join(".dockerignore"), image.dockerignore.clone()),
    ]
}

pub(super) fn print_notes(project: &Detected, terminal: &Terminal) {
    for note in &project.notes {
        terminal.note(&format!("note: {}", escape_control(note)));
    }
}

/// Writes the image's files beside an existing project file, and prints the edits that the project file needs.
pub(super) fn add_to_project(
    dir: &Path,
    image: &ImageFiles,
    terminal: &Terminal,
) -> Result<(), Failure> {
    create_all(&files(dir, image), Some(&image.project), terminal)?;
    print_notes(&image.project, terminal);
    let deployed = ProjectFile::read(dir)?.parse(None, None)?;
    let build = format!("set `build = {{ dockerfile = \"{DOCKERFILE}\" }}`");
    let mut edits = Vec::new();
    for (position, process) in image.project.processes.iter().enumerate() {
        let name = process.name.as_deref().unwrap_or_default();
        let mut workloads = deployed.spec.workloads.iter();
        if position == 0 && image.replaces_server {
            edits.push(format!("{build} and remove `run` for {name}"));
        } else if workloads
            .any(|(key, spec)| key.as_str() == name && spec.driver == Driver::Process)
        {
            edits.push(format!("{build} for {name}"));
        }
    }
    if edits.is_empty() {
        terminal.note("next: `optimus deploy`");
    } else {
        terminal.note(&format!(
            "next: edit {FILE_NAME} so that it uses the image, then run `optimus deploy`\n  {}",
            edits.join("\n  ")
        ));
    }
    Ok(())
}
