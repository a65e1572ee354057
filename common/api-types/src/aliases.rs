//! Standard names for API fields that were released under an obscure one.
//!
//! A read-only object is serialized with both names. It is deserialized from the released name alone, which every
//! server sends, so a client's own JSON output has both names even with an older server.
//!
//! An object that clients write accepts either name, but is serialized with only the released one. With both, a client
//! that changes one and sends the object back would contradict itself, and older servers would reject the request.

use std::borrow::Cow;

use optimus_common::environment::ResourceMaximum;
use optimus_common::spec::build::BuildPlan;
use optimus_common::spec::{BackupPolicy, WorkloadSpec};
use optimus_common::time::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

use super::environments::{EnvironmentWorkload, Project};
use super::releases::Release;
use super::stream::WorkloadRow;
use super::v1::*;
use super::webhooks::{Webhook, WebhookTestResult};

/// The two names of one field.
#[derive(Debug, Clone, Copy)]
pub struct FieldAlias {
    /// Returns the name of the OpenAPI schema that has the field.
    pub schema: fn() -> Cow<'static, str>,
    pub released: &'static str,
    pub standard: &'static str,
}

const fn alias<T: ToSchema>(released: &'static str, standard: &'static str) -> FieldAlias {
    FieldAlias {
        schema: T::name,
        released,
        standard,
    }
}

/// The fields that requests may set by either name. Each has a matching `#[serde(alias)]`.
pub const REQUEST_ALIASES: &[FieldAlias] = &[
    alias::<ScaleRequest>("copies", "replicas"),
    alias::<QuotaLimits>("copies", "replicas"),
    alias::<ResourceMaximum>("copies", "replicas"),
    alias::<WorkloadSpec>("copies", "replicas"),
    alias::<WorkloadSpec>("inside", "runtime"),
    alias::<BuildPlan>("leave_out", "exclude"),
    alias::<BackupPolicy>("copies_to", "secondary_destinations"),
    alias::<BackupPolicy>("drill", "restore_test"),
    alias::<DeployRequest>("unsaid", "inherited"),
    alias::<RestoreRequest>("beside", "to_new_volume"),
    alias::<RemoveBackupsRequest>("anyway", "force"),
    alias::<CheckBackupsRequest>("copies_in", "secondary_destination"),
    alias::<DrillBackupRequest>("copies_in", "secondary_destination"),
];

/// Returns the released name of a request field, given its standard name.
pub fn released_request_field(standard: &str) -> Option<&'static str> {
    REQUEST_ALIASES
        .iter()
        .find(|alias| alias.standard == standard)
        .map(|alias| alias.released)
}

/// Implements `Serialize` with both names, and `Deserialize`, for types marked `#[serde(remote = "Self")]`. That
/// attribute turns the derived implementations into inherent functions, which are called here.
macro_rules! response_aliases {
    ($($type:ident { $($(#[$attribute:meta])* $released:ident => $standard:ident: $field:ty),+ $(,)? })+) => {
        /// The fields that responses carry under both names.
        pub const RESPONSE_ALIASES: &[FieldAlias] = &[$($(alias::<$type>(stringify!($released), stringify!($standard))),+),+];

        $(impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                struct Released<'a>(&'a $type);
                impl Serialize for Released<'_> {
                    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                        $type::serialize(self.0, serializer)
                    }
                }
                #[derive(Serialize)]
                struct Both<'a> {
                    #[serde(flatten)]
                    released: Released<'a>,
                    $($(#[$attribute])* $standard: &'a $field,)+
                }
                Both { released: Released(self), $($standard: &self.$released),+ }.serialize(serializer)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $type::deserialize(deserializer)
            }
        })+
    };
}

response_aliases! {
    Workload { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32, copies_running => replicas_running: u32 }
    WorkloadRow { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    WorkloadGroup { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    DegradedWorkload { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    EnvironmentWorkload { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    Project { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    ClusterStatus { copies_wanted => replicas_desired: u32, copies_ready => replicas_ready: u32 }
    FleetSummary {
        copies_wanted => replicas_desired: u32,
        copies_ready => replicas_ready: u32,
        copies => replicas: std::collections::BTreeMap<String, u32>,
        troubled => unhealthy: [DegradedWorkload],
        troubled_more => unhealthy_more: u32,
    }
    JobRun { copies => replicas: [String], copies_wanted => replicas_desired: u32, copies_done => replicas_done: u32 }
    Node { copies => replicas: u32 }
    Pool { copies => replicas: u32 }
    Release { copies => replicas: u32 }
    QuotaUsed { copies => replicas: u64 }
    LogRecord { copy => replica: str }
    DrainPreview { copies => replicas: [DrainPreviewEntry] }
    DrainPreviewEntry { copy => replica: str, fate => outcome: str }
    DrainRemainingReplica { copy => replica: str, why => reason: str }
    RebalanceMove { copy => replica: str, why => reason: str }
    Deployment {
        wanted => desired: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        asked_by => triggered_by: Option<String>,
    }
    TrafficSide {
        #[serde(skip_serializing_if = "Option::is_none")]
        half_within_ms => p50_ms: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        most_within_ms => p95_ms: Option<u32>,
    }
    PlanResponse {
        #[serde(skip_serializing_if = "is_false")]
        cut_short => truncated: bool,
    }
    WorkloadBackups {
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        copies => secondary_destinations: [BackupCopies],
        #[serde(skip_serializing_if = "Option::is_none")]
        proved => verified: Option<VerifiedBackup>,
    }
    RecoveryPoint {
        #[serde(skip_serializing_if = "Option::is_none")]
        copy_of => original_id: Option<String>,
    }
    Webhook {
        #[serde(skip_serializing_if = "Option::is_none")]
        last_told_at => last_notified_at: Option<Timestamp>,
        #[serde(skip_serializing_if = "Option::is_none")]
        failing_why => failure_reason: Option<String>,
    }
    WebhookTestResult {
        taken => delivered: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        why => reason: Option<String>,
    }
}

fn is_false(value: &bool) -> bool {
    !value
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn response_of_an_older_server_gains_the_standard_names() {
        let old = json!({"workloads": 1, "copies_wanted": 3, "copies_ready": 2});
        let new = json!({"workloads": 1, "copies_wanted": 3, "copies_ready": 2, "replicas_desired": 3, "replicas_ready": 2});
        for sent in [old, new.clone()] {
            assert_eq!(
                serde_json::to_value(serde_json::from_value::<WorkloadGroup>(sent).unwrap())
                    .unwrap(),
                new
            );
        }
    }

    #[test]
    fn omitted_field_is_omitted_under_both_names() {
        let side = TrafficSide {
            requests: 1,
            errors: 0,
            half_within_ms: Some(4),
            most_within_ms: None,
        };
        assert_eq!(
            serde_json::to_value(side).unwrap(),
            json!({"requests": 1, "errors": 0, "half_within_ms": 4, "p50_ms": 4})
        );
    }

    #[test]
    fn request_is_sent_with_the_released_name() {
        let request: ScaleRequest = serde_json::from_value(json!({"replicas": 3})).unwrap();
        assert_eq!(serde_json::to_value(request).unwrap(), json!({"copies": 3}));
    }
}
