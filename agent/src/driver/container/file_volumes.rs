//! Puts the file of a [single-file volume](crate::storage::volumes::single_file) at its path in a container.
//!
//! A database becomes a symlink into its volume, so that its journals are kept too. Any other file is mounted, as under
//! Docker: a program that renames a new file over it then gets an error, and does not silently leave the volume.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bollard::query_parameters::UploadToContainerOptionsBuilder;
use optimus_common::spec::{Container, SubpathMount, WorkloadSpec, is_database_file};
use optimus_common::units::Bytes;

use super::Shared;
use super::engine::CALL_TIMEOUT;
use super::image_files::ImageFiles;
use super::mounts::{UPLOADS_DIR, volume_error};
use super::run::run_blocking;
use crate::driver::{StartError, StartRequest};
use crate::storage::volumes::{self, AllocVolume, single_file};

/// Maximum size of a file that a volume takes from the image.
const IMAGE_FILE_MAX: Bytes = Bytes::mib(8 * 1024);

impl Shared {
    /// Gives each volume the file that the upload or the image has at its path. The volumes and the uploads must exist.
    pub(super) async fn update_file_volumes(
        &self,
        request: &StartRequest,
        container: &Container,
    ) -> Result<(), StartError> {
        let run_dir = self.run_dir(request.alloc.id, request.attempt);
        for volume in volumes::for_alloc(&self.config.volumes_dir, &request.alloc, &request.spec) {
            let Some(path) = &volume.file else { continue };
            let mut mounts = container.mounts.iter();
            let source = match mounts.position(|mount| Path::new(&mount.target) == path) {
                Some(index) => Some(run_dir.join(UPLOADS_DIR).join(index.to_string())),
                None => {
                    let files = ImageFiles::open(self, request, &container.image).await?;
                    let copied = copy_from_image(&files, path, &run_dir).await;
                    files.close().await?;
                    copied.map_err(|error| volume_error(&volume, error))?
                }
            };
            let is_alone = volumes::is_alone(&volume, &request.alloc, &request.spec);
            let is_mounted = !is_linked(&request.spec, &volume);
            let updated = volume.clone();
            let update = move || {
                if let Some(source) = source {
                    if !fs::symlink_metadata(&source)?.is_file() {
                        return Err(io::Error::other(
                            "a directory is mounted at its path; add `:ro` to that mount, or give it a volume",
                        ));
                    }
                    single_file::update(&updated, &source, is_alone)?;
                    fs::remove_file(source)?;
                }
                match is_mounted {
                    true => single_file::create_if_missing(&updated),
                    false => Ok(()),
                }
            };
            (run_blocking(update).await).map_err(|error| volume_error(&volume, error))?;
        }
        Ok(())
    }

    /// Adds the symlinks to a container that has been created, but not started.
    pub(super) async fn link_file_volumes(
        &self,
        container: &str,
        spec: &WorkloadSpec,
        volumes: &[AllocVolume],
    ) -> Result<(), StartError> {
        for volume in volumes.iter().filter(|volume| is_linked(spec, volume)) {
            let Some(archive) = link_archive(volume).transpose() else {
                continue;
            };
            let body =
                bollard::body_full(archive.map_err(|error| volume_error(volume, error))?.into());
            let options = UploadToContainerOptionsBuilder::default().path("/").build();
            let upload = |docker: bollard::Docker| async move {
                docker
                    .upload_to_container(container, Some(options), body)
                    .await
            };
            let uploaded = self.engine.call(CALL_TIMEOUT, upload).await;
            uploaded.map_err(|error| volume_error(volume, io::Error::other(error)))?;
        }
        Ok(())
    }
}

/// Returns the mount of a volume's file, unless it has none or is linked.
pub(super) fn mount(spec: &WorkloadSpec, volume: &AllocVolume) -> Option<(PathBuf, SubpathMount)> {
    let path = volume.file.as_ref().filter(|_| !is_linked(spec, volume))?;
    let mount = SubpathMount {
        volume: volume.name.parse().ok()?,
        path: volume.file_name()?.to_str()?.to_owned(),
        target: path.to_str()?.to_owned(),
        read_only: is_read_only(spec, volume),
    };
    Some((volume.dir.clone(), mount))
}

/// A read-only root file system takes no link, and only root can mount a file safely.
fn is_linked(spec: &WorkloadSpec, volume: &AllocVolume) -> bool {
    let is_writable = spec
        .container()
        .is_some_and(|found| !found.options.read_only);
    let is_root = rustix::process::geteuid().is_root();
    (volume.file.as_ref()).is_some_and(|path| is_writable && (is_database_file(path) || !is_root))
}

pub(super) fn is_read_only(spec: &WorkloadSpec, volume: &AllocVolume) -> bool {
    (spec.container()).is_some_and(|found| found.options.read_only_volumes.contains(&volume.name))
}

/// Returns a tar archive with the symlink from a volume's path to its file.
fn link_archive(volume: &AllocVolume) -> io::Result<Option<Vec<u8>>> {
    let (Some(path), Some(dir), Some(name)) = (&volume.file, &volume.target, volume.file_name())
    else {
        return Ok(None);
    };
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Symlink);
    header.set_size(0);
    header.set_mode(0o777);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_link(
        &mut header,
        path.strip_prefix("/").unwrap_or(path),
        dir.join(name),
    )?;
    archive.into_inner().map(Some)
}

/// Copies the image's regular file at `path` into `dir`, and returns the copy.
async fn copy_from_image(
    files: &ImageFiles<'_>,
    path: &Path,
    dir: &Path,
) -> io::Result<Option<PathBuf>> {
    let (scratch, copy) = (dir.join("image-file.tar"), dir.join("image-file"));
    let path = path.to_string_lossy();
    let exists = files.download(&path, &scratch, IMAGE_FILE_MAX).await?;
    run_blocking(move || {
        let mut archive = tar::Archive::new(File::open(&scratch)?);
        fs::remove_file(&scratch)?;
        let first = archive.entries()?.next().filter(|_| exists).transpose()?;
        let Some(mut entry) = first.filter(|entry| entry.header().entry_type().is_file()) else {
            return Ok(None);
        };
        io::copy(&mut entry, &mut File::create(&copy)?)?;
        Ok(Some(copy))
    })
    .await
}
