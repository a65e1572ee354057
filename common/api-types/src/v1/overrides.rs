//! API types for a workload's settings, the overrides that change them outside the project file, and change reports.

use std::collections::BTreeMap;

use optimus_common::ids::WorkloadKey;
use optimus_common::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::{Deployment, PlanResponse};

/// The current settings of a workload, in the syntax of the project file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct WorkloadSettings {
    /// The release that has these settings. Pass it as `if_release` to detect a concurrent change.
    pub release: u64,
    /// Whether a deployment is waiting for an approval, a build or the end of a freeze.
    pub held: bool,
    /// The settings, shaped like the workload's table in a project file. Most defaults are omitted.
    pub values: BTreeMap<String, Value>,
    /// The backup policy in force, including the defaults, shaped like the `backup` table. Unset if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_in_force: Option<Value>,
    /// The settings as a project file with only this workload.
    pub toml: String,
    pub overrides: Vec<Override>,
    /// The overridden settings as lines for the project file. Empty if there are none.
    pub overrides_toml: String,
    /// The DNS records that the workload's domains need.
    pub dns_records: Vec<DnsRecord>,
    /// The variables that the build receives. Unset if the workload has no build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_variables: Option<Vec<String>>,
    /// The variables of which the build has earlier values. Setting one again starts a rebuild.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale_build_variables: Vec<String>,
}

/// A setting that was made outside the project file. It stays in force until the file changes that field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Override {
    /// The field, such as `memory`, `env.LOG_LEVEL`, `secrets.API_KEY` or `domain.shop.example.com`.
    pub field: String,
    /// The value as TOML. Unset if the override removes the setting or restores its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The project file's value as TOML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_value: Option<String>,
    /// The principal that made the setting, as named in the audit log.
    pub author: String,
    pub at: Timestamp,
    /// Whether a project file sets another value for the field. If not, this is an ordinary setting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub conflict: bool,
}

/// A DNS record that directs a domain to an ingress node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct DnsRecord {
    pub name: String,
    /// `A`, `AAAA` or `CNAME`.
    #[serde(rename = "type")]
    pub kind: String,
    pub value: String,
}

/// A change to one workload's settings. Fields are dotted paths of the project file, such as `env.LOG_LEVEL`.
///
/// A request has either `toml`, or `reset` and `reset_all`, or any of `set`, `unset`, `add` and `remove`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UpdateSettingsRequest {
    /// The new values, by field.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, Value>,
    /// The fields to remove, as if the project file did not have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unset: Vec<String>,
    /// The entries to add to lists such as `domain` and `secrets`, by field.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub add: BTreeMap<String, Vec<String>>,
    /// The entries to remove from lists, by field.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub remove: BTreeMap<String, Vec<String>>,
    /// The overridden fields to return to the project file's values.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reset: Vec<String>,
    /// Return all overridden fields to the project file's values.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reset_all: bool,
    /// An edited version of the settings' `toml`. It requires `if_release`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub toml: Option<String>,
    /// Apply the change only if this is still the settings' `release`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_release: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UpdateSettingsResponse {
    /// The deployment that was started, if the settings changed.
    pub deployments: Vec<Deployment>,
    /// The workload, if it already had these settings.
    pub unchanged: Vec<WorkloadKey>,
    pub report: ChangeReport,
    /// The plan, for a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanResponse>,
    /// The DNS records that the added domains need.
    pub dns_records: Vec<DnsRecord>,
    pub warnings: Vec<String>,
    pub index: u64,
}

/// The effect of a deployment on a workload's settings, in the syntax of the project file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeReport {
    pub changes: Vec<SettingChange>,
    /// The overrides that are in force afterwards.
    pub overrides: Vec<Override>,
    /// The overrides that end. Their `file_value` is the value that takes their place.
    pub replaced: Vec<Override>,
    /// A sentence for each backup policy, domain and volume mount that is removed.
    pub removals: Vec<String>,
    /// A sentence for each host path or engine volume that ties the workload to a node from this deploy on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ties: Vec<String>,
    /// A sentence for each destination whose backups from another cluster the workload starts without.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backup_warnings: Vec<String>,
    /// The changed variables that a new build compiles in. Empty if the release has its build already, as in a rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub build_variables: Vec<String>,
    /// A sentence for each reason why variables that are meant for the build may not reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub build_warnings: Vec<String>,
    /// The workload was stopped, and this change starts it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_stopped: bool,
    /// The target of a rollback that keeps current settings, and therefore runs under a new release number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<u64>,
}

/// A changed field of the project file. The values are TOML, and are unset if the field is absent or has its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SettingChange {
    pub field: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

impl ChangeReport {
    /// Returns a sentence for each removal, each override that is replaced, and the start of a stopped workload.
    pub fn warnings(&self) -> Vec<String> {
        let lost = self
            .replaced
            .iter()
            .filter(|old| old.value != old.file_value);
        let lost = lost.map(|old| {
            format!(
                "replaces the override of {} by {}: {} -> {}",
                old.field,
                old.author,
                or_unset(&old.value),
                or_unset(&old.file_value)
            )
        });
        let starts = self
            .starts_stopped
            .then(|| "starts the workload, which was stopped".to_owned());
        self.removals
            .iter()
            .cloned()
            .chain(lost)
            .chain(starts)
            .chain(self.backup_warnings.iter().cloned())
            .chain(self.build_warnings.iter().cloned())
            .collect()
    }

    /// Returns a sentence for each override that conflicts with the project file, or whose value the project file now has, and for each new tie.
    pub fn notes(&self) -> Vec<String> {
        let kept = self
            .overrides
            .iter()
            .filter(|kept| kept.conflict)
            .map(|kept| {
                format!(
                    "{} is overridden by {}: {} (project file: {})",
                    kept.field,
                    kept.author,
                    or_unset(&kept.value),
                    or_unset(&kept.file_value)
                )
            });
        let adopted = self
            .replaced
            .iter()
            .filter(|old| old.value == old.file_value);
        kept.chain(adopted.map(|old| format!("{} now comes from the project file", old.field)))
            .chain(self.ties.iter().cloned())
            .chain(self.build_note())
            .collect()
    }

    /// Returns a sentence about the variables whose compiled-in values change.
    pub fn build_note(&self) -> Option<String> {
        let names = self.build_variables.join(", ");
        (!names.is_empty()).then(|| format!("the build changes, because it reads {names}"))
    }
}

fn or_unset(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or("unset")
}
