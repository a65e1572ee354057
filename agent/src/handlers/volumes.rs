//! Deletes volumes on request.

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use optimus_common::protocol::VolumeDeleteRequest;

use crate::link::handler::VolumeHandler;
use crate::storage::volumes;

pub struct VolumeRequests {
    pub volumes_dir: PathBuf,
}

impl VolumeHandler for VolumeRequests {
    fn erase_volume(&self, volume: VolumeDeleteRequest) -> BoxFuture<'_, Result<(), String>> {
        let volumes_dir = self.volumes_dir.clone();
        Box::pin(async move {
            let erased =
                tokio::task::spawn_blocking(move || volumes::erase(&volumes_dir, &volume)).await;
            erased
                .map_err(|error| error.to_string())?
                .map_err(|error| error.to_string())
        })
    }
}
