//! Describes the change that a deployment made, for a timeline.

use std::sync::Arc;

use optimus_api_types::v1::{DeploymentChange, DeploymentPhase, SettingChange};
use optimus_common::WorkloadKey;
use optimus_common::spec::overrides::{Cause, copy_field};
use optimus_core::settings;
use optimus_core::state::{Deployment, DeploymentTrigger, Release, State};

/// Maximum number of fields that a summary names.
const FIELDS_NAMED_MAX: usize = 4;

pub fn deployment_change(state: &State, row: &Deployment) -> DeploymentChange {
    let (before, after) = match unstarted_edit(state, row) {
        Some((base, edit)) => (Some(base), Some(with_edit(base, edit))),
        None => (
            previous_release(state, row).and_then(|number| state.release(&row.key, number)),
            state.release(&row.key, row.release).cloned(),
        ),
    };
    DeploymentChange {
        current: is_current(state, row),
        ..describe(
            state,
            &row.key,
            row.release,
            row.trigger,
            before,
            after.as_deref(),
        )
    }
}

/// Describes the step from `before` to `after`, which is release `number`. Neither release need be retained.
pub(super) fn describe(
    state: &State,
    key: &WorkloadKey,
    number: u64,
    trigger: DeploymentTrigger,
    before: Option<&Arc<Release>>,
    after: Option<&Release>,
) -> DeploymentChange {
    let is_first = number == 1 && trigger == DeploymentTrigger::Deploy;
    let (code_changed, fields) = match before.zip(after) {
        _ if trigger == DeploymentTrigger::Scale => (false, vec![]),
        Some((before, after)) => differences(before, after),
        None => (is_first, vec![]),
    };
    let mut parts = Vec::from_iter(
        action(state, key, number, trigger).or(is_first.then(|| "First deploy".to_owned())),
    );
    let commit = after.and_then(|release| release.commit.as_ref());
    // A commit can change only the project file, and a later edit keeps its commit.
    let is_new_commit = trigger != DeploymentTrigger::Scale
        && before.is_some_and(|before| before.commit.as_ref() != commit);
    if let Some(origin) = after.and_then(|release| release.origin.as_ref())
        && trigger == DeploymentTrigger::Deploy
        && before.is_none_or(|before| before.origin.as_ref() != Some(origin))
    {
        parts.push(format!(
            "Promoted from {}",
            super::origin(origin).environment
        ));
    }
    match commit {
        Some(commit) if code_changed || is_new_commit => {
            parts.push(format!("{} {}", commit.label(), commit.message))
        }
        None if code_changed && parts.is_empty() => parts.push("New code".to_owned()),
        _ => {}
    }
    if !fields.is_empty() {
        let verb = if parts.is_empty() {
            "Changed"
        } else {
            "changed"
        };
        parts.push(format!("{verb} {}", field_names(&fields)));
    }
    if parts.is_empty() {
        parts.push("Deploy".to_owned());
    }
    DeploymentChange {
        summary: parts.join("; "),
        code_changed,
        fields,
        verdict: after.and_then(|release| super::releases::verdict(state, release)),
        current: false,
    }
}

/// For a change of settings that has not started, returns the release that it applies to, and its own release. The
/// latter can have code that was rolled back since, which the change does not deploy.
pub(super) fn unstarted_edit<'s>(
    state: &'s State,
    row: &Deployment,
) -> Option<(&'s Arc<Release>, &'s Arc<Release>)> {
    let edit = state.release(&row.key, row.release).filter(|release| {
        release.held && release.cause() == Cause::Edit && row.trigger == DeploymentTrigger::Deploy
    })?;
    let base = if row.phase.is_final() {
        state.release(&row.key, previous_release(state, row)?)?
    } else {
        state.configured_release(&row.key)?
    };
    (!base.held).then_some((base, edit))
}

/// Returns `edit` with the code of `base`, and with every setting of `base` that it does not change.
fn with_edit(base: &Release, edit: &Release) -> Arc<Release> {
    let mut spec = base.spec.clone();
    for field in edit.overrides.iter().flat_map(|row| row.edited.keys()) {
        copy_field(field, &edit.spec, Arc::make_mut(&mut spec));
    }
    Arc::new(Release {
        spec,
        commit: base.commit.clone(),
        origin: base.origin.clone(),
        ..edit.clone()
    })
}

/// A deployment that never started, such as one whose build failed, has no record of the release that it would replace.
fn previous_release(state: &State, row: &Deployment) -> Option<u64> {
    row.replaces.or(row.from_release).or_else(|| {
        let earlier = || {
            state
                .deployments_of(&row.key)
                .filter(|other| other.id < row.id)
        };
        let succeeded = earlier().rfind(|other| other.phase == DeploymentPhase::Succeeded);
        Some(succeeded.or_else(|| earlier().next_back())?.release)
    })
}

/// Returns whether the code differs, and the other changes.
fn differences(before: &Release, after: &Release) -> (bool, Vec<SettingChange>) {
    let mut fields = settings::report(before, after, None).changes;
    let is_image = |change: &SettingChange| matches!(change.field.as_str(), "image" | "image.id");
    // Digests and internal labels mean nothing to a reader.
    fields.retain(|change| {
        change.field != "artifact" && !(after.spec.build.is_some() && is_image(change))
    });
    fields.retain(|change| !change.field.starts_with("labels.optimus-"));
    let code_changed = before.spec.source_artifact() != after.spec.source_artifact()
        || before.spec.uploads().ne(after.spec.uploads())
        || fields.iter().any(is_image);
    (code_changed, fields)
}

fn action(
    state: &State,
    key: &WorkloadKey,
    number: u64,
    trigger: DeploymentTrigger,
) -> Option<String> {
    Some(match trigger {
        DeploymentTrigger::Rollback => {
            let restored = state
                .release_record(key, number)
                .and_then(|record| record.restored_from);
            format!("Rollback to release {}", restored.unwrap_or(number))
        }
        DeploymentTrigger::Restart => "Restart".to_owned(),
        DeploymentTrigger::Retry => "Retry".to_owned(),
        DeploymentTrigger::Scale => "Scale".to_owned(),
        _ => return None,
    })
}

fn field_names(fields: &[SettingChange]) -> String {
    let names: Vec<&str> = fields
        .iter()
        .take(FIELDS_NAMED_MAX)
        .map(|change| change.field.as_str())
        .collect();
    match fields.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn is_current(state: &State, row: &Deployment) -> bool {
    let is_target = state
        .workload(&row.key)
        .is_some_and(|workload| workload.release == row.release);
    let last = state
        .deployments_of(&row.key)
        .rfind(|other| other.release == row.release && other.trigger != DeploymentTrigger::Scale);
    is_target && last.is_some_and(|last| last.id == row.id)
}
