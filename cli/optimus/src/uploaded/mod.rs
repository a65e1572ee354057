//! The server's implementation of [`SourceAnalyzer`]: reads a directory that a browser or a pipeline uploaded, the way
//! `optimus deploy` reads a local one. Every path is looked up in the upload, never in the server's file system.

mod catalog;
mod compose;
#[cfg(test)]
mod compose_tests;
mod parts;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use optimus_api_types::v1::{
    DeployRequest, ReadComposeRequest, ReadComposeResponse, ReadFileRequest, ReadFileResponse,
};
use optimus_common::Name;
use optimus_common::artifact::Digest;
use optimus_common::spec::{self, ParseContext, ParsedProject};
use optimus_control_plane::artifacts::catalog::CatalogEntry;
use optimus_control_plane::artifacts::sources::{
    EnvironmentContents, SourceAnalysis, SourceAnalysisError, SourceAnalyzer, UPLOADED_MAX,
};
use optimus_detect::{self as detect, Entry, Listing, Options};
use optimus_host::bundle::{PackOptions, pack, read_contents};
use optimus_import::Origins;
use optimus_import::templates;

use compose::{ComposeUpload, Converted, UploadCopy};
use parts::UploadParts;

/// Maximum number of files in an uploaded directory.
const FILES_MAX: usize = 20_000;
/// Maximum number of files that a request can hold as text.
const INLINE_FILES_MAX: usize = 200;
const COMPOSE_FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// Virtual path of the uploaded directory.
const BASE: &str = "/.uploaded";

/// The contents of an upload by path. Directories map to `None`.
type Files = BTreeMap<String, Option<Vec<u8>>>;

pub struct UploadedSourceReader;

/// A view of one subdirectory of the upload.
struct UploadedDir<'f> {
    files: &'f Files,
    prefix: String,
}

impl UploadedDir<'_> {
    fn path(&self, relative: &str) -> String {
        [&*self.prefix, relative]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join("/")
    }
}

impl Listing for UploadedDir<'_> {
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let dir = self.path(dir);
        let start = if dir.is_empty() {
            String::new()
        } else {
            format!("{dir}/")
        };
        let relative = self
            .files
            .range(start.clone()..)
            .take_while(|(path, _)| path.starts_with(&start));
        let names = relative.filter_map(|(path, file)| {
            let name = path
                .strip_prefix(&start)
                .filter(|name| !name.is_empty() && !name.contains('/'))?;
            Some(Entry {
                name: name.to_owned(),
                is_dir: file.is_none(),
            })
        });
        Ok(names.collect())
    }

    fn read(&self, path: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .files
            .get(&self.path(path))
            .and_then(Option::as_ref)
            .map(|bytes| bytes[..bytes.len().min(limit)].to_vec()))
    }
}

fn unreadable(detail: impl Into<String>, hint: impl Into<String>) -> SourceAnalysisError {
    SourceAnalysisError {
        detail: detail.into(),
        hint: Some(hint.into()),
        errors: vec![],
    }
}

fn invalid(detail: impl ToString) -> SourceAnalysisError {
    SourceAnalysisError {
        detail: detail.to_string(),
        ..SourceAnalysisError::default()
    }
}

/// An upload, and the environment that it is read for.
struct Upload<'u> {
    bundle: &'u File,
    digest: Digest,
    files: &'u Files,
    project: &'u Name,
    environment: &'u Name,
    containers: bool,
    deployed: &'u detect::DeployedWorkloads,
}

impl SourceAnalyzer for UploadedSourceReader {
    fn read(
        &self,
        bundle: File,
        request: &ReadFileRequest,
        containers: bool,
        existing: &EnvironmentContents,
    ) -> Result<SourceAnalysis, SourceAnalysisError> {
        let digest = request
            .files
            .ok_or_else(|| unreadable("no directory was specified", "upload a directory first"))?;
        let files = read_contents(&bundle, UPLOADED_MAX, FILES_MAX).map_err(|error| {
            unreadable(
                error.to_string(),
                "for a larger directory, run `optimus deploy` in it",
            )
        })?;
        let upload = Upload {
            bundle: &bundle,
            digest,
            files: &files,
            project: &request.project,
            environment: &request.environment,
            containers,
            deployed: &existing.workloads,
        };
        if !request.source.trim().is_empty() {
            return upload.parse(request.source.clone(), None, None);
        }
        let root = UploadedDir {
            files: &files,
            prefix: String::new(),
        };
        let compose_file = files
            .keys()
            .find(|path| COMPOSE_FILES.contains(&path.as_str()));
        match (
            detect::detect(
                &root,
                &Options {
                    containers,
                    ..Options::default()
                },
            ),
            compose_file,
        ) {
            (Ok(mut found), _) => {
                let target = request.volumes_of.as_ref().unwrap_or(&request.environment);
                for (engine, version) in &existing.database_versions {
                    found.propose_version(*engine, version);
                }
                let set = detect::SetVariables {
                    secrets: existing.secrets.clone(),
                    shared: existing.variables.keys().cloned().collect(),
                };
                found
                    .adapt(&request.project, target, &existing.workloads, &set)
                    .map_err(|error| unreadable(error.message, error.hint))?;
                let mut analysis = upload.parse(
                    detect::project_file(&request.project, &found),
                    None,
                    Some(&found),
                )?;
                let unused = |name| {
                    format!(
                        "{name} is not used, because the directory is built as {}; to deploy its services, run `optimus import {name}` and keep the resulting optimus.toml",
                        found.title
                    )
                };
                analysis.response.warnings.extend(compose_file.map(unused));
                analysis.response.warnings.extend(found.volume_notes());
                analysis.response.warnings.extend(found.app.warnings());
                let first = found.first_deploy;
                analysis.response.warnings.extend(first.missing_note());
                analysis.response.warnings.extend(first.notes);
                analysis.response.first_deploy = first.plan;
                analysis.response.missing_variables = first.missing.into_keys().collect();
                analysis.response.found = Some(found.title);
                if let Some(source) = &mut analysis.response.request.source {
                    source.insert_str(0, optimus_common::spec::processes::GENERATED_HEADER);
                }
                Ok(analysis)
            }
            (Err(_), Some(_)) => {
                let compose =
                    ComposeUpload::new(&request.project, &files, existing).map_err(invalid)?;
                let mut converted = compose.convert(&existing.variables).map_err(invalid)?;
                let warning = converted.development_sign.take().map(|sign| {
                    format!(
                        "{} looks meant for development: {sign}; to deploy the application instead, add an optimus.toml",
                        converted.file
                    )
                });
                converted.warnings.splice(0..0, warning);
                upload.parse_converted(converted)
            }
            (Err(error), None) => Err(unreadable(error.message, error.hint)),
        }
    }

    fn read_compose(
        &self,
        request: &ReadComposeRequest,
        existing: &EnvironmentContents,
    ) -> Result<SourceAnalysis<ReadComposeResponse>, SourceAnalysisError> {
        if request.files.len() > INLINE_FILES_MAX {
            return Err(unreadable(
                format!("the upload has more than {INLINE_FILES_MAX} files"),
                "run `optimus deploy` in the directory",
            ));
        }
        let texts = request
            .files
            .iter()
            .map(|(path, text)| (path.clone(), Some(text.clone().into_bytes())));
        let compose =
            ComposeUpload::new(&request.project, &texts.collect(), existing).map_err(invalid)?;
        // A variable stays listed once it has an answer, and an answer can bring further variables into use.
        let missing = compose.variables(&request.variables).map_err(invalid)?;
        let is_complete = missing.iter().all(|variable| !variable.required);
        let unanswered = compose.variables(&BTreeMap::new()).unwrap_or_default();
        let variables: BTreeMap<_, _> = missing
            .into_iter()
            .chain(unanswered)
            .map(|variable| (variable.name.clone(), variable))
            .collect();
        let mut response = ReadComposeResponse {
            variables: variables.into_values().collect(),
            notes: vec![],
            project: None,
        };
        if !is_complete {
            return Ok(SourceAnalysis {
                response,
                bundles: BTreeMap::new(),
            });
        }
        let mut converted = compose.convert(&request.variables).map_err(invalid)?;
        response.notes = std::mem::take(&mut converted.notes);

        let mut bundle = tempfile::tempfile().map_err(invalid)?;
        let digest = pack(&compose.copy.root, &mut bundle, &PackOptions::source())
            .map_err(invalid)?
            .digest;
        let mut bytes = Vec::new();
        bundle
            .rewind()
            .and_then(|()| bundle.read_to_end(&mut bytes))
            .map_err(invalid)?;
        let files = read_contents(&bytes[..], UPLOADED_MAX, FILES_MAX).map_err(invalid)?;
        let upload = Upload {
            bundle: &bundle,
            digest,
            files: &files,
            project: &request.project,
            environment: &request.environment,
            containers: true,
            deployed: &existing.workloads,
        };
        let SourceAnalysis {
            response: project,
            mut bundles,
        } = upload.parse_converted(converted)?;
        // The files may hold passwords, so they are stored only if an image is built from them.
        if project
            .request
            .spec
            .workloads
            .values()
            .any(|workload| workload.artifact == Some(digest))
        {
            bundles.insert(digest, bytes);
        }
        response.project = Some(project);
        Ok(SourceAnalysis { response, bundles })
    }

    fn templates(
        &self,
        bundle: File,
        directory: &str,
    ) -> Result<Vec<CatalogEntry>, SourceAnalysisError> {
        let files = read_contents(&bundle, UPLOADED_MAX, FILES_MAX).map_err(invalid)?;
        let copy = UploadCopy::new("templates", directory, &files).map_err(invalid)?;
        Ok(templates::list(&copy.root)
            .into_iter()
            .map(catalog::entry)
            .collect())
    }
}

impl Upload<'_> {
    fn parse_converted(&self, converted: Converted) -> Result<SourceAnalysis, SourceAnalysisError> {
        let mut analysis = self.parse(converted.text, Some(&converted.origins), None)?;
        let response = &mut analysis.response;
        response.request.volume_sources = Some(converted.volume_sources);
        response.warnings.splice(0..0, converted.warnings);
        response.found = Some(format!("a Compose project in {}", converted.file));
        response.secrets = converted.secrets;
        Ok(analysis)
    }

    /// Parses the text of a project file, and resolves its paths in the upload.
    fn parse(
        &self,
        text: String,
        origins: Option<&Origins>,
        detected: Option<&detect::Detected>,
    ) -> Result<SourceAnalysis, SourceAnalysisError> {
        let context = ParseContext {
            default_project: Some(self.project.clone()),
            base_dir: BASE.into(),
            environment: Some(self.environment.clone()),
        };
        let mut parsed = spec::parse_toml("optimus.toml", &text, &context).map_err(|errors| {
            SourceAnalysisError {
                detail: match origins {
                    Some(origins) => origins.describe(&errors).join("\n"),
                    None => errors.to_string().trim_end().to_owned(),
                },
                hint: None,
                errors: errors.field_errors(),
            }
        })?;
        let open = |source: &spec::BuildSource| UploadedDir {
            files: self.files,
            prefix: (source.dir.strip_prefix(BASE).ok())
                .and_then(Path::to_str)
                .unwrap_or_default()
                .to_owned(),
        };
        let generated = detected.map(|found| (self.project, found));
        let completed = detect::complete_project(
            &mut parsed,
            generated,
            Path::new(BASE),
            self.containers,
            self.deployed,
            open,
        );
        completed.map_err(|(name, error)| {
            let detail = format!("cannot detect how to build {name}: {}", error.message);
            unreadable(detail, error.hint)
        })?;
        let ParsedProject {
            spec: mut project,
            warnings,
            inherited: inherited_fields,
            sources,
            environments: _,
        } = parsed;
        let mut parts = UploadParts::new(self.bundle, self.digest, self.files);
        for (name, workload) in &mut project.workloads {
            let built = sources.get(name).map(|source| source.dir.as_path());
            parts.attach(workload, built).map_err(|cause| {
                unreadable(format!("{name}: {cause}"), "paths are relative to the project file, and must not be symlinks or ignored files")
            })?;
        }
        let request = DeployRequest {
            source: Some(text.clone()),
            unsaid: inherited_fields,
            ..DeployRequest::new(project)
        };
        Ok(SourceAnalysis {
            response: ReadFileResponse {
                request,
                warnings,
                source: Some(text),
                found: None,
                secrets: vec![],
                first_deploy: vec![],
                missing_variables: vec![],
            },
            bundles: parts.bundles,
        })
    }
}
