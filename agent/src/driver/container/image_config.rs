//! Reads an image's configuration, also if the engine's inspection omits it.
//!
//! With the containerd image store, a pull skips the layers that a loaded image has already unpacked. Docker runs such
//! an image, but up to 29.1.1 it reports neither its layers nor its configuration (moby/moby#49473).

use std::collections::HashMap;

use bollard::models::{ContainerCreateBody, HostConfig, ImageConfig, ImageInspect};

use super::Shared;
use super::create::OWNER_LABEL;
use super::start::engine_start_error;
use crate::driver::StartError;

impl Shared {
    pub(super) async fn image_config(
        &self,
        image: &ImageInspect,
    ) -> Result<ImageConfig, StartError> {
        if image.root_fs.is_some() {
            return Ok(image.config.clone().unwrap_or_default());
        }
        // A container that is never started gets the image's configuration.
        let name = format!("optimus-inspect-{}", self.env.new_id());
        self.leftovers().known.insert(name.clone());
        let config = Box::pin(self.config_of_new_container(&name, image)).await;
        if let Err(error) = self.remove(&name).await {
            tracing::warn!(container = name, %error, "failed to remove a temporary container; the next agent start will");
        }
        self.leftovers().known.remove(&name);
        config
    }

    async fn config_of_new_container(
        &self,
        name: &str,
        image: &ImageInspect,
    ) -> Result<ImageConfig, StartError> {
        let body = |cmd| ContainerCreateBody {
            image: image.id.clone(),
            cmd,
            labels: Some(HashMap::from([(
                OWNER_LABEL.to_owned(),
                self.owner.clone(),
            )])),
            host_config: Some(HostConfig {
                network_mode: Some("none".to_owned()),
                ..HostConfig::default()
            }),
            ..ContainerCreateBody::default()
        };
        let has_command = match Box::pin(self.create(name, body(None))).await {
            Ok(_) => true,
            Err(error)
                if error
                    .reason
                    .to_string()
                    .to_lowercase()
                    .contains("no command") =>
            {
                false
            }
            Err(error) => return Err(error),
        };
        if !has_command {
            Box::pin(self.create(name, body(Some(vec!["never-started".to_owned()])))).await?;
        }
        let found = self.inspect(name).await.map_err(engine_start_error)?;
        let config = found.config.unwrap_or_default();
        Ok(ImageConfig {
            user: config.user,
            env: config.env,
            entrypoint: config.entrypoint,
            cmd: config.cmd.filter(|_| has_command),
            healthcheck: config.healthcheck,
            volumes: config.volumes,
            working_dir: config.working_dir,
            stop_signal: config.stop_signal,
            ..ImageConfig::default()
        })
    }
}
