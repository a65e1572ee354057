//! Builds images with a container engine, and transfers images between engines.

use std::io;
use std::path::Path;

use bollard::body_try_stream;
use bollard::models::{BuildInfo, ContainerCreateBody, HostConfig};
use bollard::query_parameters::{
    BuildImageOptionsBuilder, CreateContainerOptionsBuilder, CreateImageOptionsBuilder, ImportImageOptions, TagImageOptionsBuilder,
};
use futures_util::{Stream, StreamExt, stream};
use optimus_common::Bytes;
use optimus_common::spec::Container;
use optimus_common::spec::build::BuildPlan;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::engine::{CALL_TIMEOUT, Engine, EngineError};
use super::{ContainerDriver, repository_and_tag};

/// Size of each file read.
const READ_CHUNK_SIZE: usize = 256 << 10;
/// CFS period in microseconds.
const PERIOD_USEC: i32 = 100_000;
/// Name of the container that holds a build's network namespace, and of its empty image.
const NETWORK_HOLDER: &str = "optimus-build-network";
/// Repository for images imported from another engine, tagged with their id in that engine.
const IMPORTED_REPOSITORY: &str = "optimus-lent";

/// Streams a file in chunks, as a request body.
fn file_chunks(file: tokio::fs::File) -> impl Stream<Item = io::Result<bytes::Bytes>> + Send + 'static {
    stream::try_unfold(file, |mut file| async move {
        let mut chunk = vec![0; READ_CHUNK_SIZE];
        let n = file.read(&mut chunk).await?;
        chunk.truncate(n);
        Ok((n > 0).then(|| (chunk.into(), file)))
    })
}

/// Builds the image `tag` from a tar context. Build output goes to `log`, and a failure carries the engine's final
/// error message.
pub async fn build_image(
    engine: &Engine,
    context: &Path,
    dockerfile: &str,
    plan: &BuildPlan,
    tag: &str,
    network: &str,
    log: impl Fn(&str),
) -> Result<(), BuildError> {
    let connection = engine.connection()?;
    // This limit only lets programs see how much memory they may use; the cgroup around all steps enforces it. The API
    // accepts at most 2 GiB, so larger values become 0, which leaves only the cgroup's limit.
    let memory = if plan.memory > Bytes::mib(2048) { 0 } else { i32::try_from(plan.memory.0).unwrap_or(i32::MAX) };
    let options = BuildImageOptionsBuilder::default()
        .dockerfile(dockerfile)
        .t(tag)
        .rm(true)
        .forcerm(true)
        .networkmode(network)
        .memory(memory)
        .memswap(memory)
        .cpuperiod(PERIOD_USEC)
        .cpuquota(i32::try_from(u64::from(plan.cpu.0) * PERIOD_USEC as u64 / 1000).unwrap_or(i32::MAX))
        .build();
    let file = tokio::fs::File::open(context).await?;
    let mut steps = std::pin::pin!(connection.docker.build_image(options, None, Some(body_try_stream(file_chunks(file)))));
    while let Some(step) = steps.next().await {
        let BuildInfo { stream, status, error_detail, .. } = step.map_err(|error| match engine.classify_error(error) {
            EngineError::Refused { message, .. } => BuildError::Failed(message),
            error => BuildError::Engine(error),
        })?;
        if let Some(error) = error_detail {
            return Err(BuildError::Failed(error.message.unwrap_or_else(|| "the container engine reported no error message".into())));
        }
        if let Some(text) = stream.or(status) {
            // Strip the red color that the engine adds to stderr.
            log(&text.replace("\u{1b}[91m", "").replace("\u{1b}[0m", ""));
        }
    }
    Ok(())
}

/// Exports an image to a file. Fails if it exceeds `size_max`.
pub async fn save_image(engine: &Engine, image: &str, to: &Path, size_max: Bytes) -> Result<(), BuildError> {
    let connection = engine.connection()?;
    let mut file = tokio::fs::File::create(to).await?;
    let mut chunks = std::pin::pin!(connection.docker.export_image(image));
    let mut size = 0;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| engine.classify_error(error))?;
        size += chunk.len() as u64;
        if size > size_max.0 {
            return Err(BuildError::Failed(format!("the image is larger than {size_max}")));
        }
        file.write_all(&chunk).await?;
    }
    Ok(file.flush().await?)
}

/// Loads an image from a tar stream and returns the engine's name for it.
async fn load(engine: &Engine, tar: impl Stream<Item = io::Result<bytes::Bytes>> + Send + 'static) -> Result<String, BuildError> {
    let connection = engine.connection()?;
    let mut steps = std::pin::pin!(connection.docker.import_image(ImportImageOptions::default(), body_try_stream(tar), None));
    let mut image = String::new();
    while let Some(step) = steps.next().await {
        let BuildInfo { stream, error_detail, .. } = step.map_err(|error| engine.classify_error(error))?;
        if let Some(error) = error_detail {
            return Err(BuildError::Failed(error.message.unwrap_or_default()));
        }
        // The line is `Loaded image: NAME`, or `Loaded image ID: ID` for an untagged image.
        if let Some((_, name)) = stream.as_deref().and_then(|line| line.strip_prefix("Loaded image")?.split_once(": ")) {
            name.trim().clone_into(&mut image);
        }
    }
    Ok(image)
}

/// Starts an idle container that holds an empty network namespace for the build steps to join. It mounts the host's
/// binaries to get `sleep`. Returns its name and pid.
pub async fn start_network_holder(engine: &Engine, resolver: &str, hosts: Vec<String>) -> Result<(&'static str, u32), BuildError> {
    let connection = engine.connection()?;
    // A killed engine leaves its stopped holder container behind.
    engine.call(CALL_TIMEOUT, |docker| async move { docker.prune_containers(None).await }).await?;
    let empty = CreateImageOptionsBuilder::default().from_src("-").repo(NETWORK_HOLDER).tag("1").build();
    let archive = bollard::body_full(vec![0; 1024].into());
    let mut steps = std::pin::pin!(connection.docker.create_image(Some(empty), Some(archive), None));
    while let Some(step) = steps.next().await {
        step.map_err(|error| engine.classify_error(error))?;
    }
    let binds = ["/usr", "/bin", "/lib", "/lib64"].into_iter().filter(|dir| Path::new(dir).is_dir());
    let body = ContainerCreateBody {
        image: Some(format!("{NETWORK_HOLDER}:1")),
        cmd: Some(vec!["/bin/sleep".into(), "infinity".into()]),
        user: Some("65534".into()),
        host_config: Some(HostConfig {
            network_mode: Some("none".into()),
            binds: Some(binds.map(|dir| format!("{dir}:{dir}:ro")).collect()),
            dns: Some(vec![resolver.into()]),
            extra_hosts: Some(hosts),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    };
    let options = CreateContainerOptionsBuilder::default().name(NETWORK_HOLDER).build();
    engine.call(CALL_TIMEOUT, |docker| async move { docker.create_container(Some(options), body).await }).await?;
    engine.call(CALL_TIMEOUT, |docker| async move { docker.start_container(NETWORK_HOLDER, None).await }).await?;
    let state = engine.inspect(NETWORK_HOLDER).await?.state;
    match state.and_then(|state| u32::try_from(state.pid?).ok()).filter(|pid| *pid > 0) {
        Some(pid) => Ok((NETWORK_HOLDER, pid)),
        None => Err(io::Error::other("the container that holds the build network exited immediately").into()),
    }
}

impl ContainerDriver {
    /// Copies an image from this node's engine to the engine `to`, as `name`. Pulls the image first if necessary.
    pub async fn copy_image_to(&self, image: &str, name: &str, to: &Engine) -> Result<(), BuildError> {
        let (engine, images) = (&self.shared.engine, &self.shared.images);
        let connection = engine.connection()?;
        images.ensure(&Container::from_image(image)).await.map_err(|error| BuildError::Failed(error.reason.to_string()))?;
        let id =
            images.id_of(image).await?.ok_or_else(|| BuildError::Failed(format!("image {image} was removed before it could be used")))?;
        let imported = format!("{IMPORTED_REPOSITORY}:{}", id.trim_start_matches("sha256:"));
        let wanted = imported.clone();
        match to.call(CALL_TIMEOUT, |docker| async move { docker.inspect_image(&wanted).await }).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let chunks = connection.docker.export_image(image).map(|chunk| chunk.map_err(io::Error::other));
                let loaded = load(to, chunks).await?;
                tag(to, loaded, &imported).await?;
            }
            Err(error) => return Err(error.into()),
        }
        tag(to, imported, name).await
    }
}

async fn tag(engine: &Engine, image: String, name: &str) -> Result<(), BuildError> {
    let (repository, tag) = repository_and_tag(name);
    let options = TagImageOptionsBuilder::default().repo(repository).tag(tag).build();
    Ok(engine.call(CALL_TIMEOUT, |docker| async move { docker.tag_image(&image, Some(options)).await }).await?)
}

impl super::Shared {
    /// Loads an image from a tar file into the engine.
    pub(super) async fn load_image(&self, from: &Path) -> Result<(), BuildError> {
        let file = tokio::fs::File::open(from).await?;
        load(&self.engine, file_chunks(file)).await.map(drop)
    }
}

/// Failure to build or transfer an image.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A Dockerfile step failed, or the Dockerfile is invalid.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
