//! `optimus init`: detects the type of a project and writes its `optimus.toml`.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use optimus_common::{Name, spec};
use optimus_detect::{self as detect, DetectError, Detected, Directory, Options};
use tokio::time::timeout;

use super::init_dockerfile;
use crate::client::Session;
use crate::client::process_names::{self, INIT_TIMEOUT};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::project::{FILE_NAME, project_name_from_dir};
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus init                  # Detect the project and write optimus.toml
  optimus init --explain        # Show what was detected; write nothing
  optimus init --dockerfile     # Also write a Dockerfile and a .dockerignore
  optimus init --language node  # Choose the language yourself
  optimus init shop             # Write shop/optimus.toml";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory of the project
    #[arg(value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Show what was detected and why, without writing a file
    #[arg(long)]
    explain: bool,
    /// Language of the project, if detection is ambiguous
    #[arg(long, value_name = "LANGUAGE", value_parser = clap::builder::PossibleValuesParser::new(detect::LANGUAGES))]
    language: Option<String>,
    /// Ignore any Dockerfile, for clusters where no node runs containers
    #[arg(long)]
    no_containers: bool,
    /// Also write a Dockerfile and a .dockerignore for the detected project, for example to add system packages
    #[arg(long, conflicts_with_all = ["explain", "no_containers", "template"])]
    dockerfile: bool,
    /// Skip detection and write a template with every field
    #[arg(long, conflicts_with_all = ["explain", "language", "no_containers"])]
    template: bool,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: &Terminal) -> Result<(), Failure> {
    let mut new_files = Vec::new();
    let mut detected = if args.template {
        None
    } else if args.dockerfile {
        let image = init_dockerfile::generate(&args.dir, args.language.clone())?;
        if args.dir.join(FILE_NAME).exists() {
            return init_dockerfile::add_to_project(&args.dir, &image, terminal);
        }
        new_files = init_dockerfile::files(&args.dir, &image);
        Some(image.project)
    } else {
        detect_for_cluster(args, global, *terminal).await?
    };
    if args.explain {
        let Some(detected) = detected else {
            return Err(Failure::usage(format!(
                "cannot detect the project type in {}",
                args.dir.display()
            ))
            .because("the directory has no recognised manifest")
            .hint("add a manifest (package.json, requirements.txt, go.mod, ...) or a Procfile"));
        };
        if terminal.json {
            terminal.json_document(&detected)?;
        } else {
            terminal.line(detect::explain(&detected).trim_end())?;
        }
        return Ok(());
    }
    let file = args.dir.join(FILE_NAME);
    let fail = |error| write_failure(&file, &error);
    let text = match &mut detected {
        Some(detected) => {
            let folder = args.dir.canonicalize().map_err(fail)?;
            let name = project_name_from_dir(&folder).or_else(|| Name::new("app").ok());
            if let Some(name) = &name {
                process_names::keep_in_init(global, *terminal, name, detected).await;
            }
            name.map_or_else(spec::template, |name| detect::project_file(&name, detected))
        }
        None => spec::template(),
    };
    new_files.insert(0, (file, text));
    create_all(&new_files, detected.as_ref(), terminal)?;
    if let Some(detected) = detected.as_ref().filter(|_| args.dockerfile) {
        init_dockerfile::print_notes(detected, terminal);
    }
    if let Some(detected) = &detected {
        let general = detected.notes.iter().filter(|_| !args.dockerfile).cloned();
        for note in general.chain(detected.volume_notes()) {
            terminal.note(&format!("note: {}", escape_control(&note)));
        }
    }
    if let Some(detected) = &detected {
        let first = &detected.first_deploy;
        let databases = (detected.databases.iter())
            .map(|it| format!("{} is a {} database: {}", it.name, it.engine, it.because));
        for note in (databases.chain(first.notes.clone())).chain(first.missing_note()) {
            terminal.note(&format!("note: {}", escape_control(&note)));
        }
    }
    for note in detected.iter().flat_map(|detected| detected.app.notes()) {
        terminal.note(&format!("note: {note}"));
    }
    match &detected {
        Some(detected) => terminal.note(&format!(
            "detected {}; see `optimus init --explain` for details\nnext: `optimus deploy`",
            detected.title
        )),
        None => {
            terminal.note("next: edit the file, then run `optimus validate` and `optimus deploy`")
        }
    }
    Ok(())
}

fn display(file: &Path) -> String {
    file.strip_prefix("./")
        .unwrap_or(file)
        .display()
        .to_string()
}

pub(super) fn write_failure(file: &Path, error: &std::io::Error) -> Failure {
    let headline = format!("cannot write {}", display(file));
    match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(Exit::Conflict, headline)
            .because("the file already exists")
            .hint("edit the file, or rename it and run the command again"),
        _ => Failure::new(Exit::Failed, headline).because(error.to_string()),
    }
}

/// Creates all of the files or none, and prints their names.
pub(super) fn create_all(
    files: &[(PathBuf, String)],
    detected: Option<&Detected>,
    terminal: &Terminal,
) -> Result<(), Failure> {
    let mut created = Vec::new();
    for (file, text) in files {
        // `create_new` checks and creates in one step, so an existing file is never overwritten.
        let written = fs::File::create_new(file).and_then(|mut output| {
            created.push(file);
            output.write_all(text.as_bytes())
        });
        if let Err(error) = written {
            for file in created {
                let _ = fs::remove_file(file);
            }
            return Err(write_failure(file, &error));
        }
    }
    if terminal.json {
        let found = detected.map(|detected| &detected.title);
        let document =
            serde_json::json!({ "file": created.first(), "files": created, "found": found });
        terminal.json_document(&document)?;
    } else {
        for file in created {
            terminal.line(&display(file))?;
        }
    }
    Ok(())
}

/// Like [`detect_project`], but ignores a Dockerfile if the cluster cannot run containers, as a deploy does.
async fn detect_for_cluster(
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<Option<Detected>, Failure> {
    let detected = detect_project(args, !args.no_containers)?;
    let is_image = (detected.as_ref()).is_some_and(|found| found.build.dockerfile.is_some());
    if is_image
        && args.language.is_none()
        && let Ok(Some(fallback)) = detect_project(args, false)
        && let Ok(session) = Session::open(global, &ScopeArgs::default(), terminal)
        && let Ok(Ok(false)) = timeout(INIT_TIMEOUT, Box::pin(session.runs_containers())).await
    {
        return Ok(Some(fallback));
    }
    Ok(detected)
}

/// Detects the project in the directory. Returns `None` if nothing there looks like a project.
fn detect_project(args: &Args, containers: bool) -> Result<Option<Detected>, Failure> {
    let options = Options {
        language: args.language.clone(),
        containers,
    };
    match detect::detect(&Directory(args.dir.clone()), &options) {
        Ok(detected) => Ok(Some(detected)),
        Err(error) if error.nothing => Ok(None),
        Err(mut error) => {
            error.hint += "; or start from `optimus init --template`";
            Err(detection_failure(&args.dir, error))
        }
    }
}

pub(super) fn detection_failure(dir: &Path, error: DetectError) -> Failure {
    let headline = format!("cannot detect how to build and start {}", dir.display());
    Failure::usage(headline)
        .because(error.message)
        .hint(error.hint)
}
