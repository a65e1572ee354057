//! Builds an image from a Dockerfile.
//!
//! ```text
//! source ─► context ─► private engine (user, network, cgroups) ─► base images ─► steps ─► an archive that nodes load
//! ```
//! The steps share the network of an idle container, which has the same egress as any other build. Base images come
//! from the node's own engine, which pulls them as usual.

use std::fs::{self, File};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::artifact::ARTIFACT_MAX;
use optimus_common::protocol::{BuildFailure, BuildJob, BuildProduct, BuildUpdate, LAST_LINES_MAX, TEXT_MAX};
use optimus_common::spec::build::{BuildNetwork, PLACEHOLDER_IMAGE};
use optimus_common::units::Bytes;
use optimus_host::bundle::{self, PackedBundle};
use tokio::sync::watch;

use super::engine::{self, ImageEngine};
use super::execute::{BuildLogWriter, ExecuteError, blocking, disk_is_full, upload_artifact};
use super::{Builds, dockerfile, egress_proxy, sandbox};
use crate::data_dir::make_dir;
use crate::driver::container::build::{BuildError, build_image, save_image, start_network_holder};
use crate::isolation::network::{EgressSockets, NetworkNamespace, RESOLVER};
use crate::logs;

/// Limit on the engine's output. The rest is dropped, with a notice in the log.
const OUTPUT_MAX: u64 = 8 << 20;
/// Maximum uncompressed image size.
const IMAGE_MAX: Bytes = Bytes::mib(8 * 1024);
/// Attempt number under which the engine's output is logged.
const ATTEMPT: u32 = 2;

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
    let (dir, plan) = (builds.dir_of(job.id), &job.plan);
    make_dir(&dir)?;
    sandbox::clear(&dir);
    let source = builds.config.artifacts.file(job.source).await.map_err(|error| ExecuteError::NodeFault(error.to_string()))?;
    let context = dir.join(sandbox::CONTEXT);
    let (this, to, path) = (builds.clone(), context.clone(), file.trim_start_matches("./").to_owned());
    let bases = blocking(move || {
        this.sweep_caches();
        let mut bases = Vec::new();
        let change = |text: String| {
            let (found, text) = dockerfile::bases(&text);
            bases = found;
            text
        };
        bundle::write_tar_with_edit(File::open(source.path())?, &mut File::create(to)?, &path, change)?;
        Ok(bases)
    });
    let bases = bases.await?;

    let ImageEngine { engine, egress: egress_sockets, dir: _engine_dir } = Box::pin(engine::start(builds, job, log)).await?;
    updates.send_replace(BuildUpdate::Step(1));
    log.log_message(ATTEMPT - 1, &format!("$ docker build -f {file}"));
    // The steps join this container's network even if they get no egress. It starts out empty.
    let (holder, pid) = Box::pin(start_network_holder(&engine, &RESOLVER.to_string(), hosts())).await?;
    let steps_egress = match plan.network {
        BuildNetwork::None => None,
        BuildNetwork::Internet => Some(blocking(move || Ok(NetworkNamespace::egress_for_pid(pid)?)).await?),
    };
    let servers = job.servers.clone();
    let servers = blocking(move || Ok(sandbox::addresses(&servers))).await?;
    let (remark_dir, env) = (dir.clone(), log.env.clone());
    let remark = move |text: String| BuildLogWriter { dir: remark_dir.clone(), env: env.clone() }.log_message(u32::MAX - 1, &text);
    let run_proxy = |egress_sockets: Option<EgressSockets>| {
        let (servers, remark) = (servers.clone(), remark.clone());
        async move {
            match egress_sockets {
                Some(egress_sockets) => egress_proxy::serve(egress_sockets, servers, remark).await.map_err(ExecuteError::from),
                None => std::future::pending().await,
            }
        }
    };

    let image = format!("{PLACEHOLDER_IMAGE}:{}", job.id);
    let logged_bytes = AtomicU64::new(0);
    let write_log = |text: &str| {
        let before = logged_bytes.fetch_add(text.len() as u64, Ordering::Relaxed);
        match before {
            ..OUTPUT_MAX => log.log_message(ATTEMPT, text.trim_end_matches('\n')),
            _ if before - OUTPUT_MAX < text.len() as u64 => log.log_message(ATTEMPT, "output limit reached; further output is discarded"),
            _ => {}
        }
    };
    let network = format!("container:{holder}");
    let building = async {
        for base in &bases {
            write_log(&format!("{}: using the node's image, or pulling it if missing", base.image));
            Box::pin(builds.config.container.copy_image_to(&base.image, &base.name, &engine)).await?;
        }
        build_image(&engine, &context, file, plan, &image, &network, write_log).await
    };
    let built = tokio::select! {
        built = tokio::time::timeout(plan.timeout.as_duration(), building) => built,
        Err(proxy_error) = run_proxy(egress_sockets) => return Err(proxy_error),
        Err(proxy_error) = run_proxy(steps_egress) => return Err(proxy_error),
        full = disk_is_full(log) => return Err(ExecuteError::NodeFault(full)),
    };
    let failed = |why: String| {
        let last_lines = logs::last_lines(&dir, ATTEMPT).unwrap_or_default();
        debug_assert!(last_lines.len() <= LAST_LINES_MAX && last_lines.iter().all(|line| line.len() <= TEXT_MAX));
        ExecuteError::Failed(BuildFailure { why, last_lines })
    };
    match built {
        Err(_) => return Err(failed(format!("the image build exceeded `build.timeout` ({})", plan.timeout))),
        Ok(Err(BuildError::Failed(why))) => return Err(failed(why)),
        Ok(built) => built?,
    }

    updates.send_replace(BuildUpdate::Step(2));
    let (tar, file) = (dir.join(sandbox::IMAGE), dir.join(sandbox::ARTIFACT));
    save_image(&engine, &image, &tar, IMAGE_MAX).await?;
    let (this, id, to) = (builds.clone(), job.id, file.clone());
    let packed = blocking(move || {
        this.kill_build(id); // the next image build need not wait for this upload
        let content = Bytes(fs::metadata(&tar)?.len());
        let mut out = File::options().read(true).write(true).create(true).truncate(true).open(&to)?;
        let (digest, size) = bundle::compress(File::open(&tar)?, &mut out)?;
        fs::remove_file(&tar)?;
        if size > ARTIFACT_MAX {
            return Err(ExecuteError::failed(format!(
                "the compressed image is {}, which exceeds the limit of {}",
                size.human(),
                ARTIFACT_MAX.human()
            )));
        }
        Ok(PackedBundle { digest, size, files: 1, content })
    });
    let packed = packed.await?;
    upload_artifact(builds, job, &packed, &file).await?;
    Ok(BuildProduct { artifact: packed.digest, image: Some(image) })
}

/// Returns the host's `/etc/hosts` entries as `name:address`, for use in the steps.
fn hosts() -> Vec<String> {
    let text = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    let named = lines.flat_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next().and_then(|word| word.parse::<IpAddr>().ok()).filter(|address| !address.is_loopback());
        words.filter_map(move |name| Some(format!("{name}:{}", address?))).collect::<Vec<_>>()
    });
    named.take(100).collect()
}
