//! The server's implementation of [`SourceAnalyzer`]: reads a directory uploaded from a browser the way `optimus deploy`
//! reads a local one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use optimus_common::api::v1::{DeployRequest, ReadFileRequest, ReadFileResponse};
use optimus_common::artifact::Digest;
use optimus_common::spec::{self, Driver, ParseContext, ParsedProject, WorkloadSpec};
use optimus_control_plane::artifacts::sources::{SourceAnalysisError, SourceAnalyzer, UPLOADED_MAX};
use optimus_detect::{self as detect, Entry, Listing, Options};
use optimus_host::bundle::read_contents;

/// Maximum number of files in an uploaded directory.
const FILES_MAX: usize = 20_000;
/// Virtual path of the uploaded directory.
const BASE: &str = "/.uploaded";

pub struct UploadedSourceReader;

/// A view of one subdirectory of the upload.
struct UploadedDir<'f> {
    files: &'f BTreeMap<String, Option<Vec<u8>>>,
    prefix: String,
}

impl UploadedDir<'_> {
    fn path(&self, relative: &str) -> String {
        [&*self.prefix, relative].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
    }
}

impl Listing for UploadedDir<'_> {
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let dir = self.path(dir);
        let start = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let relative = self.files.range(start.clone()..).take_while(|(path, _)| path.starts_with(&start));
        let names = relative.filter_map(|(path, file)| {
            let name = path.strip_prefix(&start).filter(|name| !name.is_empty() && !name.contains('/'))?;
            Some(Entry { name: name.to_owned(), is_dir: file.is_none() })
        });
        Ok(names.collect())
    }

    fn read(&self, path: &str, limit: usize) -> io::Result<Option<Vec<u8>>> {
        Ok(self.files.get(&self.path(path)).and_then(Option::as_ref).map(|bytes| bytes[..bytes.len().min(limit)].to_vec()))
    }
}

fn unreadable(detail: impl Into<String>, hint: impl Into<String>) -> SourceAnalysisError {
    SourceAnalysisError { detail: detail.into(), hint: Some(hint.into()), errors: vec![] }
}

impl SourceAnalyzer for UploadedSourceReader {
    fn read(&self, bundle: File, read_request: &ReadFileRequest, containers: bool) -> Result<ReadFileResponse, SourceAnalysisError> {
        let digest = read_request.files.ok_or_else(|| unreadable("no directory was specified", "upload a directory first"))?;
        let files = read_contents(bundle, UPLOADED_MAX, FILES_MAX)
            .map_err(|error| unreadable(error.to_string(), "for a larger directory, run `optimus deploy` in it"))?;
        let (text, found) = match read_request.source.trim() {
            "" => {
                let found =
                    detect::detect(&UploadedDir { files: &files, prefix: String::new() }, &Options { containers, ..Options::default() })
                        .map_err(|error| unreadable(error.message, error.hint))?;
                (detect::project_file(&read_request.project, &found), Some(found.title))
            }
            _ => (read_request.source.clone(), None),
        };
        let context = ParseContext {
            default_project: Some(read_request.project.clone()),
            base_dir: BASE.into(),
            environment: Some(read_request.environment.clone()),
        };
        let mut parsed = spec::parse_toml("optimus.toml", &text, &context).map_err(|errors| SourceAnalysisError {
            detail: errors.to_string().trim_end().to_owned(),
            hint: None,
            errors: errors.field_errors(),
        })?;
        detect_builds(&mut parsed, &files, containers)?;
        let ParsedProject { spec: mut project, warnings, inherited: inherited_fields, sources, environments: _ } = parsed;
        for (name, workload) in &mut project.workloads {
            let built = sources.get(name).map(|source| source.dir.as_path());
            attach_artifact(workload, built, digest)
                .map_err(|cause| unreadable(format!("{name}: {cause}"), "run `optimus deploy` in the directory instead"))?;
        }
        let request = DeployRequest {
            spec: project,
            source: Some(text.clone()),
            if_revision: None,
            if_plan: None,
            file: None,
            unsaid: inherited_fields,
        };
        Ok(ReadFileResponse { request, warnings, source: Some(text), found })
    }
}

/// Runs build detection for the workloads whose build the file leaves unspecified.
fn detect_builds(
    parsed: &mut ParsedProject,
    files: &BTreeMap<String, Option<Vec<u8>>>,
    containers: bool,
) -> Result<(), SourceAnalysisError> {
    for (name, source) in &parsed.sources {
        let Some(workload) = parsed.spec.workloads.get_mut(name).filter(|_| source.detect) else { continue };
        let language = workload.build.as_ref().and_then(|plan| plan.language.clone());
        let subdir = source.dir.strip_prefix(BASE).ok().and_then(Path::to_str).unwrap_or_default().to_owned();
        match detect::detect_build(&UploadedDir { files, prefix: subdir }, &Options { language, containers }, source) {
            Ok(found) => detect::complete(workload, source, found),
            Err(_) if source.has_explicit_steps() => {}
            Err(error) => return Err(unreadable(format!("cannot detect how to build {name}: {}", error.message), error.hint)),
        }
    }
    Ok(())
}

/// Points a workload at the uploaded artifact, to run from it or be built from it. `built` is the build directory, if
/// the workload has a build.
fn attach_artifact(workload: &mut WorkloadSpec, built: Option<&Path>, digest: Digest) -> Result<(), &'static str> {
    if workload.build.as_ref().is_some_and(|plan| plan.dockerfile.is_some()) {
        if built.is_some_and(|dir| dir != Path::new(BASE)) {
            return Err("building an image from a subdirectory of an upload is not supported");
        }
        workload.artifact = Some(digest);
        return Ok(());
    }
    if workload.driver != Driver::Process {
        return Ok(());
    }
    let Some(relative) = workload.dir.as_deref().and_then(|dir| Path::new(dir).strip_prefix(BASE).ok()?.to_str().map(str::to_owned)) else {
        return Ok(());
    };
    workload.artifact = Some(digest);
    workload.dir = Some(relative).filter(|relative| !relative.is_empty());
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Seek as _;

    use optimus_common::Name;
    use optimus_host::bundle::{PackOptions, pack};

    use super::*;

    fn read(files: &[(&str, &str)], source: &str) -> Result<ReadFileResponse, SourceAnalysisError> {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let mut file = tempfile::tempfile().unwrap();
        let packed = pack(dir.path(), &mut file, &PackOptions::source()).unwrap();
        file.rewind().unwrap();
        let name = |text| Name::new(text).unwrap();
        let request =
            ReadFileRequest { source: source.into(), project: name("shop"), environment: name("dev"), files: Some(packed.digest) };
        UploadedSourceReader.read(file, &request, true)
    }

    #[test]
    fn folder_without_project_file_is_detected() {
        let app = "import os\nfrom flask import Flask\napp = Flask(__name__)\napp.run(port=int(os.environ['PORT']))\n";
        let response = read(&[("app.py", app), ("requirements.txt", "flask\n")], "").unwrap();
        assert_eq!(response.found.as_deref(), Some("Python with Flask"));
        let (name, spec) = response.request.spec.workloads.first_key_value().unwrap();
        assert_eq!((name.as_str(), spec.artifact.is_some(), spec.build.is_some(), spec.dir.as_deref()), ("shop", true, true, None));
        // The generated text is a valid project file and yields the same spec.
        let reread = read(&[("app.py", app), ("requirements.txt", "flask\n")], response.source.as_deref().unwrap()).unwrap();
        assert_eq!((reread.request.spec, reread.found), (response.request.spec, None));
    }

    #[test]
    fn build_without_caches_runs_every_step() {
        let files = [("requirements.txt", "flask\n"), ("app.py", "print(1)\n")];
        let plan = |caches: &str| {
            let response = read(&files, &format!("name = \"web\"\nrun = \"python app.py\"\nbuild = {{ {caches} }}\n")).unwrap();
            response.request.spec.workloads[&Name::new("web").unwrap()].build.clone().unwrap()
        };
        let (cached, uncached) = (plan("timeout = \"5m\""), plan("caches = false"));
        assert!(cached.caches.len() == 2 && cached.steps.iter().all(|step| step.fills.is_some()), "{cached:?}");
        assert!(uncached.caches.is_empty() && uncached.steps.iter().all(|step| step.fills.is_none()), "{uncached:?}");
        assert_eq!(uncached.steps.len(), cached.steps.len());
    }

    #[test]
    fn workloads_run_in_their_subdirectories_of_the_upload() {
        let source = "[service.api]\nrun = \"./serve\"\ndir = \"api\"\n[service.db]\nimage = \"postgres:17\"\n";
        let response = read(&[("api/serve", "#!/bin/sh\n")], source).unwrap();
        let workload = |name: &str| &response.request.spec.workloads[&Name::new(name).unwrap()];
        assert_eq!((workload("api").dir.as_deref(), workload("api").artifact.is_some()), (Some("api"), true));
        assert_eq!(workload("db").artifact, None);
    }

    #[test]
    fn errors_name_their_line() {
        let error = read(&[("a", "")], "name = \"web\"\nruns = \"./app\"\n").unwrap_err();
        assert!(error.detail.contains("optimus.toml:2") && !error.errors.is_empty(), "{error:?}");
        assert!(read(&[("notes.txt", "")], "").unwrap_err().hint.is_some());
    }
}
