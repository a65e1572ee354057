//! Prepares what a container mounts from the node: its volumes, uploaded project files and host paths.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, lchown};
use std::path::Path;

use bollard::models::{HostConfig, ImageConfig};
use optimus_common::spec::{
    Container, HostAccess, Mount, MountSource, Upload, WorkloadSpec, is_engine_socket,
};
use optimus_common::units::Bytes;
use optimus_host::safe_tar::ConfinedDir;
use rustix::fs::{Mode, fchmod, fstat};

use super::image_files::ImageFiles;
use super::run::run_blocking;
use super::{Shared, host_root, image_user};
use crate::driver::{StartError, StartRequest, non_root};
use crate::storage::artifacts::{ArtifactTree, Owner, copy_tree};
use crate::storage::kept_files::seed::Written;
use crate::storage::volumes::ownership::{self, UserSource, VolumeUse};
use crate::storage::volumes::seed::Seed;
use crate::storage::volumes::{self, AllocVolume};

/// The directory in a run's directory that holds its copies of uploads, each named after the index of its mount.
pub const UPLOADS_DIR: &str = "mounts";
/// Maximum size of the content that a new volume takes from the image.
const SEED_MAX: Bytes = Bytes::mib(8 * 1024);

impl Shared {
    /// Returns the `user` to create the container with. Fails if it is root and the security policy forbids that.
    pub(super) async fn checked_user(
        &self,
        request: &StartRequest,
        container: &Container,
        image: &ImageConfig,
    ) -> Result<Option<String>, StartError> {
        let spec = &request.spec;
        if !non_root::is_required(spec) {
            return Ok(spec.user.clone());
        }
        let user = spec
            .user
            .as_deref()
            .or(image.user.as_deref())
            .unwrap_or_default();
        let mut ids = image_user::numeric(user);
        if ids.is_none() && !user.is_empty() {
            let files = ImageFiles::open(self, request, &container.image).await?;
            let scratch = self
                .run_dir(request.alloc.id, request.attempt)
                .join("image-file.tar");
            ids = look_up_user(&files, user, &scratch)
                .await
                .map_err(|error| {
                    StartError::step(&format!("look up user {user} in the image"), error)
                })?;
            files.close().await?;
        }
        non_root::pin_container_user(user, ids.map(|(uid, _)| uid)).map(Some)
    }

    /// Fetches the bundles of a container's uploads, with the index of each mount.
    pub(super) async fn fetch_uploads(
        &self,
        container: &Container,
    ) -> Result<Vec<(usize, ArtifactTree)>, StartError> {
        let mut trees = Vec::new();
        for (index, mount) in container.mounts.iter().enumerate() {
            let MountSource::Upload(Upload { path, digest }) = &mount.source else {
                continue;
            };
            let step = format!("fetch {path}");
            let digest = digest.ok_or_else(|| {
                StartError::step(
                    &step,
                    "it was not uploaded; deploy it with `optimus deploy`",
                )
            })?;
            trees.push((
                index,
                Box::pin(self.config.artifacts.tree(digest))
                    .await
                    .map_err(|error| StartError::step(&step, error))?,
            ));
        }
        Ok(trees)
    }

    /// Creates the missing volumes from the image, copies the uploads, and gives both to the container's user, whom it returns.
    pub(super) async fn prepare_mounts(
        &self,
        request: &StartRequest,
        container: &Container,
        image: &ImageConfig,
        uploads: Vec<(usize, ArtifactTree)>,
    ) -> Result<Option<Owner>, StartError> {
        let StartRequest {
            alloc,
            spec,
            attempt,
            ..
        } = request;
        let run_dir = self.run_dir(alloc.id, *attempt);
        let all = volumes::for_alloc(&self.config.volumes_dir, alloc, spec);
        // The owners of a volume's directories differ, so mounting one of them must not take over the rest.
        let is_whole = |volume: &AllocVolume| {
            volume.target.is_some()
                || spec
                    .subpaths()
                    .all(|mount| mount.volume.as_str() != volume.name)
        };
        let (existing, new): (Vec<_>, Vec<_>) = all
            .into_iter()
            .filter(is_whole)
            .partition(|volume| volume.dir.exists());
        for volume in &new {
            let dir = volume.dir.clone();
            run_blocking(move || ownership::mark_if_new(&dir))
                .await
                .map_err(|error| volume_error(volume, error))?;
        }
        let user = spec
            .user
            .as_deref()
            .or(image.user.as_deref())
            .unwrap_or_default();
        let has_writable_upload = uploads
            .iter()
            .any(|(index, _)| !container.mounts[*index].read_only);
        let needs_owner = !existing.is_empty()
            || !new.is_empty()
            || has_writable_upload
            || spec.subpaths().next().is_some();
        let needs_lookup =
            needs_owner && !matches!(user, "" | "root") && image_user::numeric(user).is_none();

        let mut owner = image_user::numeric(user);
        if needs_lookup || new.iter().any(|volume| volume.target.is_some()) {
            let files = ImageFiles::open(self, request, &container.image).await?;
            if needs_lookup {
                let found = look_up_user(&files, user, &run_dir.join("image-file.tar")).await;
                owner = found.map_err(|error| {
                    StartError::step(&format!("look up user {user} in the image"), error)
                })?;
            }
            for volume in &new {
                seed(&files, &self.config.volumes_dir, volume, request, owner)
                    .await
                    .map_err(|error| volume_error(volume, error))?;
            }
            files.close().await?;
        }
        // Only root can change ownership. A container that starts as root changes it itself, unless the spec has a number.
        let owner = numeric_user(spec)
            .or(owner.filter(|(uid, _)| *uid != 0 && rustix::process::geteuid().is_root()));

        let source = numeric_user(spec).map_or(UserSource::Image, |_| UserSource::Number);
        for volume in new.iter().chain(&existing) {
            let dir = volume.dir.clone();
            let usage = VolumeUse::new(volume, alloc, spec, source, new.contains(volume));
            run_blocking(move || usage.assign(&dir, owner, volumes::create_owned))
                .await
                .map_err(|error| volume_error(volume, error))?;
        }
        for (index, tree) in uploads {
            let dir = run_dir.join(UPLOADS_DIR);
            let mount = &container.mounts[index];
            let owner = owner.filter(|_| !mount.read_only);
            let copied = run_blocking(move || {
                copy_upload(&tree.path().join(Upload::ENTRY), &dir, index, owner)
            })
            .await;
            copied.map_err(|error| {
                StartError::step(&format!("copy the files for {}", mount.target), error)
            })?;
        }
        Ok(owner)
    }

    /// Makes a mount of the engine's socket lead to this node's engine, wherever its socket is.
    pub(super) fn locate_engine_socket(&self, container: &mut Container) {
        let Some(socket) = self.engine.socket() else {
            return;
        };
        for mount in &mut container.mounts {
            if let MountSource::Path(path) = &mut mount.source
                && is_engine_socket(path)
            {
                *path = socket.display().to_string();
            }
        }
    }

    /// Hides the node's own directories in the mounts that contain them. It must follow the SELinux labels, which
    /// would otherwise be applied to the host's file systems.
    pub(super) async fn hide_data_dirs(
        &self,
        request: &StartRequest,
        container: &Container,
        engine: &super::engine::EngineInfo,
        host: &mut HostConfig,
    ) -> Result<(), StartError> {
        if !container.options.host_root {
            return Ok(());
        }
        let mut config = std::mem::take(host);
        let container = container.clone();
        let data_dir = self.config.data_dir.clone();
        let paths = host_root::engine_paths(engine, self.engine.socket());
        let empty = self
            .run_dir(request.alloc.id, request.attempt)
            .join("empty");
        let hide = move || {
            host_root::apply(&mut config, &container, &data_dir, paths, &empty).map(|()| config)
        };
        *host = run_blocking(hide)
            .await
            .map_err(|error| StartError::step("hide the node's data directories", error))?;
        Ok(())
    }

    /// Rejects host paths that would expose the agent's secrets or the engine's socket. Blocking.
    pub(super) fn check_mount_allowed(
        &self,
        container: &Container,
        mount: &Mount,
        path: &Path,
    ) -> Result<(), String> {
        if host_root::covers(container, mount, &self.config.data_dir) {
            return Ok(());
        }
        let real = fs::canonicalize(path).map_err(|e| e.to_string())?;
        let data_dir = fs::canonicalize(&self.config.data_dir).map_err(|e| e.to_string())?;
        if real.starts_with(&data_dir) {
            return Err("the path overlaps the agent's data directory".to_owned());
        }
        if data_dir.starts_with(&real) {
            return Err(
                "the path overlaps the agent's data directory; to have that hidden, make the mount read-only and set `container.host_root = true`"
                    .to_owned(),
            );
        }
        let socket = self.engine.socket().and_then(|s| fs::canonicalize(s).ok());
        let access = HostAccess::EngineSocket;
        if socket.is_some_and(|socket| socket.starts_with(&real))
            && !self.config.settings.allow.contains(&access)
        {
            return Err(format!(
                "the path contains the container engine's socket, which grants root access to the node; to allow that, {}",
                access.remedy()
            ));
        }
        Ok(())
    }
}

/// Returns the user of the spec, if it is given by number.
pub fn numeric_user(spec: &WorkloadSpec) -> Option<Owner> {
    image_user::numeric(spec.user.as_deref()?)
}

pub fn volume_error(volume: &AllocVolume, error: io::Error) -> StartError {
    StartError::step(&format!("prepare volume {}", volume.name), error)
}

async fn look_up_user(
    files: &ImageFiles<'_>,
    user: &str,
    scratch: &Path,
) -> io::Result<Option<Owner>> {
    let passwd = files.read_text("/etc/passwd", scratch).await?;
    let groups = if user.contains(':') {
        files.read_text("/etc/group", scratch).await?
    } else {
        String::new()
    };
    Ok(image_user::resolve(user, &passwd, &groups))
}

/// Creates a volume from what the image has at its mount path, and what the last replicas wrote there.
async fn seed(
    files: &ImageFiles<'_>,
    volumes_dir: &Path,
    volume: &AllocVolume,
    request: &StartRequest,
    owner: Option<Owner>,
) -> io::Result<()> {
    let Some(target) = &volume.target else {
        return Ok(());
    };
    let (volumes_dir, new, start) = (volumes_dir.to_owned(), volume.clone(), request.clone());
    let seed = run_blocking(move || {
        let written = Written::of(&volumes_dir, &start.alloc.key, &start.spec, &new.name, None);
        Ok(Seed::begin(&new.dir, start.alloc.id)?.with_written(written))
    })
    .await?;
    // The trailing slash makes the engine follow a symlink.
    let exists = files
        .download(
            &target.join("").to_string_lossy(),
            &seed.archive(),
            SEED_MAX,
        )
        .await?;
    // As under Docker, other users can read a shared volume, and an edit can share any volume of a Compose service.
    let spec = &request.spec;
    let may_be_shared = spec
        .placement
        .shared
        .iter()
        .any(|name| name.as_str() == volume.name)
        || spec
            .container()
            .is_some_and(|container| container.options.image_volumes);
    // A container that starts as root usually switches to a user, which must be able to enter the volume.
    let empty_mode = if !may_be_shared && owner.is_some_and(|(uid, _)| uid != 0) {
        0o700
    } else {
        0o755
    };
    run_blocking(move || {
        if exists {
            seed.finish()
        } else {
            seed.finish_empty(empty_mode)
        }
    })
    .await
}

/// Copies an uploaded file or directory to `dir/index`, readable by every user of the container. Blocking.
fn copy_upload(source: &Path, dir: &Path, index: usize, owner: Option<Owner>) -> io::Result<()> {
    // This directory keeps the host's users out.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)?;
    let copy = dir.join(index.to_string());
    let meta = fs::symlink_metadata(source)?;
    // The agent's umask may have removed permissions.
    let readable = |mode: u32| if mode & 0o100 == 0 { 0o644 } else { 0o755 };
    if meta.is_dir() {
        copy_tree(source, &copy, owner)?;
        ConfinedDir::open(&copy)?.walk(|file, _| {
            Ok(fchmod(
                file,
                Mode::from_raw_mode(readable(fstat(file)?.st_mode)),
            )?)
        })?;
    } else if meta.is_file() {
        fs::copy(source, &copy)?;
        lchown(&copy, owner.map(|(uid, _)| uid), owner.map(|(_, gid)| gid))?;
    } else {
        // The engine would follow a symlink on the host.
        return Err(io::Error::other("the upload is not a file or directory"));
    }
    fs::set_permissions(
        &copy,
        fs::Permissions::from_mode(readable(meta.permissions().mode())),
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn uploads_are_readable_by_any_user_and_never_symlinks() {
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("source");
        let dir = root.path().join("mounts");
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(source.join("sub"))
            .unwrap();
        fs::write(source.join("sub/file"), "x").unwrap();
        fs::set_permissions(source.join("sub/file"), fs::Permissions::from_mode(0o600)).unwrap();
        copy_upload(&source, &dir, 0, None).unwrap();
        copy_upload(&source.join("sub/file"), &dir, 1, None).unwrap();
        let mode = |path: &str| fs::metadata(dir.join(path)).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            ["", "0", "0/sub", "0/sub/file", "1"].map(mode),
            [0o700, 0o755, 0o755, 0o644, 0o644]
        );
        std::os::unix::fs::symlink("sub", source.join("link")).unwrap();
        assert!(copy_upload(&source.join("link"), &dir, 2, None).is_err());
    }
}
