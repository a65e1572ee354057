//! Mounts of a directory inside a volume.

use std::fmt;

use super::check::Validator;
use super::types::WorkloadSpec;
use crate::ids::Name;

/// The node attribute of agents that support `container.subpaths`.
pub const SUBPATHS_ATTRIBUTE: &str = "agent.subpaths";

/// An entry of `container.subpaths`, written as `VOLUME[/PATH]:TARGET[:ro]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubpathMount {
    pub volume: Name,
    /// A relative path without `.` or `..`. It is empty for the whole volume.
    pub path: String,
    pub target: String,
    pub read_only: bool,
}

impl SubpathMount {
    /// Returns `None` if the text has another form, or if its path could leave the volume.
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (source, target, read_only) = match parts.as_slice() {
            [source, target] => (*source, *target, false),
            [source, target, "ro"] => (*source, *target, true),
            _ => return None,
        };
        let is_plain = |path: &str| path.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_plain(source) || !target.strip_prefix('/').is_some_and(is_plain) {
            return None;
        }
        let (volume, path) = source.split_once('/').unwrap_or((source, ""));
        Some(SubpathMount {
            volume: Name::new(volume).ok()?,
            path: path.to_owned(),
            target: target.to_owned(),
            read_only,
        })
    }

    /// Returns `VOLUME` or `VOLUME/PATH`.
    pub fn source(&self) -> String {
        match self.path.as_str() {
            "" => self.volume.to_string(),
            path => format!("{}/{path}", self.volume),
        }
    }
}

impl fmt::Display for SubpathMount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mode = if self.read_only { ":ro" } else { "" };
        write!(f, "{}:{}{mode}", self.source(), self.target)
    }
}

impl WorkloadSpec {
    /// Returns the subpaths that a replica mounts. A one-off that runs without volumes has none.
    pub fn subpaths(&self) -> impl Iterator<Item = SubpathMount> + '_ {
        self.container()
            .into_iter()
            .flat_map(|container| &container.options.subpaths)
            .filter_map(|text| SubpathMount::parse(text))
            .filter(|mount| self.placement.volumes.contains(&mount.volume))
    }
}

impl Validator {
    pub(super) fn subpaths(&mut self, spec: &WorkloadSpec, entries: &[String]) {
        const FIELD: &str = "container.subpaths";
        let expected =
            "VOLUME/PATH:TARGET[:ro], with one of the workload's `volumes` and without `..`";
        self.each(FIELD, entries, expected, |text| {
            SubpathMount::parse(text)
                .is_some_and(|mount| spec.placement.volumes.contains(&mount.volume))
        });
        let targets = spec.mount_targets();
        let is_repeated = |mount: &SubpathMount| {
            let same = targets
                .iter()
                .filter(|target| target.trim_end_matches('/') == mount.target);
            same.count() > 1
        };
        let repeated = spec
            .subpaths()
            .take(super::engine_options::ENTRIES_MAX)
            .find(is_repeated);
        self.require(repeated.is_none(), FIELD, || {
            let target = repeated.as_ref().map_or("", |mount| mount.target.as_str());
            format!(
                "two mounts have the target `{}`",
                super::error::printable(target)
            )
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::spec::container_options::tests::parse;

    #[test]
    fn subpath_stays_inside_one_of_the_volumes() {
        let with = |entry: &str| {
            parse(&format!(
                "volumes = ['media at /all']\ncontainer.subpaths = ['{entry}']"
            ))
        };
        let spec = with("media/tv/new:/tv:ro").unwrap();
        let mounts: Vec<String> = spec.subpaths().map(|mount| mount.to_string()).collect();
        assert_eq!(mounts, ["media/tv/new:/tv:ro"]);
        assert!(spec.mounts_at("/tv"));
        for entry in [
            "media/../other:/tv",
            "media//etc:/tv",
            "other/tv:/tv",
            "media/tv:tv",
            "media/tv:/all",
            "media/tv",
        ] {
            assert!(with(entry).is_err(), "{entry}");
        }
    }
}
