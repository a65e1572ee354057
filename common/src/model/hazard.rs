//! Hazards: harmful side effects that a change would have, and that its request did not ask for.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::workload_text::WorkloadText;

/// The name by which a user accepts a hazard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HazardName {
    /// A replica has written data outside its volumes.
    LostFiles,
    /// Another image would start on data that was not backed up. Accepting this skips the backup.
    NoBackup,
    /// A value from a file would replace a different stored secret.
    ReplacedSecret,
    /// The live commit is missing from the history of what is being deployed.
    OlderCode,
    /// The only replica must stop first, because its host lacks memory.
    Downtime,
    /// The rehearsal has dropped a table or a column.
    DataChange,
    /// The rehearsal has shown that the current release fails on the new schema.
    BreakingSchema,
}

pub type HazardNames = BTreeSet<HazardName>;

/// One reason why a change is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Hazard {
    pub name: HazardName,
    /// What would happen.
    pub summary: String,
    /// Lines that quote the names of a workload's files. They need the `logs` permission.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub evidence: Vec<WorkloadText>,
    /// How to avoid the harm, instead of accepting it.
    pub remedy: String,
}

#[derive(Debug, thiserror::Error)]
#[error("the hazards are {}", HazardName::ALL.map(HazardName::as_str).join(", "))]
pub struct UnknownHazard;

impl HazardName {
    pub const ALL: [HazardName; 7] = [
        Self::LostFiles,
        Self::NoBackup,
        Self::ReplacedSecret,
        Self::OlderCode,
        Self::Downtime,
        Self::DataChange,
        Self::BreakingSchema,
    ];
    /// The hazards that a rehearsal finds, and that `accept_breaking` stands for.
    pub const OF_REHEARSALS: [HazardName; 2] = [Self::DataChange, Self::BreakingSchema];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::LostFiles => "lost-files",
            Self::NoBackup => "no-backup",
            Self::ReplacedSecret => "replaced-secret",
            Self::OlderCode => "older-code",
            Self::Downtime => "downtime",
            Self::DataChange => "data-change",
            Self::BreakingSchema => "breaking-schema",
        }
    }

    /// Formats names as the value of `--accept`.
    pub fn join(names: &HazardNames) -> String {
        Vec::from_iter(names.iter().map(|name| name.as_str())).join(",")
    }
}

impl FromStr for HazardName {
    type Err = UnknownHazard;

    fn from_str(text: &str) -> Result<Self, UnknownHazard> {
        (Self::ALL.into_iter().find(|name| name.as_str() == text)).ok_or(UnknownHazard)
    }
}

impl fmt::Display for HazardName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Hazard {
    pub fn new(name: HazardName, summary: impl Into<String>, remedy: impl Into<String>) -> Self {
        Hazard {
            name,
            summary: summary.into(),
            evidence: vec![],
            remedy: remedy.into(),
        }
    }

    pub fn names(hazards: &[Hazard]) -> HazardNames {
        hazards.iter().map(|hazard| hazard.name).collect()
    }

    /// Describes hazards in one line, without their evidence.
    pub fn describe(hazards: &[Hazard]) -> String {
        Vec::from_iter(hazards.iter().map(ToString::to_string)).join("; ")
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.summary)
    }
}
