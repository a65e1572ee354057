//! Records which process of a detected application a service runs, and whose code a follower shares.

use super::{Kind, WorkloadSpec};
use crate::ids::Name;

/// The label that holds `APPLICATION/PROCESS`. An application's only service has none if it has the application's name.
pub const PROCESS_LABEL: &str = "optimus-process";
/// The label of a follower. It names the workload whose code and variables the follower has.
pub const EXTENDS_LABEL: &str = "optimus-extends";
/// The first line of a project file that was generated for a deploy, and exists in no directory or repository.
pub const GENERATED_HEADER: &str =
    "# Generated for this deploy. The project has no optimus.toml.\n";
/// The process that serves requests.
pub const WEB_PROCESS: &str = "web";
/// Heroku's name of a replica. In a value such as `web.1`, the agent puts the replica's own number.
pub const DYNO: &str = "DYNO";
/// Heroku's identifier of the source in a build. The agent replaces an empty value with the source's digest.
pub const SOURCE_VERSION: &str = "SOURCE_VERSION";

impl WorkloadSpec {
    /// Returns the workload whose deploys this one follows.
    pub fn extends(&self) -> Option<Name> {
        Name::new(self.labels.get(EXTENDS_LABEL)?.as_str()).ok()
    }

    /// Returns the application and the process that the spec's label records.
    pub fn detected_process(&self) -> Option<(&str, &str)> {
        self.labels.get(PROCESS_LABEL)?.split_once('/')
    }

    /// Returns whether the spec is a service that was deployed from a directory, and has no record of its process.
    pub fn is_unlabelled_process(&self) -> bool {
        self.kind == Kind::Service
            && self.artifact.is_some()
            && self.database.is_none()
            && self.detected_process().is_none()
    }
}
