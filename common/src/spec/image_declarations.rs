//! Applies an image's `VOLUME` and `HEALTHCHECK` instructions to the spec of a container that asks for them.
//!
//! A node reports the declarations when it builds or inspects the image. Each declared path then becomes an ordinary
//! volume, so scheduling, rollouts and backups need no special case.

use std::path::Path;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::container::Container;
use super::placement::{RULES_MAX, VolumeMount, mount_path_error};
use super::resolved_image::ResolvedImage;
use super::types::{CountOrPercent, Driver, Kind, Probe, WorkloadSpec};
use crate::ids::Name;
use crate::time::Span;

/// Directories whose contents need not outlive a container.
const TRANSIENT_DIRS: [&str; 4] = ["/tmp", "/var/tmp", "/var/run", "/var/lock"];
/// The length of a volume's name without its hash.
const NAME_STEM_MAX: usize = 48;
const DEADLINE_MAX: Span = Span::secs(3600);

/// The instructions of an image that affect how it is scheduled.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ImageDeclarations {
    /// The ID of the image that a tag stood for, so that a deploy notices when the tag has moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The paths of `VOLUME` that can hold lasting data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The `HEALTHCHECK`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Probe>,
    /// The identity of the image. Only a node's response to an inspection has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub resolved: Option<Box<ResolvedImage>>,
}

/// Where the data at a declared path is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageStorage {
    /// The first replica uses an Optimus volume, and any further one an engine volume.
    Volume,
    /// Each replica uses an engine volume.
    Engine,
}

impl ImageDeclarations {
    /// Normalises the paths of an image's `VOLUME` instructions, and leaves out those for temporary files.
    pub fn lasting_paths(paths: impl IntoIterator<Item = String>) -> Vec<String> {
        let absolute = |path: String| {
            let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
            parts.map(|part| format!("/{part}")).collect::<String>()
        };
        let mut paths: Vec<String> = paths.into_iter().map(absolute).collect();
        paths.retain(|path| is_lasting(path));
        paths.sort();
        paths.dedup();
        paths.truncate(RULES_MAX);
        paths
    }
}

fn is_lasting(path: &str) -> bool {
    mount_path_error(path).is_none()
        && !TRANSIENT_DIRS
            .iter()
            .any(|dir| Path::new(path).starts_with(dir))
}

impl Container {
    /// Returns whether the container's settings depend on its image's declarations.
    pub fn uses_declarations(&self) -> bool {
        self.options.image_volumes || self.options.image_health
    }
}

impl WorkloadSpec {
    /// Returns whether the workload mounts something of its own at exactly `path`. The engine puts an anonymous volume
    /// at any other path that the image declares, even inside a mount.
    pub fn mounts_at(&self, path: &str) -> bool {
        let targets = self.mount_targets();
        targets
            .iter()
            .any(|target| Path::new(target) == Path::new(path))
    }

    /// Records an image's declarations, if the container uses them.
    pub fn set_declarations(&mut self, mut declared: ImageDeclarations) {
        if let Driver::Container(container) = &mut self.driver
            && container.uses_declarations()
        {
            declared.volumes.retain(|_| container.options.image_volumes);
            declared.health.take_if(|_| !container.options.image_health);
            declared.resolved = None;
            container.declared = Some(declared);
        }
    }

    /// Adds the volumes and the readiness check that follow from the recorded declarations. `replicas` is the workload's
    /// current count, and `existing` returns where a path's data already is. Repeating this changes nothing.
    pub fn apply_declarations(
        &mut self,
        workload: &Name,
        replicas: u32,
        existing: impl Fn(&str, &Name) -> Option<ImageStorage>,
    ) {
        let Some(declared) = self.container().and_then(|found| found.declared.clone()) else {
            return;
        };
        if self.kind == Kind::Job {
            return;
        }
        if let Some(probe) = declared.health {
            let checks = probe
                .interval
                .0
                .saturating_mul(u64::from(probe.unhealthy_after));
            let until_unhealthy = Span(probe.grace.0.saturating_add(checks));
            self.update.deadline = self.update.deadline.max(until_unhealthy.min(DEADLINE_MAX));
            self.health.readiness = Some(probe);
        }
        let most = self.autoscale.as_ref().map(|policy| policy.max);
        let is_single =
            self.kind == Kind::Service && most.or(self.replicas).unwrap_or(replicas) <= 1;
        for path in declared.volumes {
            if self.mounts_at(&path) || !is_lasting(&path) {
                continue;
            }
            let Some(volume) = image_volume_name(workload, &path) else {
                continue;
            };
            let storage = existing(&path, &volume).unwrap_or(match is_single {
                true => ImageStorage::Volume,
                false => ImageStorage::Engine,
            });
            // The old and the new replica of a slot must not use its data at the same time.
            if self.kind == Kind::Service && (storage == ImageStorage::Engine || !is_single) {
                self.update.max_surge = Some(CountOrPercent::Count(0));
                self.update.max_unavailable = Some(CountOrPercent::Count(1));
            }
            if storage == ImageStorage::Volume {
                self.placement
                    .shared
                    .extend((!is_single).then(|| volume.clone()));
                self.placement.volumes.push(volume.clone());
                self.placement.mounts.push(VolumeMount { volume, path });
            }
        }
    }
}

/// Returns the name of the volume for a declared path. The hash keeps it apart from the names that users choose.
pub fn image_volume_name(workload: &Name, path: &str) -> Option<Name> {
    hashed_volume_name(workload, path, &format!("{workload} {path}"))
}

/// Returns a name from a workload, the end of a path and the hash of `identity`.
pub(super) fn hashed_volume_name(workload: &Name, path: &str, identity: &str) -> Option<Name> {
    let last = path
        .rsplit('/')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let stem: String = format!("{workload}-{last}")
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || *c == '-')
        .take(NAME_STEM_MAX)
        .collect();
    let hash = blake3::hash(identity.as_bytes()).to_hex();
    Name::new(format!("{}-{}", stem.trim_end_matches('-'), &hash[..6])).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::spec::container_options::tests::parse;

    fn applied(fields: &str, replicas: u32) -> WorkloadSpec {
        let paths = ["/var/lib/db/", "data", "/tmp", "/run/db", "/cache"].map(str::to_owned);
        let mut spec = parse(fields).unwrap();
        spec.set_declarations(ImageDeclarations {
            volumes: ImageDeclarations::lasting_paths(paths),
            ..ImageDeclarations::default()
        });
        spec.apply_declarations(&"db".parse().unwrap(), replicas, |_, _| None);
        spec
    }

    #[test]
    fn uncovered_lasting_paths_become_volumes_with_stable_names() {
        let spec = applied(
            "volumes = [\"own at /data\", \"lib at /var/lib\"]\ncontainer = { image_volumes = true, tmpfs = { \"/cache\" = \"\" } }",
            1,
        );
        let mounts = &spec.placement.mounts;
        assert_eq!(mounts.len(), 3);
        assert_eq!(
            (mounts[2].volume.as_str(), mounts[2].path.as_str()),
            ("db-db-8dc0bf", "/var/lib/db")
        );
        assert!(crate::spec::check::check_workload(&spec).is_empty());
        let mut again = spec.clone();
        again.apply_declarations(&"db".parse().unwrap(), 1, |_, _| None);
        assert_eq!(again, spec);
    }

    #[test]
    fn several_replicas_share_no_volume_and_never_overlap() {
        let spec = applied("container.image_volumes = true", 3);
        assert!(spec.placement.volumes.is_empty());
        assert_eq!(spec.update.max_surge, Some(CountOrPercent::Count(0)));
    }

    #[test]
    fn other_containers_are_unchanged() {
        assert_eq!(applied("", 1), parse("").unwrap());
    }
}
