//! Finds the image that a release recorded, wherever its tag points by now, and describes an image for such a record.

use std::collections::BTreeMap;

use bollard::models::ImageInspect;
use optimus_common::protocol::{ONE_OFF_SLOT, RELEASE_SLOT};
use optimus_common::reason::Reason;
use optimus_common::secret::SecretValue;
use optimus_common::spec::{Container, Kind, PullPolicy, ResolvedImage, WorkloadSpec};

use super::engine::{CALL_TIMEOUT, EngineError};
use super::exit_status::parse_time;
use super::images::Images;
use super::login::{credentials_for, repository_and_tag};
use super::start::engine_start_error;
use crate::driver::{StartError, StartRequest};

/// Returns the image that a start must use. With `pull = "always"`, a restart and a job's run follow the tag instead.
pub fn required_for(request: &StartRequest) -> Option<&ResolvedImage> {
    let spec = &request.spec;
    let image = spec.recorded_image()?;
    let is_command = matches!(request.alloc.index, ONE_OFF_SLOT | RELEASE_SLOT);
    let is_repeated = request.attempt > 1 || (spec.kind == Kind::Job && !is_command);
    let follows_tag =
        spec.container()?.pull == PullPolicy::Always && is_repeated && !image.has_tag_moved;
    (!follows_tag).then_some(image)
}

/// Describes the image that `reference` led to.
pub fn describe(reference: &str, image: &ImageInspect) -> ResolvedImage {
    let repository = short_name(repository_and_tag(reference).0);
    let digests = image.repo_digests.iter().flatten().filter_map(|entry| {
        let (name, digest) = entry.split_once('@')?;
        (short_name(name) == repository).then(|| digest.to_owned())
    });
    ResolvedImage {
        reference: reference.to_owned(),
        id: image.id.clone().unwrap_or_default(),
        digests: digests.take(ResolvedImage::DIGESTS_MAX).collect(),
        content: content_hash(image),
        created_at: parse_time(image.created.as_deref()),
        node: None,
        has_tag_moved: false,
        queries_registry: false,
        is_from_update: false,
    }
}

/// Removes the prefixes of Docker Hub, which Podman reports and Docker omits.
fn short_name(repository: &str) -> &str {
    ["index.docker.io/", "docker.io/", "library/"]
        .iter()
        .fold(repository, |name, prefix| {
            name.strip_prefix(prefix).unwrap_or(name)
        })
}

/// Hashes the layers and the settings that affect a container. Engines differ in whether they omit an empty value.
fn content_hash(image: &ImageInspect) -> Option<String> {
    let layers = image.root_fs.as_ref()?.layers.as_ref()?;
    let config = image.config.clone().unwrap_or_default();
    let mut volumes = config.volumes.unwrap_or_default();
    volumes.sort();
    let check = config.healthcheck.and_then(|check| check.test);
    let lists = [config.env, config.entrypoint, config.cmd, check].map(Option::unwrap_or_default);
    let texts =
        [config.user, config.working_dir, config.stop_signal].map(Option::unwrap_or_default);
    let labels: BTreeMap<String, String> = config.labels.into_iter().flatten().collect();
    let description = serde_json::json!([layers, volumes, lists, texts, labels]);
    Some(ResolvedImage::content_hash(&description.to_string()))
}

/// Returns the references by which a registry has the image.
fn by_digest(image: &ResolvedImage) -> Vec<String> {
    let (repository, _) = repository_and_tag(&image.reference);
    let digests = image.digests.iter();
    digests
        .map(|digest| format!("{repository}@{digest}"))
        .collect()
}

/// Returns whether the node runs an image without emulation.
fn is_native(image: &ImageInspect) -> bool {
    let own = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    image.architecture.as_deref() == Some(own)
}

impl Images {
    /// Returns the status of a replica of `spec` while its image is being pulled.
    pub(super) fn pull_status(&self, spec: &WorkloadSpec) -> Option<Reason> {
        let mut names = spec.recorded_image().map(by_digest).unwrap_or_default();
        names.push(spec.container()?.image.clone());
        names.iter().find_map(|name| self.pulls.status(name))
    }

    /// Gets the `required` image onto the node or, without one, the image of the container's tag.
    pub(super) async fn obtain(
        &self,
        container: &Container,
        required: Option<&ResolvedImage>,
        secret: Option<&SecretValue>,
    ) -> Result<ImageInspect, StartError> {
        let Some(required) = required else {
            Box::pin(self.ensure_with_login(container, secret)).await?;
            return self
                .inspect(&container.image)
                .await
                .map_err(engine_start_error);
        };
        let mut sources = by_digest(required);
        // A tag that the node lacks may still lead to the image, for example if it was pushed after the deploy.
        sources.push(required.reference.clone());
        sources.retain(|_| container.pull != PullPolicy::Never);
        let mut sources = sources.into_iter().peekable();
        let mut found = self.find(required).await.map_err(engine_start_error)?;
        let mut failure = None;
        // Of Podman's digests, one may be that of another node's platform.
        let is_final = |found: &Option<ImageInspect>, next: &String| {
            found.as_ref().is_some_and(|image| {
                is_native(image) || image.id.as_ref() == Some(&required.id) || !next.contains('@')
            })
        };
        while let Some(image) = sources.next_if(|next| !is_final(&found, next)) {
            let source = Container {
                image,
                pull: PullPolicy::Missing,
                ..container.clone()
            };
            if let Err(error) = Box::pin(self.ensure_with_login(&source, secret)).await {
                failure.get_or_insert(error.reason);
            }
            found = self.find(required).await.map_err(engine_start_error)?;
        }
        found.ok_or_else(|| unavailable(required, failure))
    }

    /// Returns the image that a restart last ran, for when its tag cannot be pulled.
    pub(super) async fn last_pulled(&self, spec: &WorkloadSpec) -> Option<ImageInspect> {
        let recorded = spec.recorded_image()?;
        match self.try_inspect(&recorded.reference).await.ok()? {
            Some(image) => Some(image),
            None => self.find(recorded).await.ok()?,
        }
    }

    /// Returns `recorded` with the digests that its tag has in the registry now. It downloads no layer.
    pub(super) async fn query_registry(
        &self,
        container: &Container,
        recorded: &ResolvedImage,
        secret: Option<&SecretValue>,
    ) -> Result<ResolvedImage, StartError> {
        let step = format!("check image {}", container.image);
        let credentials = credentials_for(
            &self.logins,
            &container.image,
            container.auth.as_deref(),
            secret,
        )
        .await
        .map_err(|why| StartError::step(&step, why))?;
        let (repository, tag) = repository_and_tag(&container.image);
        let name = format!("{repository}:{tag}");
        let query = self.engine.call(CALL_TIMEOUT, |docker| async move {
            docker.inspect_registry_image(&name, credentials).await
        });
        let found = query
            .await
            .map_err(|error| StartError::step(&step, error))?;
        let digest = (found.descriptor.digest)
            .ok_or_else(|| StartError::step(&step, "the registry sent no digest"))?;
        // An index also changes for other platforms. A pull then adds its digest to the image that the node already has.
        let local = self.find(recorded).await.map_err(engine_start_error)?;
        let suffix = format!("@{digest}");
        let is_known = (local.and_then(|image| image.repo_digests))
            .is_some_and(|all| all.iter().any(|entry| entry.ends_with(&suffix)));
        Ok(ResolvedImage {
            digests: if is_known {
                recorded.digests.clone()
            } else {
                vec![digest]
            },
            ..recorded.clone()
        })
    }

    /// Looks for a recorded image on the node, without pulling.
    pub(super) async fn find(
        &self,
        image: &ResolvedImage,
    ) -> Result<Option<ImageInspect>, EngineError> {
        if let Some(found) = self.try_inspect(&image.id).await? {
            return Ok(Some(found));
        }
        let mut best = None;
        for name in by_digest(image) {
            let found = self.try_inspect(&name).await?;
            if found.as_ref().is_some_and(is_native) {
                return Ok(found);
            }
            best = best.or(found);
        }
        let tagged = self.try_inspect(&image.reference).await?;
        let is_copy =
            |found: &ImageInspect| image.content.is_some() && content_hash(found) == image.content;
        Ok(best.or(tagged.filter(is_copy)))
    }
}

fn unavailable(image: &ResolvedImage, failure: Option<Reason>) -> StartError {
    let cause = match failure {
        Some(Reason::StartFailed { error, .. }) => format!("the pull failed: {error}"),
        Some(other) => other.to_string(),
        None if image.digests.is_empty() => "it came from no registry".to_owned(),
        None => "`container.pull` is \"never\"".to_owned(),
    };
    let why = format!(
        "the release runs image {}, which the node does not have, and {cause}; load that image on the node, or pull the tag there and \
         deploy again",
        image.short_id()
    );
    StartError::step(&format!("pull image {}", image.reference), why)
}

#[cfg(test)]
mod tests {
    use bollard::models::{ImageConfig, ImageInspectRootFs};

    use super::*;

    fn inspected(digests: &[&str], config: ImageConfig) -> ImageInspect {
        ImageInspect {
            repo_digests: Some(digests.iter().map(|entry| (*entry).to_owned()).collect()),
            root_fs: Some(ImageInspectRootFs {
                typ: "layers".into(),
                layers: Some(vec!["sha256:01".into()]),
            }),
            config: Some(config),
            ..ImageInspect::default()
        }
    }

    #[test]
    fn docker_and_podman_describe_an_image_alike() {
        let with_user = |user: &str| ImageConfig {
            user: Some(user.to_owned()),
            ..ImageConfig::default()
        };
        let docker = inspected(
            &["mirror.example/nginx@sha256:aa", "nginx@sha256:bb"],
            ImageConfig::default(),
        );
        let podman = inspected(&["docker.io/library/nginx@sha256:bb"], with_user(""));
        let record = describe("nginx:1", &docker);
        assert_eq!(record, describe("nginx:1", &podman));
        assert_eq!(by_digest(&record), ["nginx@sha256:bb"]);
        assert_ne!(
            record.content,
            content_hash(&inspected(&[], with_user("7")))
        );
    }
}
