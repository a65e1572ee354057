//! `optimus import`: converts a compose file, Procfile or Nomad job to a project file.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::project::import::{COMPOSE_FILES, PROCFILE, reader};
use crate::project::{FILE_NAME, ProjectFile};
use crate::ui::error::{Exit, Failure};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus import                     # Convert ./compose.yaml or ./Procfile
  optimus import docker-compose.yml  # Write optimus.toml next to the file
  optimus import web.nomad --print   # Print the result instead";

/// Maximum size of the input file.
const FILE_MAX: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Compose file, Procfile or Nomad job, or a directory that contains one
    #[arg(value_name = "FILE|DIR", default_value = ".")]
    path: PathBuf,
    /// Print the project file instead of writing it
    #[arg(long)]
    print: bool,
}

/// Returns `path` itself, or the first importable file if it is a directory.
fn find_input_file(path: &Path) -> Result<PathBuf, Failure> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let standard_file = COMPOSE_FILES.iter().chain([&PROCFILE]).map(|name| path.join(name)).find(|file| file.is_file());
    let nomad = || {
        fs::read_dir(path).ok()?.filter_map(|entry| Some(entry.ok()?.path())).find(|file| file.extension().is_some_and(|e| e == "nomad"))
    };
    standard_file.or_else(nomad).ok_or_else(|| {
        Failure::usage(format!("nothing to import in {}", path.display()))
            .because("no compose.yaml, Procfile or Nomad job found")
            .hint("specify the file: `optimus import FILE`")
    })
}

pub fn run(args: &Args, terminal: &Terminal) -> Result<(), Failure> {
    let file = find_input_file(&args.path)?;
    let display_path = file.strip_prefix("./").unwrap_or(&file).display().to_string();
    let failed = |cause: String| Failure::usage(format!("cannot import {display_path}")).because(cause);
    let read = reader(&file).ok_or_else(|| failed("the file name is not that of a compose file, Procfile or Nomad job".into()))?;
    if fs::metadata(&file).map_err(|error| failed(error.to_string()))?.len() > FILE_MAX {
        return Err(failed(format!("the file is larger than {} MiB", FILE_MAX >> 20)));
    }
    let text = fs::read_to_string(&file).map_err(|error| failed(error.to_string()))?;
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let base_dir = dir.canonicalize().map_err(|error| failed(error.to_string()))?;
    let imported = read(&text, &base_dir).map_err(failed)?;
    let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let text = imported.to_project_file(&name);
    // Validate the generated file. Any errors point to what the original file asked for.
    let target = dir.join(FILE_NAME);
    let target_display = target.strip_prefix("./").unwrap_or(&target).display().to_string();
    let source = ProjectFile::new(target_display.clone(), text.clone(), base_dir);
    let valid = source.parse_declared(None, None);

    if args.print {
        terminal.line(text.trim_end())?;
    } else {
        let write_error = |cause: String| Failure::new(Exit::Failed, format!("cannot write {target_display}")).because(cause);
        let mut output = fs::OpenOptions::new().write(true).create_new(true).open(&target).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => Failure::new(Exit::Conflict, format!("cannot write {target_display}"))
                .because("the file already exists")
                .hint("preview the result with `optimus import --print`"),
            _ => write_error(error.to_string()),
        })?;
        output.write_all(text.as_bytes()).map_err(|error| write_error(error.to_string()))?;
        if terminal.json {
            terminal.json_document(&serde_json::json!({ "file": target, "lost": imported.lost }))?;
        } else {
            terminal.line(&target_display)?;
        }
    }
    if !imported.lost.is_empty() && !terminal.json {
        terminal.note("settings that were skipped or changed:");
        for lost in &imported.lost {
            terminal.note(&format!("  {}: {}", terminal.stderr_paint().bold(&lost.what), lost.why));
        }
    }
    valid.map(drop).map_err(|failure| failure.context(format!("the generated {target_display} needs manual changes")))
}
