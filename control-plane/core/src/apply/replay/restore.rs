//! What a rollback kept below cluster version 10. From version 10, [`crate::deployments::restore`] decides.

use std::sync::Arc;

use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::overrides::changed_fields;

use crate::deployments::restore::{
    Kept, with_fields, with_protection, with_rotated_secrets, with_secrets, with_sharing,
};
use crate::state::{Feature, Release, State};

/// The fields that say how to start and reach one version of a program, and so return with its code.
const CODE_FIELDS: [&str; 11] = [
    "before",
    "expose",
    "health",
    "image",
    "ingress.port",
    "ingress.ports",
    "liveness",
    "ports",
    "publish",
    "release_command",
    "run",
];

impl State {
    /// Returns `old` with what is kept of `current`, or `None` if the cluster has the kinds of field.
    pub(crate) fn restored_before_field_kinds(
        &self,
        current: &Release,
        old: &Release,
        kept: Kept,
    ) -> Option<Release> {
        if self.had(Feature::FieldKinds) {
            return None;
        }
        if !self.had(Feature::Verdicts) {
            return Some(old.clone());
        }
        if kept == Kept::Settings
            && current.spec.database.is_none()
            && current.spec.kind == old.spec.kind
        {
            return Some(with_settings(old, current));
        }
        let protected = with_protection(&with_sharing(self, old, current), current);
        if kept != Kept::LiveSettings {
            return Some(protected);
        }
        let routed = with_fields(
            &protected,
            current,
            &domain_fields(&current.spec, &old.spec),
        );
        let is_valid = crate::ingress::check_deploy(self, &[(&old.key, &*routed.spec)]).is_ok();
        let base = if is_valid { routed } else { protected };
        Some(with_rotated_secrets(self, base, current))
    }
}

fn with_settings(old: &Release, current: &Release) -> Release {
    let mut fields = changed_fields(&old.spec, &current.spec);
    for release in [old, current] {
        fields.extend(release.override_entries().keys().cloned());
    }
    fields.retain(|field| !CODE_FIELDS.contains(&field.as_str()));
    fields.sort_by(|a, b| b.cmp(a));
    let mut release = with_secrets(with_fields(old, current, &fields), current);
    let spec = Arc::make_mut(&mut release.spec);
    spec.network
        .domains
        .clone_from(&current.spec.network.domains);
    if spec.ports.is_empty() {
        spec.network.domains.clear();
    }
    release
}

/// A release without ports has nothing that a domain could lead to.
fn domain_fields(current: &WorkloadSpec, old: &WorkloadSpec) -> Vec<String> {
    let routes = current
        .network
        .domains
        .iter()
        .filter(|_| !old.ports.is_empty());
    routes.map(|route| format!("domain.{route}")).collect()
}
