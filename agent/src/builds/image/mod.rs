//! Builds an image from a Dockerfile.
//!
//! ```text
//! source ─► private engine (user, network, cgroups) ─► context ─► base images ─► steps ─► an archive that nodes load
//! ```
//! The engine and its steps have the same egress as any other build. Base images come from the node's own engine, which
//! pulls them as usual.

mod context;
mod dockerignore;

use std::fs::{self, File};
use std::io::BufReader;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::artifact::ARTIFACT_MAX;
use optimus_common::protocol::{
    BuildFailure, BuildJob, BuildProduct, BuildUpdate, LAST_LINES_MAX, TEXT_MAX,
};
use optimus_common::reason::BuildCause;
use optimus_common::spec::build::PLACEHOLDER_IMAGE;
use optimus_common::units::Bytes;
use optimus_host::bundle;
use optimus_runner::Masker;
use tokio::sync::watch;

use self::context::BuildContext;
use super::engine::{self, ImageEngine};
use super::execute::{
    BuildLogWriter, ExecuteError, blocking, disk_is_full, may_cache, upload_artifact,
};
use super::{Builds, egress_proxy, hints, sandbox, secrets};
use crate::data_dir::make_dir;
use crate::driver::container::build::{
    BuildError, Builder, ImageBuild, image_declarations, save_image,
};
use crate::driver::container::engine::CALL_TIMEOUT;
use crate::logs;

/// Limit on the engine's output. The rest is dropped, with a notice in the log.
const OUTPUT_MAX: u64 = 8 << 20;
/// Maximum uncompressed image size.
const IMAGE_MAX: Bytes = Bytes::mib(8 * 1024);
/// Attempt number under which the engine's output is logged.
const ATTEMPT: u32 = 2;
/// How the engine reports an instruction that the kernel killed for memory.
const KILLED: [&str; 2] = ["code: 137", "cannot allocate memory"];

impl From<BuildError> for ExecuteError {
    fn from(error: BuildError) -> ExecuteError {
        match error {
            BuildError::Failed(why) => ExecuteError::failed(why),
            error => ExecuteError::NodeFault(error.to_string()),
        }
    }
}

/// Builds the image and uploads it. `file` is the path of the Dockerfile.
pub(super) async fn build(
    builds: &Arc<Builds>,
    job: &BuildJob,
    file: &str,
    updates: &watch::Sender<BuildUpdate>,
    log: &BuildLogWriter,
) -> Result<BuildProduct, ExecuteError> {
    let dir = builds.dir_of(job.id);
    let plan = &job.plan;
    make_dir(&dir)?;
    sandbox::clear(&dir);
    let source = builds
        .config
        .artifacts
        .file(job.source)
        .await
        .map_err(|error| ExecuteError::NodeFault(error.to_string()))?;

    let ImageEngine {
        engine,
        egress,
        dir: _engine_dir,
    } = Box::pin(engine::start(builds, job, log)).await?;
    // An engine that was killed during a step leaves that step's container behind.
    engine
        .call(CALL_TIMEOUT, |docker| async move {
            docker.prune_containers(None).await
        })
        .await
        .map_err(BuildError::from)?;
    let version = engine
        .connection()
        .map_err(BuildError::from)?
        .facts
        .version
        .clone();
    let context_tar = dir.join(sandbox::CONTEXT);
    let write_context = {
        let this = builds.clone();
        let job = job.clone();
        let to = context_tar.clone();
        let file = file.to_owned();
        let version = version.clone();
        move || {
            context::write(
                source.path(),
                &to,
                &file,
                &job,
                &this.config.settings.env,
                &version,
            )
        }
    };
    let BuildContext {
        builder,
        dockerfile,
        bases,
        args,
        has_ignored_dockerfile,
        mounts_secrets,
    } = blocking(write_context).await?;

    updates.send_replace(BuildUpdate::Step(1));
    let target = plan
        .target
        .as_ref()
        .map(|target| format!(" --target {target}"))
        .unwrap_or_default();
    let builder_name = if builder == Builder::BuildKit {
        "BuildKit"
    } else {
        "classic builder"
    };
    log.log_message(
        ATTEMPT - 1,
        &format!("$ docker build -f {file}{target}\nDocker Engine {version}, {builder_name}"),
    );
    if has_ignored_dockerfile {
        log.log_message(
            ATTEMPT - 1,
            &format!(
                "{dockerfile} is ignored but stays in the build context, so `COPY .` includes it"
            ),
        );
    }
    if !mounts_secrets && !job.secrets.is_empty() {
        log.log_message(
            ATTEMPT - 1,
            "warning: `build.secrets` is set, but the Dockerfile has no `RUN --mount=type=secret`",
        );
    }
    let servers = job.servers.clone();
    let servers = blocking(move || Ok(sandbox::addresses(&servers))).await?;
    let remark_dir = dir.clone();
    let env = log.env.clone();
    let remark = move |text: String| {
        BuildLogWriter {
            dir: remark_dir.clone(),
            env: env.clone(),
        }
        .log_message(u32::MAX - 1, &text)
    };
    let run_proxy = async move {
        match egress {
            Some(egress) => egress_proxy::serve(egress, servers, remark)
                .await
                .map_err(ExecuteError::from),
            None => std::future::pending().await,
        }
    };

    let image = format!("{PLACEHOLDER_IMAGE}:{}", job.id);
    let logged_bytes = AtomicU64::new(0);
    let write_log = |text: &str| {
        let before = logged_bytes.fetch_add(text.len() as u64, Ordering::Relaxed);
        match before {
            ..OUTPUT_MAX => log.log_message(ATTEMPT, text.trim_end_matches('\n')),
            _ if before - OUTPUT_MAX < text.len() as u64 => {
                log.log_message(ATTEMPT, "output limit reached; further output is discarded")
            }
            _ => {}
        }
    };
    let hosts = hosts();
    let building = async {
        let node = &builds.config.container;
        let all_images = bases
            .iter()
            .map(|base| base.image.as_str())
            .collect::<Vec<_>>();
        for base in &bases {
            let action = if job.base_images.always {
                "pulling"
            } else {
                "using the node's image, or pulling it if missing"
            };
            write_log(&format!("{}: {action}", base.image));
            Box::pin(node.pull_base_image(&base.image, &all_images, &job.base_images)).await?;
            Box::pin(node.copy_image_to(&base.image, &base.name, &engine)).await?;
        }
        let build = ImageBuild {
            builder,
            context: &context_tar,
            dockerfile: &dockerfile,
            args: &args,
            hosts: &hosts,
            plan,
            tag: &image,
            secrets: mounts_secrets.then_some(&job.secrets),
            masker: Masker::new(secrets::log_masks(&job.secrets)),
        };
        Box::pin(build.run(&engine, write_log)).await
    };
    let built = tokio::select! {
        built = tokio::time::timeout(plan.timeout.as_duration(), building) => built,
        Err(proxy_error) = run_proxy => return Err(proxy_error),
        full = disk_is_full(log) => return Err(ExecuteError::NodeFault(full)),
        never = engine::keep_steps_expendable(builds, job.id, &log.env) => match never {},
    };
    let failed = |why: String, cause: Option<BuildCause>| {
        let last_lines = logs::last_lines(&dir, ATTEMPT).unwrap_or_default();
        debug_assert!(
            last_lines.len() <= LAST_LINES_MAX
                && last_lines.iter().all(|line| line.len() <= TEXT_MAX)
        );
        ExecuteError::Failed(BuildFailure {
            why,
            last_lines,
            cause: cause.map(Box::new),
        })
    };
    match built {
        Err(_) => {
            let cause = BuildCause::TimedOut {
                limit: plan.timeout,
            };
            return Err(failed("the image build was stopped".into(), Some(cause)));
        }
        Ok(Err(BuildError::Failed(why))) => {
            let output = logs::tail(&dir, ATTEMPT, hints::LINES_READ).unwrap_or_default();
            let cause = match KILLED.iter().any(|text| why.contains(text)) {
                true => Some(BuildCause::OutOfMemory {
                    limit: plan.memory,
                    shortage: None,
                }),
                false => hints::for_output(plan, &job.withheld, &output),
            };
            return Err(failed(why, cause));
        }
        Ok(built) => built?,
    }

    updates.send_replace(BuildUpdate::Step(2));
    let tar = dir.join(sandbox::IMAGE);
    let out = dir.join(sandbox::OUTPUT);
    let declared = Some(image_declarations(&engine, &image).await?);
    save_image(&engine, &image, &tar, IMAGE_MAX).await?;
    let this = builds.clone();
    let id = job.id;
    let project = job.key.project.clone();
    let packed = blocking(move || {
        this.kill_build(id); // the next image build need not wait for this upload
        let bundle = bundle::split_tar(BufReader::new(File::open(&tar)?), &out, &project)?;
        fs::remove_file(&tar)?;
        if bundle.size > ARTIFACT_MAX {
            return Err(ExecuteError::failed(format!(
                "the compressed image is {}, which exceeds the limit of {}",
                bundle.size.human(),
                ARTIFACT_MAX.human()
            )));
        }
        Ok(bundle)
    });
    let packed = packed.await?;
    let artifact = packed.digest;
    upload_artifact(builds, job, packed).await?;
    let layers = dir.join(sandbox::LAYERS);
    if !job.secrets.is_empty() && may_cache(job, &layers, "the layer cache", log).await {
        let this = builds.clone();
        let cache = (builds.caches).layers_path(&job.key.project, &job.cache_access().scope)?;
        blocking(move || {
            this.caches.transfer(&layers, &cache);
            Ok(())
        })
        .await?;
    }
    Ok(BuildProduct {
        artifact,
        image: Some(image),
        declared,
        tools: Default::default(),
        sources: Default::default(),
    })
}

/// Returns the host's `/etc/hosts` entries as `name:address`, for use in the steps.
fn hosts() -> Vec<String> {
    let text = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let named = lines.flat_map(|line| {
        let mut words = line.split_whitespace();
        let address = words
            .next()
            .and_then(|word| word.parse::<IpAddr>().ok())
            .filter(|address| !address.is_loopback());
        words
            .filter_map(move |name| Some(format!("{name}:{}", address?)))
            .collect::<Vec<_>>()
    });
    named.take(100).collect()
}
