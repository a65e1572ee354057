//! Uses a Compose file or a template in place of a project file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use optimus_common::secret::SECRET_MAX;
use optimus_common::spec::{ComposeSource, StackStorage, VolumeSource};
use optimus_import::compose::{self, Options};
use optimus_import::{Imported, Origins, Severity};

use super::ProjectFile;
use crate::ui::error::{Failure, escape_control};

/// The flags of the commands that accept Compose files.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ComposeArgs {
    /// Use the directory's Compose files, including the override file, even if it has a Dockerfile or optimus.toml
    #[arg(long)]
    pub compose: bool,
    /// Use optimus.toml or the detected application, although the environment was deployed from Compose files
    #[arg(long, conflicts_with_all = ["compose", "files", "env_files"])]
    pub no_compose: bool,
    /// Compose file to use; repeat to merge several [default: COMPOSE_FILE, or the files of the last deploy]
    #[arg(long = "file", short = 'f', value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// File to read instead of .env; repeatable [default: COMPOSE_ENV_FILES, or the files of the last deploy]
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// List every difference from Docker Compose, including the minor ones
    #[arg(long)]
    pub all_notes: bool,
}

impl ComposeArgs {
    /// Returns the flags, with the shell's `COMPOSE_FILE` and `COMPOSE_ENV_FILES` in place of those that are absent.
    pub fn with_shell_defaults(&self, path: &Path) -> Self {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let list = |name: &str, separator: &str| -> Vec<PathBuf> {
            let text = variable(name).unwrap_or_default();
            text.split(separator)
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .map(PathBuf::from)
                .collect()
        };
        let mut flags = self.clone();
        if flags.env_files.is_empty() {
            flags.env_files = list("COMPOSE_ENV_FILES", ",");
        }
        // The variable may be meant for `docker compose` alone, so it does not displace a project file.
        if flags.files.is_empty()
            && path.is_dir()
            && !flags.no_compose
            && (flags.compose || !path.join(super::FILE_NAME).exists())
        {
            let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".into());
            flags.files = list("COMPOSE_FILE", &separator)
                .iter()
                .map(|file| path.join(file))
                .collect();
        }
        flags
    }
}

/// How a project file was converted from Compose files.
#[derive(Debug, Clone)]
pub(super) struct Conversion {
    options: Options,
    file_name: String,
    all_notes: bool,
    /// The password variables without a value, for which the environment may have secrets.
    unset_passwords: BTreeSet<String>,
    /// The services that are left out because of their profiles.
    pub skipped: Vec<String>,
    volume_sources: Vec<VolumeSource>,
    pub origins: Origins,
    development_sign: Option<String>,
    /// The Compose files that were merged.
    files: Vec<String>,
}

/// Converts the Compose files that the flags name, or else the file at `path`, or the default files in that directory.
pub(super) fn project_file(
    path: &Path,
    repository: Option<&Path>,
    flags: &ComposeArgs,
) -> Result<ProjectFile, Failure> {
    if !flags.files.is_empty() && !path.is_dir() {
        return Err(
            Failure::usage("a file argument cannot be combined with --file")
                .hint("name each Compose file with -f"),
        );
    }
    let locate = |file: &PathBuf| repository.map_or_else(|| file.clone(), |root| root.join(file));
    let first = flags.files.first().map(locate);
    let path = first.as_deref().unwrap_or(path);
    let file = compose::find_file(path).map_or_else(|| path.to_owned(), |name| path.join(name));
    let display = file
        .strip_prefix("./")
        .unwrap_or(&file)
        .display()
        .to_string();
    let canonical = |dir: &Path| {
        dir.canonicalize()
            .map_err(|error| cannot_read(&display, error.to_string()))
    };
    let base_dir = canonical(if file.is_dir() {
        &file
    } else {
        parent_dir(&file)
    })?;
    let file_name = file
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let relative = |files: &[PathBuf]| {
        let paths = files
            .iter()
            .map(|file| relative_to(&base_dir, &locate(file)));
        paths
            .collect::<Result<Vec<_>, _>>()
            .map_err(|cause| cannot_read(&display, cause))
    };
    let mut files = Vec::from_iter((!path.is_dir()).then(|| file_name.clone()));
    files.extend(relative(flags.files.get(1..).unwrap_or_default())?);
    let options = Options {
        files,
        env_files: relative(&flags.env_files)?,
        environment: if repository.is_some() {
            BTreeMap::new()
        } else {
            shell_variables()
        },
        confine_to: repository.map(canonical).transpose()?,
        ..Options::default()
    };
    let conversion = Conversion {
        options,
        file_name,
        all_notes: flags.all_notes,
        unset_passwords: BTreeSet::new(),
        skipped: Vec::new(),
        volume_sources: Vec::new(),
        origins: Origins::default(),
        development_sign: None,
        files: Vec::new(),
    };
    convert(display, base_dir, conversion)
}

fn cannot_read(display: &str, cause: String) -> Failure {
    Failure::usage(format!("cannot read {display}")).because(escape_control(&cause))
}

fn is_binary(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|meta| meta.is_file() && meta.len() <= SECRET_MAX as u64)
        && std::fs::read(path).is_ok_and(|bytes| optimus_import::text::decode(&bytes).is_err())
}

fn convert(
    display: String,
    base_dir: PathBuf,
    mut conversion: Conversion,
) -> Result<ProjectFile, Failure> {
    let imported = compose::read(&base_dir, &conversion.options)
        .map_err(|cause| cannot_read(&display, cause))?;
    let text = imported.to_project_file(&conversion.file_name);
    let is_stored = |name: &String| conversion.options.stored_secrets.contains(name);
    let unset = imported
        .secrets
        .iter()
        .filter(|(name, secret)| secret.value.is_none() && !is_stored(name));
    let unset = unset.map(|(name, secret)| {
        let cause = match is_binary(&base_dir.join(&secret.origin)) {
            true => "the file is binary, but a secret must be text such as base64",
            false => "no value was found",
        };
        escape_control(&format!(
            "{}: {cause}, so the environment must have secret {name}",
            secret.origin
        ))
    });
    let warnings = unset
        .chain(note_lines(&imported, conversion.all_notes))
        .collect();
    let passwords = imported.variables.iter().filter(|variable| variable.secret);
    conversion.unset_passwords = passwords.map(|variable| variable.name.clone()).collect();
    let skipped = imported
        .lost
        .iter()
        .filter_map(|note| note.what.strip_suffix(".profiles"));
    conversion.skipped = skipped.map(str::to_owned).collect();
    conversion.volume_sources = imported.volume_sources;
    conversion.origins = imported.origins;
    conversion.files = imported.files;
    conversion.development_sign = imported.development_sign;
    Ok(ProjectFile {
        secrets: imported.secrets,
        warnings,
        conversion: Some(conversion),
        ..ProjectFile::new(display, text, base_dir)
    })
}

impl ProjectFile {
    /// Sets the warning about a Compose file for development, if it applies.
    pub(super) fn with_development_warning(mut self) -> Self {
        let sign = (self.conversion.as_ref()).and_then(|done| done.development_sign.as_ref());
        self.development_warning = sign.map(|sign| {
            escape_control(&format!(
                "{} looks meant for development: {sign}. Name a Compose file for production (`optimus deploy FILE`), or run \
                 `optimus init` in the application's directory. To deploy this file without a warning, add --compose",
                self.display_name
            ))
        });
        self
    }

    /// Returns whether the result of the conversion depends on the secrets that the environment has.
    pub fn has_unset_passwords(&self) -> bool {
        self.conversion
            .as_ref()
            .is_some_and(|conversion| !conversion.unset_passwords.is_empty())
    }

    /// Returns the volume of each mount source, if the file was converted from Compose files.
    pub fn volume_sources(&self) -> Option<Vec<VolumeSource>> {
        Some(self.conversion.as_ref()?.volume_sources.clone())
    }

    /// Returns the files for the environment to remember, if the file was converted from Compose files on this machine.
    pub fn compose_source(&self) -> Option<ComposeSource> {
        let conversion = self
            .conversion
            .as_ref()
            .filter(|done| done.options.confine_to.is_none())?;
        let portable = |files: &[String]| {
            files
                .iter()
                .map(|file| portable_path(&self.base_dir, file))
                .collect()
        };
        let source = ComposeSource {
            directory: super::directory_identity(&self.base_dir),
            files: portable(&conversion.files),
            env_files: portable(&conversion.options.env_files),
            has_default_files: conversion.options.files.is_empty(),
            ignores_project_file: [&self.base_dir, Path::new(".")]
                .iter()
                .any(|dir| dir.join(super::FILE_NAME).exists()),
        };
        source.is_valid().then_some(source)
    }

    /// Converts the Compose files again for an environment, so that each unset password refers to the stored secret of
    /// its name, and each mount keeps its volume.
    ///
    /// # Errors
    /// Fails if the files can no longer be read, or would hide the environment's data.
    pub fn for_environment(
        &self,
        secrets: BTreeSet<String>,
        storage: StackStorage,
    ) -> Result<Self, Failure> {
        let Some(mut conversion) = self.conversion.clone() else {
            return Ok(self.clone());
        };
        conversion.options.stored_secrets = secrets;
        conversion.options.storage = storage;
        convert(self.display_name.clone(), self.base_dir.clone(), conversion)
    }
}

/// Returns the notes of an import, most serious first. Unless `all` is set, the minor ones are folded into one line.
pub fn note_lines(imported: &Imported, all: bool) -> Vec<String> {
    let mut notes = imported.notes();
    if all {
        notes.shown.clone_from(&imported.lost);
        notes.shown.sort_by_key(|note| note.severity);
        notes.folded = None;
    }
    let lines = notes.shown.iter().map(|note| {
        let mark = if note.severity == Severity::Breaks {
            "action needed: "
        } else {
            ""
        };
        escape_control(&format!("{mark}{}: {}", note.what, note.why))
    });
    lines
        .chain(
            notes
                .folded
                .map(|line| format!("{line}; list them with --all-notes")),
        )
        .collect()
}

/// Returns the variables of this process, which Compose files can refer to.
pub fn shell_variables() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the directory of a file, which is `.` for a bare file name.
pub fn parent_dir(file: &Path) -> &Path {
    file.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Returns the directory of a Dokploy template if `path` names its `template.toml`, and otherwise `path`.
pub fn template_dir_or(path: &Path) -> &Path {
    let is_template =
        path.ends_with(compose::DOKPLOY_FILE) && compose::find_file(parent_dir(path)).is_some();
    let has_config = || {
        std::fs::read(path).is_ok_and(|bytes| {
            optimus_import::text::decode(&bytes).is_ok_and(|text| text.contains("[config"))
        })
    };
    if is_template && has_config() {
        parent_dir(path)
    } else {
        path
    }
}

/// Returns the path of `file` relative to `base_dir` if it is inside it, and otherwise its absolute path.
pub fn relative_to(base_dir: &Path, file: &Path) -> Result<String, String> {
    let dir = parent_dir(file)
        .canonicalize()
        .map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(dir
        .strip_prefix(base_dir)
        .unwrap_or(&dir)
        .join(file.file_name().unwrap_or_default())
        .display()
        .to_string())
}

/// Rewrites the path of a file in the repository of `base_dir` with `..`, so that it is valid in every clone.
fn portable_path(base_dir: &Path, file: &str) -> String {
    let is_root = |dir: &Path| dir.join(".git").exists();
    let depth = base_dir.ancestors().position(is_root).unwrap_or(0);
    let mut parents = base_dir.ancestors().take(depth + 1).enumerate();
    let relative = parents.find_map(|(up, dir)| {
        Some("../".repeat(up) + Path::new(file).strip_prefix(dir).ok()?.to_str()?)
    });
    relative.unwrap_or_else(|| file.to_owned())
}
