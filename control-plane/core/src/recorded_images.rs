//! Decides which image a release runs.
//!
//! A release gets its record from the deploy's inspection, from the release before it, or else from the first replica
//! that starts. The record is part of the spec, so rollbacks, edits, promotions and one-off replicas carry it along.

use std::sync::Arc;

use optimus_common::WorkloadKey;
use optimus_common::spec::{PullPolicy, RECORDED_IMAGES_ATTRIBUTE, ResolvedImage, WorkloadSpec};

use crate::state::{Feature, Release, State};

impl State {
    /// Returns the image that the workload's current release has recorded for the tag of `spec`.
    pub fn current_image(&self, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<&ResolvedImage> {
        let image = self.configured_release(key)?.spec.recorded_image()?;
        (spec.image_tag()? == image.reference).then_some(image)
    }

    /// Returns the ID that the declarations of the workload's current release have.
    pub fn current_declared_id(&self, key: &WorkloadKey) -> Option<&String> {
        declared_id(&self.configured_release(key)?.spec)
    }

    /// Returns the spec of a new release with its record. Without an inspection's result, the image stays the same.
    pub(crate) fn with_recorded_image(
        &self,
        key: &WorkloadKey,
        mut spec: Arc<WorkloadSpec>,
    ) -> Arc<WorkloadSpec> {
        if spec.container().is_none() || !self.had(Feature::RecordedImages) {
            return spec;
        }
        let inspected = spec.recorded_image().cloned();
        Arc::make_mut(&mut spec).set_recorded_image(None);
        let current = self.configured_release(key).map(|release| &release.spec);
        let image = match inspected {
            // Gaining a record is no change. It must not run a finished job again.
            Some(_) if current == Some(&spec) => None,
            Some(image) => Some(self.as_recorded_before(key, image)),
            None if always_pulls(&spec)
                && current.is_some_and(|old| old.must_restart_for(&spec)) =>
            {
                None
            }
            None => self.current_image(key, &spec).cloned(),
        };
        Arc::make_mut(&mut spec).set_recorded_image(image);
        spec
    }

    /// Returns the record that a kept release has of the same image, so that such releases stay equivalent.
    pub(crate) fn as_recorded_before(
        &self,
        key: &WorkloadKey,
        image: ResolvedImage,
    ) -> ResolvedImage {
        self.releases_of(key)
            .filter_map(|release| release.spec.recorded_image())
            .filter(|known| known.is_same_as(&image))
            .last()
            .cloned()
            .unwrap_or(image)
    }
}

/// Returns the spec for `optimus restart`. With `pull = "always"`, the new release records the tag's newest image.
pub(crate) fn for_restart(mut spec: Arc<WorkloadSpec>) -> Arc<WorkloadSpec> {
    if always_pulls(&spec) && spec.recorded_image().is_some() {
        Arc::make_mut(&mut spec).set_recorded_image(None);
    }
    spec
}

/// Returns the spec of `release` for an agent, which must know whether a later release has another image of the tag.
pub fn for_agent(
    state: &State,
    release: &Release,
    mut spec: Arc<WorkloadSpec>,
) -> Arc<WorkloadSpec> {
    let image = match spec.recorded_image() {
        Some(image) if always_pulls(&spec) && has_tag_moved(state, &release.key, image) => {
            Some(image.clone())
        }
        Some(_) => None,
        None => superseded_declaration(state, release),
    };
    if let Some(image) = image {
        Arc::make_mut(&mut spec).set_recorded_image(Some(ResolvedImage {
            has_tag_moved: true,
            ..image
        }));
    }
    spec
}

/// Returns a warning if a rollback from `left` to `restored` may keep the image that it is meant to replace.
pub(crate) fn rollback_warning(
    state: &State,
    left: &Release,
    restored: &Release,
) -> Option<String> {
    let tag = restored.spec.image_tag()?;
    let cause = match restored.spec.recorded_image() {
        None if superseded_declaration(state, restored).is_some() => return None,
        None if left.spec.image_tag() == Some(tag) => {
            "the release has no record of its image".to_owned()
        }
        Some(image) if has_tag_moved(state, &restored.key, image) => {
            let node = state
                .allocs_of(&restored.key)
                .filter_map(|alloc| state.nodes.get(&alloc.node))
                .find(|node| {
                    !node
                        .facts
                        .attributes
                        .contains_key(RECORDED_IMAGES_ATTRIBUTE)
                })?;
            format!("the agent on {} needs an upgrade", node.facts.name)
        }
        _ => return None,
    };
    Some(format!(
        "runs the image that {tag} stands for now, even if that tag has moved, because {cause}"
    ))
}

/// Returns whether a node's image is only left over from before `recorded`. Nodes pull a recorded image by its digest,
/// which does not move their own tag.
pub fn is_leftover(found: &ResolvedImage, recorded: &ResolvedImage) -> bool {
    found.node != recorded.node
        && !recorded.digests.is_empty()
        && found.created_at < recorded.created_at
        && !found.is_same_as(recorded)
}

/// Returns whether only an update has moved a node's tag from `recorded` to `found`. A deploy that followed it would update
/// production after staging, or repeat an update that was rolled back.
pub fn is_moved_by_update(state: &State, found: &ResolvedImage, recorded: &ResolvedImage) -> bool {
    let mut images = (state.releases.values()).filter_map(|release| release.spec.recorded_image());
    !found.is_same_as(recorded)
        && images.any(|image| image.is_from_update && image.is_same_as(found))
}

fn always_pulls(spec: &WorkloadSpec) -> bool {
    spec.container()
        .is_some_and(|container| container.pull == PullPolicy::Always)
}

fn has_tag_moved(state: &State, key: &WorkloadKey, image: &ResolvedImage) -> bool {
    state
        .releases_of(key)
        .filter_map(|release| release.spec.recorded_image())
        .filter(|other| other.reference == image.reference)
        .skip_while(|other| !other.is_same_as(image))
        .any(|other| !other.is_same_as(image))
}

fn declared_id(spec: &WorkloadSpec) -> Option<&String> {
    spec.container()?.declared.as_ref()?.id.as_ref()
}

/// Returns the image of a Compose service's release from before cluster version 8, if its tag has moved since. Such a
/// release has only the ID, which is outdated if the image was overridden.
fn superseded_declaration(state: &State, release: &Release) -> Option<ResolvedImage> {
    let reference = release.spec.image_tag()?;
    let id = declared_id(&release.spec)?;
    let is_superseded = state.releases_of(&release.key).any(|later| {
        later.number > release.number
            && later.spec.image_tag() == Some(reference)
            && declared_id(&later.spec).is_some_and(|other| other != id)
    });
    let is_overridden = release.override_entries().contains_key("image");
    (is_superseded && !is_overridden).then(|| ResolvedImage {
        reference: reference.to_owned(),
        id: id.clone(),
        ..ResolvedImage::default()
    })
}
