//! Finds the places on the node to which an ended container has written: its layer, its anonymous volumes, and its copies of
//! uploads.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bollard::models::{ContainerInspectResponse, MountPoint};
use optimus_common::AllocId;

use super::Shared;
use super::mounts::UPLOADS_DIR;
use super::record::{self, CONTAINER_FILE, ContainerRecord, container_name};
use super::run::run_blocking;
use crate::driver::unsaved_files;
use crate::storage::kept_files::{Selection, Source, WrittenFiles};

/// The record of the container's writable layer.
const LAYER_FILE: &str = "container-layer";

/// Records the layer of a running container, because Docker does not report it if containerd stores the images. Blocking.
pub(super) fn record_layer(run_dir: &Path, pid: u32) -> std::io::Result<()> {
    if run_dir.join(LAYER_FILE).exists() {
        return Ok(());
    }
    let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo"))?;
    match unsaved_files::writable_layer(&mounts) {
        Some(layer) => record::write(run_dir, LAYER_FILE, &layer),
        None => Ok(()),
    }
}

impl Shared {
    pub(super) async fn written_files(&self, alloc: AllocId, attempt: u32) -> Option<WrittenFiles> {
        let found = match self.inspect(&container_name(alloc, attempt)).await {
            Ok(found) if self.is_ours(&found) => found,
            Err(error) if error.is_unavailable() => ContainerInspectResponse::default(),
            _ => return None,
        };
        let run_dir = self.run_dir(alloc, attempt);
        let describe = run_blocking(move || {
            let container = record::read::<ContainerRecord>(&run_dir, CONTAINER_FILE)?;
            let started_at = container.map_or(0, |record| record.started_at.0);
            let reported =
                (found.graph_driver).and_then(|mut driver| driver.data.remove("UpperDir"));
            let layer = match reported {
                Some(dir) => Some(PathBuf::from(dir)),
                None => record::read(&run_dir, LAYER_FILE)?,
            };
            let layer = layer.map(|path| Source {
                path,
                at: PathBuf::new(),
                selection: Selection::All,
            });
            let uploads = run_dir.join(UPLOADS_DIR);
            let mounts = found.mounts.into_iter().flatten();
            let mut mounts =
                Vec::from_iter(mounts.filter_map(|mount| temporary_mount(mount, &uploads)));
            mounts.sort_by(|a, b| a.at.cmp(&b.at));
            let sources = layer.into_iter().chain(mounts);
            Ok(WrittenFiles {
                started_at: SystemTime::UNIX_EPOCH + Duration::from_millis(started_at),
                // An agent that is not root, or that is in a container, cannot see the engine's files.
                sources: sources.filter(|source| source.path.exists()).collect(),
            })
        });
        let failed = |error: &std::io::Error| tracing::error!(%alloc, %error, "failed to find the files that a container has written");
        describe.await.inspect_err(failed).ok()
    }
}

/// Returns a writable mount that is deleted with the container. An engine names an anonymous volume by 64 hexadecimal digits.
fn temporary_mount(mount: MountPoint, uploads: &Path) -> Option<Source> {
    let path = PathBuf::from(mount.source?);
    let is_anonymous = (mount.name)
        .is_some_and(|name| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let is_temporary = mount.rw == Some(true) && (is_anonymous || path.starts_with(uploads));
    is_temporary.then_some(Source {
        path,
        at: mount.destination?.trim_matches('/').into(),
        selection: Selection::AllIfChanged,
    })
}
