//! The request fields that have a standard name beside the one in responses.
//!
//! An object that clients write accepts either name, but is serialized with only the released one. With both, a client
//! that changes one and sends the object back would contradict itself.

use std::borrow::Cow;

use optimus_common::environment::ResourceMaximum;
use optimus_common::spec::build::BuildPlan;
use optimus_common::spec::{BackupPolicy, WorkloadSpec};
use utoipa::ToSchema;

use super::v1::*;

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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn request_is_sent_with_the_released_name() {
        let request: ScaleRequest = serde_json::from_value(json!({"replicas": 3})).unwrap();
        assert_eq!(serde_json::to_value(request).unwrap(), json!({"copies": 3}));
    }
}
