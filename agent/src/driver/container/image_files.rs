//! Reads files of an image through a container that is never started, because engines have no call for that.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, HostConfig};
use bollard::query_parameters::DownloadFromContainerOptionsBuilder;
use futures_util::StreamExt;
use optimus_common::units::Bytes;

use super::Shared;
use super::create::{ALLOC_LABEL, ATTEMPT_LABEL, OWNER_LABEL};
use super::record::container_name;
use super::run::run_blocking;
use crate::driver::{StartError, StartRequest};

/// Timeout for copying one path out of an image.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a text file, such as `/etc/passwd`.
const TEXT_MAX: Bytes = Bytes::mib(4);

/// The files of an image. The container has the attempt's own name, so recovery and rollback remove it if it is left.
pub struct ImageFiles<'a> {
    shared: &'a Shared,
    container: String,
}

impl<'a> ImageFiles<'a> {
    pub async fn open(
        shared: &'a Shared,
        request: &StartRequest,
        image: &str,
    ) -> Result<Self, StartError> {
        let alloc = request.alloc.id;
        let attempt = request.attempt;
        let labels = [
            (OWNER_LABEL, shared.owner.clone()),
            (ALLOC_LABEL, alloc.to_string()),
            (ATTEMPT_LABEL, attempt.to_string()),
        ];
        // Podman would return its own empty volume for a path that the image declares, unless a tmpfs replaces that.
        let connection = shared.engine.connection();
        let is_podman = connection.is_ok_and(|up| up.facts.is_podman);
        let placement = &request.spec.placement;
        let paths = placement.mounts.iter().filter(|at| !placement.is_file(at));
        let tmpfs = is_podman.then(|| paths.map(|at| (at.path.clone(), String::new())).collect());
        let body = ContainerCreateBody {
            // Podman gives the files to the container's user.
            user: request.spec.user.clone().filter(|_| is_podman),
            image: Some(image.to_owned()),
            entrypoint: Some(vec!["never-started".to_owned()]), // engines refuse a container without a command
            labels: Some(HashMap::from(
                labels.map(|(key, value)| (key.to_owned(), value)),
            )),
            host_config: Some(HostConfig {
                network_mode: Some("none".to_owned()),
                tmpfs,
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        let container = container_name(alloc, attempt);
        Box::pin(shared.create(&container, body)).await?;
        Ok(ImageFiles { shared, container })
    }

    pub async fn close(self) -> Result<(), StartError> {
        self.shared
            .remove(&self.container)
            .await
            .map_err(super::start::engine_start_error)
    }

    /// Writes `path` as a tar archive to the file `to`. Returns false if the image has no such path.
    pub async fn download(&self, path: &str, to: &Path, size_max: Bytes) -> io::Result<bool> {
        let engine = &self.shared.engine;
        let docker = engine.connection().map_err(io::Error::other)?.docker;
        let copy = async {
            let options = DownloadFromContainerOptionsBuilder::default()
                .path(path)
                .build();
            let mut chunks =
                Box::pin(docker.download_from_container(&self.container, Some(options)));
            let mut file = File::create(to)?;
            let mut size = 0;
            while let Some(chunk) = chunks.next().await {
                let chunk = match chunk.map_err(|error| engine.classify_error(error)) {
                    Ok(chunk) => chunk,
                    Err(error) if error.is_not_found() => return Ok(false),
                    Err(error) => return Err(io::Error::other(error)),
                };
                size += chunk.len() as u64;
                if size > size_max.0 {
                    return Err(io::Error::other(format!(
                        "{path} in the image is larger than {size_max}"
                    )));
                }
                file = run_blocking(move || file.write_all(&chunk).map(|()| file)).await?;
            }
            Ok(true)
        };
        let timed_out = || {
            io::Error::other(format!(
                "copying {path} from the image timed out after {DOWNLOAD_TIMEOUT:?}"
            ))
        };
        engine
            .with_timeout(DOWNLOAD_TIMEOUT, copy)
            .await
            .unwrap_or_else(|| Err(timed_out()))
    }

    /// Reads a text file by way of the file `scratch`. A file that the image lacks counts as empty.
    pub async fn read_text(&self, path: &str, scratch: &Path) -> io::Result<String> {
        let exists = self.download(path, scratch, TEXT_MAX).await?;
        let scratch = scratch.to_owned();
        run_blocking(move || {
            let mut archive = tar::Archive::new(File::open(&scratch)?);
            let mut bytes = Vec::new();
            fs::remove_file(&scratch)?;
            if let Some(entry) = archive.entries()?.next().filter(|_| exists) {
                entry?.take(TEXT_MAX.0).read_to_end(&mut bytes)?;
            }
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        })
        .await
    }
}
