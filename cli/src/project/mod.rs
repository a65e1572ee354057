//! Finds, reads and validates project files (`optimus.toml`).

pub mod checkout;
pub mod compose;
mod identity;
pub mod remote_source;
mod scope;

pub use compose::ComposeArgs;
pub use identity::directory_identity;
pub use scope::Scope;

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use optimus_common::Name;
use optimus_common::reason::code;
use optimus_common::spec::{self, ParsedProject};
use optimus_detect::{self as detect, Detected, Directory, Options};
use optimus_import::ImportedSecret;
use optimus_import::compose::{find_file, is_compose_file};

use crate::ui::error::{Exit, Failure};

pub const FILE_NAME: &str = "optimus.toml";

/// Maximum size of a project file; the server accepts nothing larger.
const FILE_MAX: u64 = 256 * 1024;

/// The text of a project file, not yet validated.
#[derive(Debug, Clone)]
pub struct ProjectFile {
    /// Name of the file as the user would write it, for messages.
    pub display_name: String,
    pub text: String,
    /// Absolute directory of the file, which is the base of its relative paths.
    pub base_dir: PathBuf,
    /// The detected project, if the directory has no project file and `text` was generated.
    pub detected: Option<Detected>,
    /// Whether the target cluster runs containers. If not, a Dockerfile is ignored.
    containers: bool,
    /// The project's workloads in the cluster, which keep the build steps that they were deployed with.
    deployed: detect::DeployedWorkloads,
    /// A warning if a Compose file that the user did not name looks meant for development.
    pub development_warning: Option<String>,
    /// The secrets that a converted Compose file refers to.
    pub secrets: BTreeMap<String, ImportedSecret>,
    /// Warnings from converting or choosing the file.
    warnings: Vec<String>,
    conversion: Option<compose::Conversion>,
}

/// Returns the name of the application that is detected in `dir`.
fn application_name(dir: &Path) -> Option<Name> {
    project_name_from_dir(dir).or_else(|| Name::new("app").ok())
}

impl ProjectFile {
    /// Creates a project file from text in memory.
    pub fn new(display: String, text: String, base_dir: PathBuf) -> Self {
        ProjectFile {
            display_name: display,
            text,
            base_dir,
            detected: None,
            containers: true,
            deployed: BTreeMap::new(),
            development_warning: None,
            secrets: BTreeMap::new(),
            warnings: Vec::new(),
            conversion: None,
        }
    }

    /// Reads the file at `path`, or the `optimus.toml` in that directory. If the directory has none but holds a
    /// recognised project, generates the file that `optimus init` would write. A Compose file is converted if `path`
    /// names it, or if the directory holds nothing else to deploy.
    ///
    /// # Errors
    /// Exit code 2 if the file cannot be read, or is missing and cannot be generated.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        ProjectFile::read_as(path, &ComposeArgs::default())
    }

    /// Like [`ProjectFile::read`], with the flags that select and report on Compose files.
    pub fn read_as(path: &Path, flags: &ComposeArgs) -> Result<Self, Failure> {
        let file = ProjectFile::read_with(path, None, &flags.with_shell_defaults(path))?;
        if file.conversion.is_none() && !flags.env_files.is_empty() {
            return Err(Failure::usage(format!(
                "--env-file applies only to Compose files, not to {}",
                file.display_name
            ))
            .hint("add --compose, or store the variables with `optimus secret import FILE`"));
        }
        Ok(file)
    }

    /// Like [`ProjectFile::read`], for a path in a checked-out `repository`. A Compose file in it gets neither the
    /// shell's variables nor files from elsewhere on this machine.
    pub fn read_in_repository(
        repository: &Path,
        path: &Path,
        flags: &ComposeArgs,
    ) -> Result<Self, Failure> {
        ProjectFile::read_with(&repository.join(path), Some(repository), flags)
    }

    fn read_with(
        path: &Path,
        repository: Option<&Path>,
        flags: &ComposeArgs,
    ) -> Result<Self, Failure> {
        let given = path;
        let path = compose::template_dir_or(given);
        let file = if path.is_dir() {
            path.join(FILE_NAME)
        } else {
            path.to_owned()
        };
        if flags.compose || !flags.files.is_empty() || path != given || is_compose_file(&file) {
            return compose::project_file(path, repository, flags);
        }
        if path.is_dir() && matches!(file.try_exists(), Ok(false)) {
            match (ProjectFile::from_detection(path, true), find_file(path)) {
                (Ok(Some(mut found)), compose_file) => {
                    found.warnings.extend(compose_file.map(|name| {
                        format!("{name} is not used; add --compose to deploy its services")
                    }));
                    return Ok(found);
                }
                (_, Some(_)) if !flags.no_compose => {
                    return compose::project_file(path, repository, flags)
                        .map(ProjectFile::with_development_warning);
                }
                (Err(failure), _) => return Err(failure),
                (Ok(None), _) => {}
            }
        }
        let display = file
            .strip_prefix("./")
            .unwrap_or(&file)
            .display()
            .to_string();
        let fail = |cause: String| {
            Failure::new(Exit::Usage, format!("cannot read {display}")).because(cause)
        };
        let opened = fs::File::open(&file).map_err(|error| {
            let failure = fail(error.to_string());
            match error.kind() {
                std::io::ErrorKind::NotFound => {
                    let failure = match path.is_dir() {
                        true => failure.because("no application was detected in the directory either"),
                        false => failure,
                    };
                    failure.hint("create a project file with `optimus init`, or specify the directory that contains one")
                }
                _ => failure,
            }
        })?;
        let mut bytes = Vec::new();
        opened
            .take(FILE_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| fail(error.to_string()))?;
        if bytes.len() as u64 > FILE_MAX {
            return Err(fail(format!("it is larger than {} KiB", FILE_MAX / 1024)));
        }
        let text = optimus_import::text::decode(&bytes).map_err(fail)?;
        let folder = file
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let base_dir = folder
            .canonicalize()
            .map_err(|error| fail(error.to_string()))?;
        Ok(ProjectFile::new(display, text, base_dir))
    }

    /// Generates a project file for a directory. Returns `None` if no project is recognised.
    fn from_detection(dir: &Path, containers: bool) -> Result<Option<Self>, Failure> {
        let failed = |cause: String| {
            Failure::usage(format!(
                "cannot detect how to build and run {}",
                dir.display()
            ))
            .because(cause)
        };
        match detect::detect(
            &Directory(dir.to_owned()),
            &Options {
                containers,
                ..Options::default()
            },
        ) {
            Ok(found) => {
                let base_dir = dir
                    .canonicalize()
                    .map_err(|error| failed(error.to_string()))?;
                let name = application_name(&base_dir);
                let text = name
                    .map(|name| detect::project_file(&name, &found))
                    .unwrap_or_default();
                let file = ProjectFile::new(
                    format!("the project detected in {}", dir.display()),
                    text,
                    base_dir,
                );
                Ok(Some(ProjectFile {
                    detected: Some(found),
                    containers,
                    ..file
                }))
            }
            Err(error) if error.nothing => Ok(None),
            Err(error) => Err(failed(error.message).hint(error.hint)),
        }
    }

    /// Returns the project for an environment, whose service names, databases and variables detection keeps.
    ///
    /// # Errors
    /// Exit code 2 if `app.json` applies and is not valid.
    pub fn for_deployed(
        &self,
        environment: &Name,
        deployed: &detect::DeployedWorkloads,
        set: &detect::SetVariables,
    ) -> Result<Self, Failure> {
        let mut file = self.clone();
        file.deployed.clone_from(deployed);
        if let (Some(found), Some(name)) = (&mut file.detected, application_name(&self.base_dir)) {
            found
                .adapt(&name, environment, deployed, set)
                .map_err(|error| Failure::usage(error.message).hint(error.hint))?;
            file.text = detect::project_file(&name, found);
        }
        Ok(file)
    }

    /// Returns whether an image would be built only because a Dockerfile was detected.
    pub fn uses_detected_dockerfile(&self, parsed: &ParsedProject) -> bool {
        let is_image = |name: &Name| {
            parsed.spec.workloads[name]
                .build
                .as_ref()
                .is_some_and(|plan| plan.dockerfile.is_some())
        };
        self.detected
            .as_ref()
            .is_some_and(|found| found.build.dockerfile.is_some())
            || parsed
                .sources
                .iter()
                .any(|(name, source)| source.detect && is_image(name))
    }

    /// Returns the variant for a cluster without containers, or `None` if the project cannot be built another way.
    pub fn without_containers(&self) -> Option<Self> {
        let variant = match &self.detected {
            Some(_) => ProjectFile::from_detection(&self.base_dir, false).ok()??,
            None => self.clone(),
        };
        Some(ProjectFile {
            display_name: self.display_name.clone(),
            containers: false,
            warnings: self.warnings.clone(),
            ..variant
        })
    }

    /// Validates the file for one environment and detects how to build its workloads.
    ///
    /// # Errors
    /// Exit code 2, listing every error with its location.
    pub fn parse(
        &self,
        environment: Option<&Name>,
        project: Option<&Name>,
    ) -> Result<ParsedProject, Failure> {
        let mut parsed = self.parse_declared(environment, project)?;
        parsed.warnings.extend(self.warnings.iter().cloned());
        self.read_templates(&mut parsed)?;
        let application = application_name(&self.base_dir);
        let generated = application.as_ref().zip(self.detected.as_ref());
        let open = |source: &spec::BuildSource| Directory(source.dir.clone());
        let completed = detect::complete_project(
            &mut parsed,
            generated,
            &self.base_dir,
            self.containers,
            &self.deployed,
            open,
        );
        if let Err((name, error)) = completed {
            let dir = parsed.sources[&name].dir.display();
            return Err(
                Failure::usage(format!("cannot detect how to build {name} from {dir}"))
                    .because(error.message)
                    .hint(error.hint),
            );
        }
        // A deploy shows the notes of a detected project anyway.
        if let Some(found) = &self.detected {
            parsed.warnings.retain(|text| !found.notes.contains(text));
        }
        Ok(parsed)
    }

    /// Loads templates and pages from their own files into the spec.
    fn read_templates(&self, parsed: &mut ParsedProject) -> Result<(), Failure> {
        for spec in parsed.spec.workloads.values_mut() {
            for file in spec
                .runtime
                .files
                .values_mut()
                .filter(|file| file.is_unread())
            {
                let path = file.source.clone().unwrap_or_default();
                let failed = |cause: String| {
                    Failure::usage(format!(
                        "cannot use template {path} referenced by {}",
                        self.display_name
                    ))
                    .because(cause)
                };
                self.read_text(&path)
                    .and_then(|text| file.set_template(text))
                    .map_err(failed)?;
            }
            spec.network
                .ingress
                .read_pages(|path| self.read_text(path))
                .map_err(Failure::usage)?;
        }
        Ok(())
    }

    /// Reads a text file inside the project directory.
    fn read_text(&self, path: &str) -> Result<String, String> {
        // Resolve symlinks first: one could point to any file that is readable on this machine.
        let resolved = self
            .base_dir
            .join(path)
            .canonicalize()
            .map_err(|error| error.to_string())?;
        if !resolved.starts_with(&self.base_dir) {
            return Err(format!("it is outside of {}", self.base_dir.display()));
        }
        let bytes = optimus_host::files::read_bounded(&resolved, spec::TEMPLATE_MAX)
            .map_err(|error| error.to_string())?;
        if bytes.is_empty() {
            return Err("it is empty".into());
        }
        String::from_utf8(bytes).map_err(|_| "it is not UTF-8 text".into())
    }

    /// Parses only what the file states, without build detection.
    pub fn parse_declared(
        &self,
        environment: Option<&Name>,
        project: Option<&Name>,
    ) -> Result<ParsedProject, Failure> {
        let context = spec::ParseContext {
            default_project: project_name_from_dir(&self.base_dir),
            base_dir: self.base_dir.clone(),
            environment: environment.cloned(),
        };
        let mut parsed =
            spec::parse_toml(&self.display_name, &self.text, &context).map_err(|errors| {
                let mut failure = Failure::usage(format!("{} is not valid", self.display_name))
                    .with_code(&code::INVALID_SPEC);
                match &self.conversion {
                    Some(conversion) => failure.causes = conversion.origins.describe(&errors),
                    None => {
                        failure.detail = errors
                            .to_string()
                            .trim_end()
                            .lines()
                            .map(str::to_owned)
                            .collect()
                    }
                }
                failure.hint("`optimus explain FIELD` documents each field")
            })?;
        if let Some(project) = project {
            parsed.spec.project = project.clone();
        }
        Ok(parsed)
    }
}

/// Derives the default project name from a directory name, if possible.
pub fn project_name_from_dir(folder: &Path) -> Option<Name> {
    let text = folder.file_name()?.to_str()?.to_lowercase();
    let text: String = text
        .chars()
        .map(|c| {
            if c.is_ascii_lowercase() || c.is_ascii_digit() {
                c
            } else {
                '-'
            }
        })
        .collect();
    let text = text.trim_start_matches(|c: char| !c.is_ascii_lowercase());
    Name::new(
        text.chars()
            .take(optimus_common::ids::NAME_MAX)
            .collect::<String>()
            .trim_end_matches('-'),
    )
    .ok()
}

/// Returns the project and environment of the project file in the working directory, if it exists and is valid.
pub fn current_dir_scope() -> Scope {
    let file = Path::new(FILE_NAME);
    if !file.is_file() {
        return Scope::default();
    }
    // The rest of the file is not checked. Otherwise a mistake in it would direct commands to another project.
    let text = ProjectFile::read(file)
        .map(|source| source.text)
        .unwrap_or_default();
    let (table, _) = toml::de::DeTable::parse_recoverable(&text);
    let stated = (table.get_ref().get("project"))
        .and_then(|value| Name::new(value.get_ref().as_str()?).ok());
    Scope {
        project: stated.or_else(|| project_name_from_dir(&std::env::current_dir().ok()?)),
        environment: Name::new(spec::DEFAULT_ENVIRONMENT).ok(),
    }
}

/// Returns the project and environment that a deploy of the working directory would use if it has no project file.
pub fn detected_dir_scope() -> Scope {
    let is_project = |dir: &PathBuf| {
        !dir.join(FILE_NAME).exists()
            && detect::detect(&Directory(dir.clone()), &Options::default()).is_ok()
    };
    let project = std::env::current_dir()
        .ok()
        .filter(is_project)
        .and_then(|dir| project_name_from_dir(&dir));
    Scope {
        environment: project
            .as_ref()
            .and(Name::new(spec::DEFAULT_ENVIRONMENT).ok()),
        project,
    }
}

/// Returns the project and environment that a deploy of the Compose files in the working directory would use.
pub fn compose_dir_scope() -> Option<Scope> {
    let dir = std::env::current_dir().ok()?;
    find_file(&dir).filter(|_| !dir.join(FILE_NAME).exists())?;
    let options = optimus_import::compose::Options {
        environment: compose::shell_variables(),
        ..Default::default()
    };
    let stated = optimus_import::compose::project_name(&dir, &options).ok()?;
    Some(Scope {
        project: Some(
            stated
                .and_then(|name| Name::new(name).ok())
                .or_else(|| project_name_from_dir(&dir))?,
        ),
        environment: Name::new(spec::DEFAULT_ENVIRONMENT).ok(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_name_is_derived_from_directory() {
        for (folder, name) in [
            ("/a/shop", Some("shop")),
            ("/a/My Shop_2", Some("my-shop-2")),
            ("/a/2048", None),
            ("/", None),
            ("/a/9-x-", Some("x")),
        ] {
            assert_eq!(
                project_name_from_dir(Path::new(folder))
                    .as_ref()
                    .map(Name::as_str),
                name,
                "{folder}"
            );
        }
    }
}
