//! Describes the data that workloads mount: the volume behind each mount, and the mounts that two replicas could both
//! write to.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::engine_options::is_engine_socket;
use super::mounts::MountSource;
use super::types::{CountOrPercent, Kind, Strategy, WorkloadSpec};
use crate::ids::Name;

/// Maximum number of recorded sources in one environment.
pub const VOLUME_SOURCES_MAX: usize = 2000;
/// Maximum length of a recorded source.
pub const VOLUME_SOURCE_LENGTH_MAX: usize = 1024;

/// Records which volume a mount source of a Compose file got, so that later edits of the file cannot change it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = VolumeSourceRecord)]
pub struct VolumeSource {
    /// A path such as `./data`, a key of `volumes`, `name:NAME` for a volume with a `name`, or `~~SERVICE/TARGET` for an
    /// anonymous volume.
    pub source: String,
    pub volume: Name,
    /// Whether any service has mounted the volume for writing.
    #[serde(default)]
    pub written: bool,
}

/// A volume, or an engine volume, as one workload mounts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MountedVolume {
    pub workload: Name,
    pub target: String,
    pub volume: Name,
    /// The mounted directory of the volume. It is empty for the whole volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    #[serde(default)]
    pub read_only: bool,
}

impl MountedVolume {
    /// Returns `VOLUME` or `VOLUME/SUBPATH`.
    pub fn data(&self) -> String {
        match self.subpath.as_str() {
            "" => self.volume.to_string(),
            subpath => format!("{}/{subpath}", self.volume),
        }
    }

    /// Returns the mount among `others` that has other data at the same place.
    pub fn replacement<'m>(&self, others: &'m [MountedVolume]) -> Option<&'m MountedVolume> {
        others
            .iter()
            .find(|other| other.workload == self.workload && other.target == self.target)
            .filter(|other| other.volume != self.volume || other.subpath != self.subpath)
    }
}

/// The data that an environment already has, which the conversion of a Compose file must keep in place.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StackStorage {
    pub volumes: Vec<Name>,
    pub sources: Vec<VolumeSource>,
    pub mounts: Vec<MountedVolume>,
    /// Each workload with the names of the secrets that it uses.
    pub secret_users: Vec<(Name, Vec<String>)>,
    /// The routes that each service keeps, even if the conversion would now close them.
    pub open_routes: std::collections::BTreeMap<Name, super::OpenRoutes>,
}

impl WorkloadSpec {
    /// Returns the volumes and engine volumes that are mounted at a path.
    pub fn mounted_volumes(&self, workload: &Name) -> Vec<MountedVolume> {
        let container = self.container();
        let whole = |volume: Name, target: &str, read_only: bool| MountedVolume {
            workload: workload.clone(),
            target: target.to_owned(),
            volume,
            subpath: String::new(),
            read_only,
        };
        let mut mounted = Vec::new();
        for mount in &self.placement.mounts {
            let read_only = self.is_volume_read_only(&mount.volume);
            mounted.push(whole(mount.volume.clone(), &mount.path, read_only));
        }
        for mount in self.subpaths() {
            mounted.push(MountedVolume {
                subpath: mount.path,
                ..whole(mount.volume, &mount.target, mount.read_only)
            });
        }
        for mount in container.into_iter().flat_map(|found| &found.mounts) {
            if let MountSource::Volume(name) = &mount.source
                && let Ok(name) = Name::new(name.as_str())
            {
                mounted.push(whole(name, &mount.target, mount.read_only));
            }
        }
        mounted
    }

    /// Returns every path at which the workload mounts something of its own.
    pub fn mount_targets(&self) -> Vec<String> {
        let volumes = self.placement.mounts.iter().map(|mount| &mount.path);
        let others = self.container().into_iter().flat_map(|container| {
            let mounts = container.mounts.iter().map(|mount| &mount.target);
            mounts.chain(container.options.tmpfs.keys())
        });
        let subpaths = self.subpaths().map(|mount| mount.target);
        volumes.chain(others).cloned().chain(subpaths).collect()
    }

    fn is_volume_read_only(&self, volume: &Name) -> bool {
        let mut listed = self
            .container()
            .into_iter()
            .flat_map(|found| &found.options.read_only_volumes);
        listed.any(|name| name == volume.as_str())
    }

    /// Returns whether the workload can change the files of one of its volumes.
    pub fn writes_to(&self, volume: &Name) -> bool {
        // A process finds a volume without a mount path through a variable, but a container does not.
        let is_mounted = self.container().is_none()
            || self
                .placement
                .mounts
                .iter()
                .any(|mount| mount.volume == *volume);
        (is_mounted && !self.is_volume_read_only(volume))
            || self
                .subpaths()
                .any(|mount| mount.volume == *volume && !mount.read_only)
    }

    /// Returns whether several replicas can write to a volume safely: it has the application's uploads, or a deploy has added
    /// it for those or for SQLite, which locks its file.
    fn allows_writers(&self, volume: &Name) -> bool {
        self.placement.mounts.iter().any(|mount| {
            let name = mount.path.rsplit('/').next();
            mount.volume == *volume
                && mount.is_relative()
                && (matches!(name, Some("media" | "upload" | "uploads")) || mount.is_automatic())
        })
    }

    /// Returns whether the update policy leaves it open if a replica may overlap with its replacement.
    fn has_default_order(&self) -> bool {
        let update = &self.update;
        update.strategy == Strategy::Rolling
            && update.max_surge.is_none()
            && !matches!(
                update.max_unavailable,
                Some(CountOrPercent::Count(0) | CountOrPercent::Percent(0))
            )
    }

    /// Returns whether a replica must stop before its replacement starts, given that the spec is that of a Compose
    /// service. Only a service that has a route and no writable mount overlaps without asking for it.
    pub fn stops_first_as_compose_service(&self) -> bool {
        let network = &self.network;
        let has_route =
            !network.domains.is_empty() || (self.is_web_service() && network.ingress.default_url);
        let mut mounts = self.container().into_iter().flat_map(|found| &found.mounts);
        let writes = mounts.any(|mount| !mount.read_only)
            || self
                .placement
                .volumes
                .iter()
                .any(|name| self.writes_to(name));
        self.kind == Kind::Service && self.has_default_order() && (writes || !has_route)
    }

    /// Warns if the only replica of a service would use its data at the same time as its replacement.
    pub(super) fn overlap_warning(&self, name: &Name) -> Option<String> {
        let placement = &self.placement;
        let is_rolling = self.update.strategy == Strategy::Rolling;
        let most = self
            .autoscale
            .as_ref()
            .map(|policy| policy.max)
            .or(self.replicas);
        let has_no_surge = self
            .update
            .max_surge
            .is_some_and(|surge| surge.resolve_ceil(1) == 0);
        let has_sole_volume = placement
            .volumes
            .iter()
            .any(|volume| !placement.shared.contains(volume));
        // A fixed port keeps two replicas apart on the node that has the data.
        let has_fixed_port = self.ports.iter().any(|port| port.fixed.is_some());
        let is_kept_apart = placement.exclusive
            || has_sole_volume
            || has_fixed_port
            || (is_rolling && has_no_surge);
        if self.kind != Kind::Service || most.unwrap_or(1) != 1 || is_kept_apart {
            return None;
        }
        let shared = placement
            .shared
            .iter()
            .find(|volume| self.writes_to(volume) && !self.allows_writers(volume));
        let mounts = self.container().into_iter().flat_map(|found| &found.mounts);
        let local = mounts
            .filter(|mount| !mount.read_only)
            .find_map(|mount| match &mount.source {
                MountSource::Path(path) if is_engine_socket(path) => None,
                MountSource::Path(path) => Some(super::error::printable(path)),
                MountSource::Volume(volume) => Some(format!("volume {volume}")),
                MountSource::Upload(_) => None,
            });
        let data = shared.map(|volume| format!("volume {volume}")).or(local)?;
        let line = match is_rolling && self.update.max_unavailable.is_none() {
            true => "update.max_surge = 0",
            false => "update = { max_surge = 0 }",
        };
        Some(format!(
            "{name}: during an update, the old and the new replica will both write to {data}, which corrupts most databases; set `{line}` to stop the old one first"
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::spec::container_options::tests::parse;

    #[test]
    fn single_replica_that_would_overlap_on_its_data_gets_a_warning() {
        for (fields, warns) in [
            ("volumes = ['shared data at /db']", true),
            ("container.mounts = ['/srv/pg:/db']", true),
            ("container.mounts = ['pg:/db']\nupdate = 'canary'", true),
            (
                "volumes = ['shared data']\ncontainer.subpaths = ['data/pg:/db']",
                true,
            ),
            (
                "volumes = ['shared data at /db']\nupdate.max_surge = 0",
                false,
            ),
            ("volumes = ['shared data at /db']\nreplicas = 2", false),
            (
                "volumes = ['shared data at /db']\ncontainer.read_only_volumes = ['data']",
                false,
            ),
            ("volumes = ['data at /db']", false),
            ("container.mounts = ['/srv/pg:/db:ro']", false),
        ] {
            let warning = parse(fields)
                .unwrap()
                .overlap_warning(&"db".parse().unwrap());
            assert_eq!(
                warning.is_some_and(|text| text.contains("max_surge = 0")),
                warns,
                "{fields}"
            );
        }
    }

    #[test]
    fn automatic_sqlite_volume_gets_no_warning() {
        let web = "web".parse().unwrap();
        let mut spec = parse("volumes = ['shared data at /db']").unwrap();
        let mount = super::super::VolumeMount::automatic(&web, "shop.db").unwrap();
        spec.placement.volumes = vec![mount.volume.clone()];
        spec.placement.shared = vec![mount.volume.clone()];
        spec.placement.mounts = vec![mount];
        assert_eq!(spec.overlap_warning(&web), None);
    }
}
