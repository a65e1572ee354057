//! Measures the node's disk, and frees space on it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use optimus_common::model::disk::{DiskTask, DiskUsage};
use tokio::task::spawn_blocking;

use crate::backup::remove_previous_data;
use crate::builds::Builds;
use crate::data_dir::{ALLOCS, VOLUMES};
use crate::driver::container::ContainerDriver;
use crate::driver::container::images::ImageGcWatermarks;
use crate::driver::registry::RunRegistry;
use crate::link::handler::DiskHandler;
use crate::storage::artifacts::Artifacts;
use crate::storage::disk_usage::{ExternalDirs, Replica, find_volumes, measure};
use crate::storage::kept_files::KeptStore;

pub struct DiskRequests {
    pub data_dir: PathBuf,
    pub toolchains_dir: Option<PathBuf>,
    pub artifacts: Option<Arc<Artifacts>>,
    pub runs: Arc<RunRegistry>,
    pub builds: Arc<Builds>,
    pub container: Arc<ContainerDriver>,
}

impl DiskHandler for DiskRequests {
    fn disk(&self, task: DiskTask) -> BoxFuture<'_, io::Result<DiskUsage>> {
        Box::pin(async move {
            if let DiskTask::FindVolumes {
                project,
                environment,
                names,
            } = task
            {
                let volumes = self.data_dir.join(VOLUMES);
                let dir = volumes.join(project.as_str()).join(environment.as_str());
                return spawn_blocking(move || find_volumes(&dir, &names)).await?;
            }
            if let DiskTask::Prune { previous_data } = task {
                let data_dir = self.data_dir.clone();
                let builds = self.builds.clone();
                let artifacts = self.artifacts.clone();
                let prune = spawn_blocking(move || {
                    for key in &previous_data {
                        remove_previous_data(&data_dir, key)?;
                    }
                    KeptStore::beside(&data_dir.join(ALLOCS)).prune()?;
                    builds.clear_caches()?;
                    artifacts.map_or(Ok(()), |artifacts| artifacts.evict_unused())
                });
                prune.await??;
                let always = ImageGcWatermarks {
                    high: 0,
                    low: 0,
                    ..ImageGcWatermarks::default()
                };
                self.container.collect_images(always).await;
            }
            let data_dir = self.data_dir.clone();
            let external = ExternalDirs {
                images: self.container.image_dir(),
                toolchains: self.toolchains_dir.clone(),
            };
            let runs = self.runs.all().into_iter();
            let replicas =
                Vec::from_iter(runs.map(|(alloc, key, pid)| Replica { alloc, key, pid }));
            spawn_blocking(move || measure(&data_dir, &external, &replicas)).await?
        })
    }
}
