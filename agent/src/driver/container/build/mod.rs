//! Builds images with a container engine, and transfers images between engines.

mod progress;
mod protobuf;
mod request;
mod session;

use std::io;
use std::path::Path;

use bollard::body_try_stream;
use bollard::models::BuildInfo;
use bollard::query_parameters::{ExportImageOptions, InspectImageOptions};
use bollard::query_parameters::{ImportImageOptions, TagImageOptionsBuilder};
use futures_util::{Stream, StreamExt, stream};
use optimus_common::Bytes;
use optimus_common::protocol::BaseImagePull;
use optimus_common::spec::{Container, ImageDeclarations, PullPolicy};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub use self::request::{BUILDKIT_VERSION_MIN, Builder, ImageBuild};
use super::engine::{CALL_TIMEOUT, Engine, EngineError};
use super::login::{DOCKER_HUB, registry_of};
use super::{ContainerDriver, repository_and_tag};

/// Size of each file read.
const READ_CHUNK_SIZE: usize = 256 << 10;
/// Repository for images imported from another engine, tagged with their id in that engine.
const IMPORTED_REPOSITORY: &str = "optimus-lent";

/// Streams a file in chunks, as a request body.
fn file_chunks(
    file: tokio::fs::File,
) -> impl Stream<Item = io::Result<bytes::Bytes>> + Send + 'static {
    stream::try_unfold(file, |mut file| async move {
        let mut chunk = vec![0; READ_CHUNK_SIZE];
        let n = file.read(&mut chunk).await?;
        chunk.truncate(n);
        Ok((n > 0).then(|| (chunk.into(), file)))
    })
}

/// Returns the declarations of an image in an engine.
pub async fn image_declarations(
    engine: &Engine,
    image: &str,
) -> Result<ImageDeclarations, BuildError> {
    let image = image.to_owned();
    let found = engine.call(CALL_TIMEOUT, |docker| async move {
        docker
            .inspect_image(&image, None::<InspectImageOptions>)
            .await
    });
    Ok(super::declarations::of(
        &found.await?.config.unwrap_or_default(),
    ))
}

/// Exports an image to a file. Fails if it exceeds `size_max`.
pub async fn save_image(
    engine: &Engine,
    image: &str,
    to: &Path,
    size_max: Bytes,
) -> Result<(), BuildError> {
    let connection = engine.connection()?;
    let mut file = tokio::fs::File::create(to).await?;
    let mut chunks = std::pin::pin!(
        connection
            .docker
            .export_image(image, None::<ExportImageOptions>)
    );
    let mut size = 0;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| engine.classify_error(error))?;
        size += chunk.len() as u64;
        if size > size_max.0 {
            return Err(BuildError::Failed(format!(
                "the image is larger than {size_max}"
            )));
        }
        file.write_all(&chunk).await?;
    }
    Ok(file.flush().await?)
}

/// Loads an image from a tar stream and returns the engine's name for it.
async fn load(
    engine: &Engine,
    tar: impl Stream<Item = io::Result<bytes::Bytes>> + Send + 'static,
) -> Result<String, BuildError> {
    let connection = engine.connection()?;
    let mut steps = std::pin::pin!(connection.docker.import_image(
        ImportImageOptions::default(),
        body_try_stream(tar),
        None
    ));
    let mut image = String::new();
    while let Some(step) = steps.next().await {
        let BuildInfo {
            stream,
            error_detail,
            ..
        } = step.map_err(|error| engine.classify_error(error))?;
        if let Some(error) = error_detail {
            return Err(BuildError::Failed(error.message.unwrap_or_default()));
        }
        // The line is `Loaded image: NAME`, or `Loaded image ID: ID` for an untagged image.
        if let Some((_, name)) = stream
            .as_deref()
            .and_then(|line| line.strip_prefix("Loaded image")?.split_once(": "))
        {
            name.trim().clone_into(&mut image);
        }
    }
    Ok(image)
}

/// Returns whether the workload's login may be sent to the registry of `image`. If the Dockerfile uses any registry
/// other than Docker Hub, the login is assumed to be for that one.
fn may_use_login(image: &str, all_images: &[&str]) -> bool {
    registry_of(image) != DOCKER_HUB
        || all_images
            .iter()
            .all(|other| registry_of(other) == DOCKER_HUB)
}

impl ContainerDriver {
    /// Ensures that this node's engine has `image`, which is one of a Dockerfile's `all_images`. The workload's login
    /// names no registry, so it is used only after a pull without it has failed.
    pub async fn pull_base_image(
        &self,
        image: &str,
        all_images: &[&str],
        settings: &BaseImagePull,
    ) -> Result<(), BuildError> {
        let images = &self.shared.images;
        self.shared.engine.connection()?; // an unavailable engine is the node's fault, not the build's
        let pull = if settings.always {
            PullPolicy::Always
        } else {
            PullPolicy::Missing
        };
        let container = Container {
            pull,
            ..Container::from_image(image)
        };
        let mut pulled = images.ensure(&container).await;
        if pulled.is_err()
            && (settings.auth.is_some() || settings.secret.is_some())
            && may_use_login(image, all_images)
        {
            let container = Container {
                auth: settings.auth.clone(),
                ..container
            };
            pulled = images
                .ensure_with_login(&container, settings.secret.as_ref())
                .await;
        }
        pulled.map_err(|error| BuildError::Failed(error.reason.to_string()))
    }

    /// Copies an image from this node's engine to the engine `to`, as `name`.
    pub async fn copy_image_to(
        &self,
        image: &str,
        name: &str,
        to: &Engine,
    ) -> Result<(), BuildError> {
        let engine = &self.shared.engine;
        let images = &self.shared.images;
        let connection = engine.connection()?;
        let id = images.id_of(image).await?.ok_or_else(|| {
            BuildError::Failed(format!("image {image} was removed before it could be used"))
        })?;
        let imported = format!("{IMPORTED_REPOSITORY}:{}", id.trim_start_matches("sha256:"));
        let wanted = imported.clone();
        match to
            .call(CALL_TIMEOUT, |docker| async move {
                docker
                    .inspect_image(&wanted, None::<InspectImageOptions>)
                    .await
            })
            .await
        {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                let chunks = connection
                    .docker
                    .export_image(image, None::<ExportImageOptions>)
                    .map(|chunk| chunk.map_err(io::Error::other));
                let defect = connection.facts.incomplete_pulls();
                let loaded = load(to, chunks).await.map_err(|error| match defect {
                    Some(defect) => BuildError::Failed(format!(
                        "cannot copy base image {image} to the build: {error}; {defect}"
                    )),
                    None => error,
                })?;
                tag(to, loaded, &imported).await?;
            }
            Err(error) => return Err(error.into()),
        }
        tag(to, imported, name).await
    }
}

async fn tag(engine: &Engine, image: String, name: &str) -> Result<(), BuildError> {
    let (repository, tag) = repository_and_tag(name);
    let options = TagImageOptionsBuilder::default()
        .repo(repository)
        .tag(tag)
        .build();
    Ok(engine
        .call(CALL_TIMEOUT, |docker| async move {
            docker.tag_image(&image, Some(options)).await
        })
        .await?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_is_not_sent_to_docker_hub_if_another_registry_is_used() {
        let mixed = ["node:22", "r.example/shop/base"];
        assert!(!may_use_login(mixed[0], &mixed) && may_use_login(mixed[1], &mixed));
        assert!(may_use_login("shop/base", &["node:22", "shop/base"]));
    }
}
