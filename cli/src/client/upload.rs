//! Uploads the source of a project to the cluster.
//!
//! The directory of the project file is packed, and uploaded unless the cluster already has it. Workloads whose `dir`
//! is inside it run from that artifact, on any node. A workload with another `dir` runs in that directory on its node.
//! An image is built from only the directory of its Dockerfile, and each path that a container mounts is its own upload.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use optimus_api_types::v1::Artifact;
use optimus_common::Name;
use optimus_common::artifact::Digest;
use optimus_common::spec::{BuildSource, Driver, ProjectSpec, WorkloadSpec};
use optimus_host::bundle::{
    FileSelection, PackError, PackOptions, PackedBundle, find_file, pack, tracked_env_warning,
};
use optimus_host::telemetry::ErrorChain;

use super::Session;
use crate::ui::change_report::warn;
use crate::ui::error::{Exit, Failure};
use crate::ui::output::pluralize;
use crate::ui::wait::WaitNotice;

/// Bytes per upload request, small enough to meet the request timeout on a slow connection.
const CHUNK_SIZE: u64 = 4 << 20;
/// Maximum time an upload may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between checks of whether a majority of the servers has the artifact.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tracked `.env` files that are looked up in a bundle.
const ENV_FILES_MAX: usize = 5;

/// Local directories that hold a project's sources.
#[derive(Debug)]
pub struct SourceDirs {
    /// The directory of the project file.
    pub base: PathBuf,
    /// The build source of each workload.
    pub built: BTreeMap<Name, BuildSource>,
    /// The secrets that a Compose file refers to, with the values that were found in these directories.
    pub secrets: BTreeMap<String, optimus_import::ImportedSecret>,
    /// The plan and the missing variables of a detected application.
    pub first_deploy: optimus_detect::FirstDeploy,
}

/// Uploads the sources that the workloads run from or are built from, and records the artifacts in `spec`.
///
/// # Errors
/// Fails if a directory cannot be packed or the cluster rejects it.
pub async fn upload_sources(
    session: &Session,
    spec: &mut ProjectSpec,
    sources: &SourceDirs,
) -> Result<(), Failure> {
    let SourceDirs {
        base,
        built,
        secrets: _,
        first_deploy: _,
    } = sources;
    let mut images: BTreeMap<&Path, Digest> = BTreeMap::new();
    for (name, workload) in &mut spec.workloads {
        let builds_image = workload
            .build
            .as_ref()
            .is_some_and(|plan| plan.dockerfile.is_some())
            && workload.artifact.is_none();
        let Some(source) = built.get(name).filter(|_| builds_image) else {
            continue;
        };
        let digest = match images.get(&*source.dir) {
            Some(digest) => *digest,
            None => {
                upload(
                    session,
                    &source.dir,
                    source_options(session, &source.dir).await,
                )
                .await?
            }
        };
        images.insert(&source.dir, digest);
        workload.artifact = Some(digest);
    }
    for mounted in spec
        .workloads
        .values_mut()
        .flat_map(WorkloadSpec::pending_uploads)
    {
        mounted.digest = Some(
            upload(
                session,
                &resolve_mounted(base, &mounted.path)?,
                PackOptions::mounted(),
            )
            .await?,
        );
    }
    let relative_dir = |workload: &WorkloadSpec| uploaded_dir(workload, base);
    if !spec
        .workloads
        .values()
        .any(|workload| relative_dir(workload).is_some())
    {
        return Ok(());
    }
    let digest = upload(session, base, source_options(session, base).await).await?;
    for workload in spec.workloads.values_mut() {
        if let Some(relative_dir) = relative_dir(workload) {
            workload.artifact = Some(digest);
            workload.dir = Some(relative_dir).filter(|relative_dir| !relative_dir.is_empty());
        }
    }
    Ok(())
}

/// Returns the directory of a process within the upload of `base`, or `None` if it does not run from there.
fn uploaded_dir(workload: &WorkloadSpec, base: &Path) -> Option<String> {
    let dir = workload
        .dir
        .as_deref()
        .filter(|_| workload.driver == Driver::Process && workload.artifact.is_none())?;
    Some(Path::new(dir).strip_prefix(base).ok()?.to_str()?.to_owned())
}

/// Changes `spec` as [`upload_sources`] would, but with a placeholder for each digest.
pub fn assume_uploaded(spec: &mut ProjectSpec, sources: &SourceDirs) {
    let placeholder = Some(Digest([0; 32]));
    for workload in spec.workloads.values_mut() {
        for mounted in workload.pending_uploads() {
            mounted.digest = placeholder;
        }
        if let Some(dir) = uploaded_dir(workload, &sources.base) {
            workload.artifact = placeholder;
            workload.dir = Some(dir).filter(|dir| !dir.is_empty());
        } else if workload.build.is_some() {
            workload.artifact = workload.artifact.or(placeholder);
        }
    }
}

/// Selects the files that git tracks, and the untracked files that are not ignored.
async fn source_options(session: &Session, dir: &Path) -> PackOptions {
    for name in [".slugignore", ".railwayignore", ".vercelignore"] {
        if dir.join(name).is_file() && !dir.join(".optimusignore").exists() {
            warn(
                &session.terminal,
                &format!("{name} is not read; copy it to .optimusignore to exclude its files"),
            );
        }
    }
    let mut options = PackOptions::source();
    if dir.ancestors().any(|dir| dir.join(".git").exists()) {
        match Box::pin(tracked_files(dir)).await {
            Ok(tracked) => options.selection = FileSelection::WorkTree { tracked },
            Err(error) => warn(
                &session.terminal,
                &format!(
                    "committed files that match .gitignore are not uploaded, because `git ls-files` failed: {error}"
                ),
            ),
        }
    }
    options
}

async fn tracked_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let output =
        crate::project::checkout::git(dir, &["ls-files", "-z", "--recurse-submodules"]).await?;
    let paths = output
        .split(|byte| *byte == 0)
        .filter(|path| !path.is_empty());
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

fn env_warnings(bundle: &std::fs::File, selection: &FileSelection) -> Vec<String> {
    let FileSelection::WorkTree { tracked } = selection else {
        return vec![];
    };
    let env_files = tracked
        .iter()
        .filter(|path| path.ends_with(".env"))
        .take(ENV_FILES_MAX);
    env_files
        .filter_map(|path| tracked_env_warning(bundle, path.to_str()?))
        .collect()
}

/// Resolves a mounted path of the project. A symlink could point to any readable file, so it must stay inside `base`.
fn resolve_mounted(base: &Path, path: &str) -> Result<PathBuf, Failure> {
    let failed = |cause: String| Failure::usage(format!("cannot mount {path}")).because(cause);
    let resolved = base.join(path).canonicalize().map_err(|error| {
        failed(error.to_string()).hint(
            "a path that starts with ./ is relative to the project file; keep data in a volume",
        )
    })?;
    if resolved.starts_with(base) {
        Ok(resolved)
    } else {
        Err(failed(format!("it is outside of {}", base.display())))
    }
}

async fn upload(session: &Session, dir: &Path, options: PackOptions) -> Result<Digest, Failure> {
    let headline = format!("cannot upload {}", dir.display());
    let failed = |cause: String| Failure::new(Exit::Failed, &headline).because(cause);
    let from = dir.to_owned();
    let packed = tokio::task::spawn_blocking(move || {
        let mut file = tempfile::tempfile().map_err(PackError::Write)?;
        let packed = pack(&from, &mut file, &options)?;
        let mut warnings = env_warnings(&file, &options.selection);
        if from.join(".env.local").is_file()
            && matches!(find_file(&file, ".env.local"), Ok(Some(_)))
        {
            warnings.push(
                ".env.local is deployed with the source; to exclude it, add it to .optimusignore"
                    .to_owned(),
            );
        }
        Ok::<_, PackError>((packed, warnings, file))
    });
    let mut notice = WaitNotice::start();
    let packed = notice
        .during(&format!("packing {}", dir.display()), packed)
        .await
        .map_err(|error| failed(error.to_string()))?;
    let (
        PackedBundle {
            digest,
            size,
            files,
            ..
        },
        warnings,
        file,
    ) = packed.map_err(|error| pack_failure(&headline, &error))?;
    for warning in &warnings {
        warn(&session.terminal, warning);
    }

    let path = format!("/v1/artifacts/{digest}");
    let client = &session.client;
    let terminal = &session.terminal;
    let started = Instant::now();
    let mut last_progress = started;
    let mut artifact = client.get::<Artifact>(&path, &[], &headline).await?.value;
    if artifact.stored {
        return Ok(digest);
    }
    while !artifact.stored {
        if last_progress.elapsed() > STALL_TIMEOUT {
            let holders = artifact.holders.len();
            return Err(failed(format!(
                "the upload reached only {holders} of {} required servers after {}s",
                artifact.holders_needed,
                STALL_TIMEOUT.as_secs()
            ))
            .hint("run `optimus cluster` to see which servers are down"));
        }
        let before = (artifact.received, artifact.holders.len());
        let offset = artifact.received.0.min(size.0);
        // If this server has the whole artifact but could not notify the others yet, an empty upload makes it retry.
        if offset < size.0 || artifact.size.is_none() {
            let mut chunk = vec![0; (size.0 - offset).min(CHUNK_SIZE) as usize];
            file.read_exact_at(&mut chunk, offset)
                .map_err(|error| failed(error.to_string()))?;
            let query = [("offset", offset.to_string()), ("size", size.0.to_string())];
            match client
                .put_bytes::<Artifact>(&path, &query, chunk, &headline)
                .await
            {
                Ok(response) => artifact = response.value,
                // Another client is uploading the same artifact, and its progress counts for this upload too.
                Err(failure) if failure.exit == Exit::Conflict => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    artifact = client.get::<Artifact>(&path, &[], &headline).await?.value;
                }
                Err(failure) => return Err(failure),
            }
            let progress = format!(
                "uploading: {} of {}",
                artifact.received.human(),
                size.human()
            );
            if terminal.stderr_tty {
                terminal.note_raw(&format!("\r\x1b[K{progress}"));
            } else {
                notice.report(&progress);
            }
        } else {
            notice.report(&format!(
                "waiting for the upload to replicate: {} of {} servers",
                artifact.holders.len(),
                artifact.holders_needed
            ));
            tokio::time::sleep(POLL_INTERVAL).await;
            artifact = client.get::<Artifact>(&path, &[], &headline).await?.value;
        }
        if before != (artifact.received, artifact.holders.len()) {
            last_progress = Instant::now();
        }
    }
    let clear = if terminal.stderr_tty { "\r\x1b[K" } else { "" };
    let elapsed = crate::ui::output::format_elapsed(started.elapsed().into());
    terminal.note(&format!(
        "{clear}uploaded {}, {}, in {elapsed}",
        pluralize(files as u64, "file", "files"),
        size.human()
    ));
    Ok(digest)
}

fn pack_failure(headline: &str, error: &PackError) -> Failure {
    let failure = Failure::new(Exit::Usage, headline).because(ErrorChain(error).to_string());
    match error {
        PackError::TooLarge { .. } => {
            failure.hint("exclude unneeded files in .optimusignore, and keep data in a volume")
        }
        PackError::LinkOut { .. } | PackError::Special { .. } => {
            failure.hint("remove the file, or exclude it in .optimusignore")
        }
        _ => failure,
    }
}
