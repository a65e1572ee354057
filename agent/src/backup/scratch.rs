//! Temporary environments and runs, in which restore tests and rehearsals use restored data.

use std::path::{Path, PathBuf};
use std::{fs, io};

use optimus_common::{AllocId, Name};

use super::BackupContext;
use crate::data_dir::alloc_dir;
use crate::driver::Driver;

/// Prefix of scratch environment names. No user's environment has it followed by `ID_DIGITS` hex digits.
const PREFIX: &str = "drill-";
const ID_DIGITS: usize = 32;

/// An environment that no user can name. Its volumes are removed on drop.
pub(super) struct Scratch {
    pub environment: Name,
    pub dir: PathBuf,
}

impl Scratch {
    pub fn new(volumes_dir: &Path, project: &Name, id: u128) -> Self {
        let environment = Name::new(format!("{PREFIX}{id:0ID_DIGITS$x}"));
        let environment = environment.expect("letters, a dash and hex digits form a valid name");
        let dir = volumes_dir
            .join(project.as_str())
            .join(environment.as_str());
        Scratch { environment, dir }
    }

    /// Removes the volumes, and waits for that.
    pub async fn clear(&self) {
        let dir = self.dir.clone();
        let _ = tokio::task::spawn_blocking(move || remove(&dir)).await; // `remove` logs failures
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Use a separate thread: removing millions of files takes long, and the agent must stay responsive.
        let dir = std::mem::take(&mut self.dir);
        std::thread::spawn(move || remove(&dir));
    }
}

fn remove(dir: &Path) {
    match optimus_host::tree::remove(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %dir.display(), %error, "failed to remove the files of a restore test or a rehearsal");
        }
        _ => {}
    }
}

/// Removes scratch environments left by a previous agent.
pub(super) fn sweep(volumes_dir: &Path) {
    let is_scratch = |name: &str| {
        name.strip_prefix(PREFIX)
            .is_some_and(|id| id.len() == ID_DIGITS && id.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    for project in fs::read_dir(volumes_dir).into_iter().flatten().flatten() {
        for environment in fs::read_dir(project.path()).into_iter().flatten().flatten() {
            if environment.file_name().to_str().is_some_and(is_scratch) {
                remove(&environment.path());
            }
        }
    }
}

/// Kills the only attempt of a temporary run, and removes all of it, including its logs.
pub(crate) async fn remove_run(ctx: &BackupContext, driver: &dyn Driver, id: AllocId) {
    driver.reap(id, 1).await;
    ctx.networks.detach(id).await;
    driver.clean_up(id, 1).await;
    ctx.files.root().remove(id, 1);
    remove(&alloc_dir(&ctx.allocs_dir, id));
}
