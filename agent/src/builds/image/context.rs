//! Turns the source bundle into the build context that the engine receives.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use optimus_common::protocol::BuildJob;
use optimus_host::bundle::{self, FoundFile};

use super::dockerignore::DockerIgnore;
use crate::builds::dockerfile::{self, BaseImage, BuildArgs, UnsupportedLine};
use crate::builds::execute::ExecuteError;
use crate::driver::container::build::Builder;

const IGNORE_FILE: &str = ".dockerignore";

/// A build context that has been written.
pub struct BuildContext {
    pub builder: Builder,
    /// Path of the Dockerfile in the context.
    pub dockerfile: String,
    pub bases: Vec<BaseImage>,
    pub args: BuildArgs,
    /// Whether the context contains a Dockerfile that `.dockerignore` excludes.
    pub has_ignored_dockerfile: bool,
    pub mounts_secrets: bool,
}

/// Writes the context to `to` as a tar, for an engine of the given version. Blocking.
pub fn write(
    source: &Path,
    to: &Path,
    file: &str,
    job: &BuildJob,
    node_env: &BuildArgs,
    version: &str,
) -> Result<BuildContext, ExecuteError> {
    let find = |path: &str| {
        bundle::find_file(File::open(source)?, path).map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => ExecuteError::failed(error.to_string()),
            _ => ExecuteError::from(error),
        })
    };
    let inline = job.plan.dockerfile_inline.as_ref();
    let found = match inline {
        Some(text) => Some(FoundFile {
            path: file.to_owned(),
            content: text.clone().into_bytes(),
        }),
        None => find(file)?,
    };
    let FoundFile { path, content } = found.ok_or_else(|| {
        ExecuteError::failed(format!("{file} is not in the uploaded source; check `build.dockerfile`, .gitignore and .optimusignore"))
    })?;
    let builder = Builder::for_version(version);
    let text = String::from_utf8_lossy(&content);
    let prepared = dockerfile::prepare(
        &text,
        builder,
        build_args(job, node_env, builder),
        job.plan.target.as_deref(),
        platform(),
    );
    let prepared = prepared.map_err(|error| match error {
        // Another node may have a newer engine.
        UnsupportedLine::NeedsBuildKit { .. } => ExecuteError::NodeFault(format!(
            "{file} {error}, but the node has {version}; upgrade Docker or set `build.dockerd` in the node's node.toml"
        )),
        _ => ExecuteError::failed(format!("{file} {error}")),
    })?;

    let ignore_file = match find(&format!("{file}{IGNORE_FILE}"))? {
        None => find(IGNORE_FILE)?,
        specific => specific,
    };
    let ignore = match &ignore_file {
        Some(FoundFile { path, content }) => DockerIgnore::parse(&String::from_utf8_lossy(content))
            .map_err(|error| ExecuteError::failed(format!("{path} {error}")))?,
        None => DockerIgnore::default(),
    };
    // The classic builder reads `.dockerignore` in order to remove that file and the Dockerfile, if they are listed.
    let engine_removes =
        builder == Builder::Classic && ignore_file.is_some_and(|found| found.path == IGNORE_FILE);
    let keep = |entry: &str| {
        entry == path || (engine_removes && entry == IGNORE_FILE) || !ignore.excludes(entry)
    };
    let replacement = (inline.is_some() || prepared.text != text)
        .then_some((path.as_str(), prepared.text.as_bytes()));
    let mut out = BufWriter::new(File::create(to)?);
    bundle::write_tar_with_edit(File::open(source)?, &mut out, replacement, keep)?;
    out.flush()?;
    let has_ignored_dockerfile = !engine_removes && ignore.excludes(&path);
    Ok(BuildContext {
        builder,
        dockerfile: path,
        bases: prepared.bases,
        args: prepared.args,
        mounts_secrets: prepared.mounts_secrets,
        has_ignored_dockerfile,
    })
}

/// Combines the node's variables with the plan's, which take precedence.
fn build_args(job: &BuildJob, node_env: &BuildArgs, builder: Builder) -> BuildArgs {
    let mut args = node_env.clone();
    args.extend(job.plan.env.clone());
    if builder == Builder::BuildKit {
        // This argument would select a frontend, like `# syntax`.
        args.remove("BUILDKIT_SYNTAX");
        // Without a namespace, all workloads of the project could read and modify each other's cache mounts.
        args.insert(
            "BUILDKIT_CACHE_MOUNT_NS".to_owned(),
            job.cache_access().service.to_string(),
        );
    }
    args
}

/// Returns this node's platform in Docker's notation.
fn platform() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "linux/amd64",
        "aarch64" => "linux/arm64",
        "arm" => "linux/arm/v7",
        "x86" => "linux/386",
        "powerpc64" => "linux/ppc64le",
        "riscv64" => "linux/riscv64",
        "s390x" => "linux/s390x",
        _ => "linux/unknown",
    }
}
