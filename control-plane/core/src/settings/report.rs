//! Describes a release's overrides, and the differences between two releases.

use std::collections::{BTreeMap, BTreeSet};

use optimus_api_types::v1::{ChangeReport, DeploymentPhase, Override, SettingChange};
use optimus_common::spec::build::changed_variables;
use optimus_common::spec::overrides::{Cause, removals};
use optimus_common::spec::{ImageStorage, Kind, ParseContext, WorkloadSpec, parse_toml};
use optimus_common::{Name, WorkloadKey};
use serde_json::{Map, Value, json};

use super::edit::get;
use super::toml::{assignments, inline, lines};
use super::{build_warnings, values};
use crate::deployments::rollback;
use crate::state::{Deployment, DeploymentTrigger, Release, State, Workload};

/// Maximum number of changed fields in a report.
const CHANGES_MAX: usize = 200;
/// Number of characters shown of the digest of uploaded files.
const DIGEST_SHOWN: usize = 12;

/// Returns the overrides of a release.
pub fn overrides(release: &Release) -> Vec<Override> {
    let Some(overrides) = &release.overrides else {
        return vec![];
    };
    let overridden = values(&overrides.values);
    let file = values(&overrides.file);
    let entries = overrides.entries.iter().map(|(field, entry)| Override {
        field: field.clone(),
        value: value_of(&overridden, field),
        file_value: value_of(&file, field),
        author: entry.by.clone(),
        at: entry.at,
        conflict: value_of(&file, field).is_some() && is_set_in_file(release, field),
    });
    entries.collect()
}

/// Returns whether a field's value comes from a project file, and not from detection or from a default.
fn is_set_in_file(release: &Release, field: &str) -> bool {
    let Some(source) = release.source.as_deref() else {
        return release.spec.extends().is_none();
    };
    if release.has_generated_source() {
        return false;
    }
    // The limits are the only defaults that `values` writes out.
    if field != "cpu" && field != "memory" {
        return true;
    }
    let context = ParseContext {
        default_project: Some(release.key.project.clone()),
        base_dir: "/".into(),
        environment: Some(release.key.environment.clone()),
    };
    let parsed = parse_toml("optimus.toml", source, &context).ok();
    let omitted = parsed.and_then(|mut parsed| parsed.inherited.remove(&release.key.workload));
    !omitted.is_some_and(|omitted| {
        if field == "cpu" {
            omitted.cpu
        } else {
            omitted.memory
        }
    })
}

/// Returns the value of an override's field as TOML.
fn value_of(table: &Map<String, Value>, field: &str) -> Option<String> {
    let value = match field.split_once('.') {
        Some((list @ ("domain" | "secrets"), item)) => {
            let items = table.get(list)?.as_array()?;
            items.iter().find(|listed| listed.as_str() == Some(item))
        }
        Some((list @ "volumes", name)) => {
            let names =
                |entry: &str| entry.trim_start_matches("shared ").split(' ').next() == Some(name);
            let entries = table.get(list)?.as_array()?;
            entries
                .iter()
                .find(|entry| entry.as_str().is_some_and(names))
        }
        _ => (written_keys(table, field).iter()).find_map(|key| get(table, key)),
    };
    value.map(inline)
}

/// Returns the keys of the project file that set a field. If none is written, the first stands for them.
fn written_keys(table: &Map<String, Value>, field: &str) -> Vec<String> {
    let (parent, keys): (&str, &[&str]) = match field.split_once('.') {
        Some((probe @ ("health" | "liveness"), "check")) => {
            (probe, &["http", "https", "tcp", "grpc", "command"])
        }
        Some((policy @ "backup", "schedule")) => {
            (policy, &["schedule", "timezone", "jitter", "missed"])
        }
        None if field == "ports" && table.contains_key("port") => return vec!["port".to_owned()],
        _ => return vec![field.to_owned()],
    };
    let mut keys: Vec<String> = keys.iter().map(|key| format!("{parent}.{key}")).collect();
    match keys.iter().any(|key| get(table, key).is_some()) {
        true => keys.retain(|key| get(table, key).is_some()),
        false => keys.truncate(1),
    }
    keys
}

/// Returns the lines that give a project file the values of a release's overrides. They have no section header, so
/// they fit a flat file, a workload's section and an overlay.
pub fn overrides_toml(release: &Release) -> String {
    let Some(overrides) = &release.overrides else {
        return String::new();
    };
    let overridden = values(&overrides.values);
    let merged = values(&release.spec);
    let mut table = Map::new();
    let mut removed = BTreeSet::new();
    let keys_of = |field: &String| match field.split_once('.') {
        // A file cannot add one entry to a list, so it needs the whole list.
        Some((list @ ("domain" | "secrets" | "volumes"), _)) => vec![(list.to_owned(), &merged)],
        _ => (written_keys(&overridden, field).into_iter())
            .map(|key| (key, &overridden))
            .collect(),
    };
    for (field, source) in overrides.entries.keys().flat_map(keys_of) {
        let field = field.as_str();
        match (get(source, field), field.split_once('.')) {
            (None, _) => {
                removed.insert(format!("# Remove `{field}`.\n"));
            }
            (Some(value), Some((parent, name))) => {
                table.entry(parent).or_insert(Value::Null)[name] = value.clone();
            }
            (Some(value), None) => {
                table.insert(field.to_owned(), value.clone());
            }
        }
    }
    let mut text = lines(&overrides.values, &table);
    text.extend(removed);
    text
}

/// Describes the step from one release to another. `replicas` is the count that the step starts from, if it applies
/// the count of `after`.
pub fn report(before: &Release, after: &Release, replicas: Option<u32>) -> ChangeReport {
    let mut old = WorkloadSpec::clone(&before.spec);
    old.replicas = replicas.or(old.replicas);
    // A spec without a count keeps the current one.
    if after.spec.replicas.is_none() && after.spec.autoscale.is_none() {
        old.replicas = None;
    }
    let mut new = WorkloadSpec::clone(&after.spec);
    if after.is_unbuilt() {
        assume_declarations(&after.key.workload, &before.spec, &mut new);
    }
    let removed = removals(&before.spec, &new);
    let mut report = ChangeReport {
        changes: changes(&old, &new),
        overrides: overrides(after),
        replaced: vec![],
        ties: vec![],
        backup_warnings: Vec::from_iter(restart_for_backups(&before.spec, &new)),
        // A rollback returns to a finished build, whatever values that build has.
        build_variables: if after.is_unbuilt() {
            changed_variables(before.spec.compiled_values(), after.spec.compiled_values())
        } else {
            vec![]
        },
        build_warnings: build_warnings(Some(&before.spec), &after.spec),
        starts_stopped: false,
        restored_from: None,
        removals: removed
            .iter()
            .map(|removal| format!("removes {removal}"))
            .collect(),
    };
    // An unbuilt release has the digest of its source, which always differs from that of a build's output.
    let has_same_source = after.is_unbuilt()
        && after.spec.source_artifact() == before.spec.source_artifact()
        && after.spec.uploads().eq(before.spec.uploads());
    // The variables explain a rebuild, and the digest of its output is not known yet.
    if has_same_source || after.spec.is_rebuild_of(&before.spec) {
        report.changes.retain(|change| change.field != "artifact");
    }
    report.changes.extend(moved_tag(&before.spec, &after.spec));
    // The versions of different environments are unrelated.
    if before.key == after.key {
        report.changes.extend(secret_changes(before, after));
    }
    add_replaced(&mut report, before, after);
    report
}

/// Warns if a change of the backup policy restarts the replicas, which most of its settings do not.
fn restart_for_backups(before: &WorkloadSpec, after: &WorkloadSpec) -> Option<String> {
    let with_new_policy = WorkloadSpec {
        backup: after.backup.clone(),
        ..before.clone()
    };
    (before.must_restart_for(&with_new_policy))
        .then(|| "restarts the workload, because its WAL archiving changes".to_owned())
}

/// Gives a spec the volumes and the health check of the previous image, until its build reports its own.
fn assume_declarations(workload: &Name, before: &WorkloadSpec, unbuilt: &mut WorkloadSpec) {
    let Some(declared) = before.container().and_then(|found| found.declared.clone()) else {
        return;
    };
    unbuilt.set_declarations(declared);
    unbuilt.apply_declarations(workload, before.replicas.unwrap_or(1), |path, _| {
        Some(match before.mounts_at(path) {
            true => ImageStorage::Volume,
            false => ImageStorage::Engine,
        })
    });
}

/// Describes a change of the image behind an unchanged tag.
fn moved_tag(before: &WorkloadSpec, after: &WorkloadSpec) -> Option<SettingChange> {
    let (old, new) = before.recorded_image().zip(after.recorded_image())?;
    (old.reference == new.reference && !old.is_same_as(new)).then(|| SettingChange {
        field: "image.id".to_owned(),
        from: Some(old.short_id().to_owned()),
        to: Some(new.short_id().to_owned()),
    })
}

/// Adds the overrides of `before` that end with `after` to its report.
pub fn add_replaced(report: &mut ChangeReport, before: &Release, after: &Release) {
    let new_values = values(&after.spec);
    for mut old in overrides(before) {
        // A newer override of the same field is an ordinary change. A rollback to an older one loses a setting.
        let continues =
            |new: &Override| new.field == old.field && (new.at >= old.at || new.value == old.value);
        if report.overrides.iter().any(continues) {
            continue;
        }
        old.file_value = value_of(&new_values, &old.field);
        if !report.replaced.contains(&old) {
            report.replaced.push(old);
        }
    }
}

/// Describes what a deployment changes. The first deployment of a workload has no report.
pub fn deployment_report(state: &State, deployment: &Deployment) -> Option<ChangeReport> {
    let records = state.verdicts.get(&deployment.key);
    // A deployment that waits for its build or an approval has not started the workload yet.
    let will_start = state
        .workload(&deployment.key)
        .is_some_and(|row| row.held == Some(deployment.id) && row.stopped && row.stable.is_some())
        && state
            .release(&deployment.key, deployment.release)
            .is_some_and(|release| {
                release.spec.kind != Kind::Job && release.cause() == Cause::File
            });
    let starts_stopped =
        will_start || records.is_some_and(|row| row.started_by == Some(deployment.id));
    let previous = deployment.replaces.or(deployment.from_release);
    let before = state.release(
        &deployment.key,
        previous.or(starts_stopped.then_some(deployment.release))?,
    )?;
    let after = state.release(&deployment.key, deployment.release)?;
    let mut report = ChangeReport {
        starts_stopped,
        ..report(before, after, None)
    };
    if let Some(row) = state.local_data.get(&deployment.key) {
        super::local_data::add_data_left(&mut report, state, row, &after.spec);
    }
    report
        .removals
        .extend(undone_scale(state, deployment, before, after));
    if !deployment.phase.is_final() && deployment.phase != DeploymentPhase::RollingBack {
        report.removals.extend(reused_secrets(state, before, after));
    }
    // The deployment may also have replaced edits that were still waiting for approval.
    let superseded = state.deployments_of(&deployment.key).filter(|row| {
        row.phase == DeploymentPhase::Superseded && row.release + 1 == deployment.release
    });
    for pending in superseded
        .filter_map(|row| state.release(&row.key, row.release))
        .filter(|release| release.held)
    {
        add_replaced(&mut report, pending, after);
    }
    Some(report)
}

/// Describes the return of a scaled workload to the unchanged count of its project file.
fn undone_scale(
    state: &State,
    deployment: &Deployment,
    before: &Release,
    after: &Release,
) -> Option<String> {
    let key = &deployment.key;
    let waiting = state
        .workload(key)
        .filter(|row| row.held == Some(deployment.id));
    let scaled = waiting
        .map(|row| row.replicas)
        .or(deployment.from_replicas)?;
    let declared = after.spec.replicas?;
    (after.cause() == Cause::File && before.spec.replicas == Some(declared) && scaled != declared).then(|| {
        format!("scales from {scaled} back to the declared `replicas = {declared}`; to keep the count across deploys, run `optimus set {key} replicas={scaled}`")
    })
}

/// Describes the first deployment of a workload: the overrides that it starts with, and the variables of its build.
pub fn first_report(state: &State, deployment: &Deployment) -> Option<ChangeReport> {
    let release = state.release(&deployment.key, deployment.release)?;
    Some(ChangeReport {
        overrides: overrides(release),
        build_warnings: build_warnings(None, &release.spec),
        ..ChangeReport::default()
    })
}

/// Describes the release that an action selected for a workload, if it is another one than `before` had.
pub fn action_report(state: &State, before: &Workload) -> Option<ChangeReport> {
    let key = &before.key;
    let workload = state.workload(key)?;
    let newly_held = state
        .held_deployment(workload)
        .filter(|held| before.held != Some(held.id));
    let old = state.release(key, before.release)?;
    let new = state.release(
        key,
        newly_held.map_or(workload.release, |held| held.release),
    )?;
    let records = state.verdicts.get(key);
    let starts_stopped = before.stopped
        && !workload.stopped
        && records.is_some_and(|row| row.started_by == workload.deployment);
    let restored_from = state
        .release_record(key, new.number)
        .filter(|_| new.number > before.newest)
        .and_then(|record| record.restored_from);
    if old.number == new.number {
        return None;
    }
    let mut report = ChangeReport {
        starts_stopped,
        restored_from,
        ..report(old, new, None)
    };
    if new.number < old.number || restored_from.is_some() {
        let warning = crate::recorded_images::rollback_warning(state, old, new);
        report.removals.extend(warning);
        if crate::deployments::rehearsal::breaks_on_schema(state, &new.key, new.number) {
            let warning = "returns to code that broke on the migrated schema in a rehearsal; a rollback does not undo the migration";
            report.removals.push(warning.to_owned());
        }
        report.removals.extend(removed_dependencies(state, new));
        report.removals.extend(unfinished_rollback(state, workload));
    }
    report.removals.extend(
        skipped_release_command(state, workload)
            .or_else(|| unfinished_release_command(state, workload)),
    );
    report.removals.extend(skipped_jobs(state, workload, new));
    report.removals.extend(cancelled_deploy(state, before));
    report.removals.extend(undone_rollback(state, workload));
    report.removals.extend(aborted_unit(state, workload));
    report
        .removals
        .extend(outdated_retry(state, workload, new.number));
    Some(report)
}

/// Warns about each workload in `after` that has been removed since a release ran.
fn removed_dependencies(state: &State, release: &Release) -> Vec<String> {
    let exists = |name: &Name| {
        let key = WorkloadKey {
            workload: name.clone(),
            ..release.key.clone()
        };
        state.workload(&key).is_some()
    };
    (release.spec.update.after.iter())
        .filter(|name| !exists(name))
        .map(|name| format!("depends on {name}, which was removed; deploy the earlier project file to restore both"))
        .collect()
}

/// Warns about the migration jobs that a rollback to `release` does not wait for.
fn skipped_jobs(state: &State, workload: &Workload, release: &Release) -> Vec<String> {
    let newest = state.newest_deployment(workload);
    (crate::deployments::migrations::unfinished_jobs(state, release).iter())
        .filter(|_| newest.is_some_and(|row| row.trigger == DeploymentTrigger::Rollback))
        .map(|job| {
            format!(
                "starts release {}, whose job {job} has not succeeded; a rollback does not run it",
                release.number
            )
        })
        .collect()
}

/// Names the waiting release that a rollback has cancelled.
fn cancelled_deploy(state: &State, before: &Workload) -> Option<String> {
    let row = state.deployments.get(&before.held?)?;
    (row.phase == DeploymentPhase::Cancelled).then(|| {
        format!(
            "cancels the waiting release {} and undoes the rest of its deploy; deploy again if you still want it",
            row.release
        )
    })
}

/// Warns about the code that a rollback does not end: that of a held deployment, and of the rest of the deploy.
fn unfinished_rollback(state: &State, workload: &Workload) -> Vec<String> {
    let key = &workload.key;
    let held = state.held_deployment(workload).filter(|held| held.trigger != DeploymentTrigger::Rollback).map(|held| {
        format!(
            "leaves release {} waiting, which will replace it; to cancel that release, run `optimus abort {key}`",
            held.release
        )
    });
    let plan = rollback::plan_deploy(state, workload, false);
    let others = plan.has_returned.then(|| {
        let names: Vec<&str> = (plan.others.iter())
            .filter(|step| step.target.is_ok())
            .map(|step| step.key.workload.as_str())
            .collect();
        format!(
            "leaves {} on the newer code of the same deploy; to include them, run `optimus rollback {key} --all`",
            names.join(", ")
        )
    });
    held.into_iter().chain(others).collect()
}

/// Warns about a retry that passes over a newer release, such as one that was aborted while held.
fn outdated_retry(state: &State, workload: &Workload, release: u64) -> Option<String> {
    let row = state.deployments_of(&workload.key).next_back()?;
    let newest = workload.newest;
    (row.trigger == DeploymentTrigger::Retry && row.release == release && release < newest).then(|| {
        format!("retries release {release}, not the newer release {newest}; deploy again to request the newest code")
    })
}

/// Describes the held deployments that stopping a workload will cancel.
pub fn stop_report(state: &State, key: &WorkloadKey) -> Option<ChangeReport> {
    let release = state.held_deployment(state.workload(key)?)?.release;
    let mut removals = vec![format!(
        "cancels the held deployment of release {release}; deploy again to request a new one"
    )];
    removals.extend(rollback::held_with(state, key).iter().map(|other| {
        format!(
            "also cancels the held deployment of {}, from the same deploy",
            other.workload
        )
    }));
    Some(ChangeReport {
        removals,
        ..ChangeReport::default()
    })
}

/// Describes the rollout that a stop has cancelled, given the workload from before the stop.
pub fn cancelled_rollout(state: &State, before: &Workload) -> Option<String> {
    let key = &before.key;
    let next = state
        .workload(key)
        .filter(|row| row.stopped && row.release != before.release)?
        .release;
    let ahead = rollback::ahead_of(state, state.workload(key)?);
    let ahead: Vec<&str> = ahead.iter().map(|key| key.workload.as_str()).collect();
    let mut text = format!(
        "cancels the rollout of release {}, so release {next} will start",
        before.release
    );
    if !ahead.is_empty() {
        text += &format!(
            "; the new code of {} stays, so deploy again or roll that back",
            ahead.join(", ")
        );
    }
    Some(text)
}

/// Warns about each secret value that a release uses again after its rollback.
fn reused_secrets(state: &State, before: &Release, after: &Release) -> Vec<String> {
    let records = state.verdicts_of(&after.key);
    state
        .withheld_secrets(before)
        .filter(|name| after.secrets.get(*name) == records.rolled_back_secrets.get(*name))
        .map(|name| format!("uses the value of secret {name} that was rolled back earlier"))
        .collect()
}

/// Warns about a rollback to a release that a user has rolled back before.
fn undone_rollback(state: &State, workload: &Workload) -> Option<String> {
    let deployment = state.deployments.get(&workload.deployment?)?;
    let release = workload.release;
    let left = state.release_record(&workload.key, release)?.left?;
    let is_rollback =
        deployment.trigger == DeploymentTrigger::Rollback && deployment.release == release;
    (is_rollback && left == crate::state::Departure::Manual).then(|| {
        format!("returns to release {release}, which was rolled back earlier; select another release with `--to`")
    })
}

/// Names the workloads that return with an aborted deployment.
fn aborted_unit(state: &State, workload: &Workload) -> Option<String> {
    let deployment = state
        .deployments
        .get(&workload.deployment?)
        .filter(|row| row.aborted && !row.phase.is_final())?;
    let others = rollback::rolled_back_with(state, deployment).join(", ");
    (!others.is_empty()).then(|| format!("also rolls back {others}, from the same deploy"))
}

/// Warns about a rollback to a release whose deployments all ended before its release command did.
fn unfinished_release_command(state: &State, workload: &Workload) -> Option<String> {
    let deployment = state.deployments.get(&workload.deployment?)?;
    let release = workload.release;
    let attempts = || {
        state
            .deployments_of(&workload.key)
            .filter(|row| row.release == release && row.id != deployment.id)
    };
    let is_unfinished = attempts().any(|row| row.release_step.is_some())
        && attempts().all(|row| !row.prepared && row.phase != DeploymentPhase::Succeeded);
    (is_unfinished && deployment.trigger == DeploymentTrigger::Rollback).then(|| {
        format!("starts release {release}, whose release command did not finish; a rollback does not run it again, but the next deploy or restart does")
    })
}

/// Warns about a rollback to a release whose release command failed.
fn skipped_release_command(state: &State, workload: &Workload) -> Option<String> {
    let deployment = state.deployments.get(&workload.deployment?)?;
    let release = workload.release;
    let verdict = &state.release_record(&workload.key, release)?.verdict;
    let crate::state::Verdict::Rejected { reason, .. } = verdict else {
        return None;
    };
    let has_failed = matches!(**reason, optimus_common::Reason::ReleaseCommand { .. });
    (has_failed && deployment.trigger == DeploymentTrigger::Rollback).then(|| {
        format!("starts release {release}, whose release command failed; a rollback does not run it again, but the next deploy or restart does")
    })
}

/// Describes a workload for which a deploy started no deployment.
pub fn unchanged_report(state: &State, key: &WorkloadKey) -> Option<ChangeReport> {
    let workload = state.workload(key)?;
    match state.held_deployment(workload) {
        Some(held) => deployment_report(state, held),
        None => Some(ChangeReport {
            overrides: overrides(state.release(key, workload.release)?),
            ..ChangeReport::default()
        }),
    }
}

fn secret_changes(before: &Release, after: &Release) -> Vec<SettingChange> {
    let changed = after.secrets.iter().filter_map(|(name, new)| {
        let old = before.secrets.get(name).filter(|old| *old != new)?;
        Some(SettingChange {
            field: format!("secrets.{name}"),
            from: Some(format!("version {old}")),
            to: Some(format!("version {new}")),
        })
    });
    changed.collect()
}

fn changes(before: &WorkloadSpec, after: &WorkloadSpec) -> Vec<SettingChange> {
    let old = comparable_fields(before);
    let new = comparable_fields(after);
    let fields: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let all = fields.into_iter().map(|field| SettingChange {
        field: field.clone(),
        from: old.get(field).cloned(),
        to: new.get(field).cloned(),
    });
    all.filter(|change| change.from != change.to)
        .take(CHANGES_MAX)
        .collect()
}

/// Returns the settings of a spec, with its build and its files, which cannot be edited but do change.
fn comparable_fields(spec: &WorkloadSpec) -> BTreeMap<String, String> {
    let mut table = values(spec);
    table.extend(
        spec.build
            .as_ref()
            .map(|plan| ("build".to_owned(), super::write::build(plan))),
    );
    let mut fields: BTreeMap<String, String> = assignments(spec, &table).into_iter().collect();
    let digests: Vec<String> = spec
        .artifacts()
        .map(|digest| format!("{:.DIGEST_SHOWN$}", digest.to_string()))
        .collect();
    if !digests.is_empty() {
        fields.insert("artifact".into(), inline(&json!(digests.join(" "))));
    }
    fields
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::overrides::Removal;
    use optimus_common::spec::{ImageDeclarations, ParseContext, parse_toml};

    use super::*;

    #[test]
    fn pending_build_removes_only_the_mounts_that_left_the_file() {
        let web = Name::new("web").unwrap();
        let parse = |fields: &str| {
            let context = ParseContext {
                default_project: Some(web.clone()),
                base_dir: "/srv".into(),
                environment: None,
            };
            let text =
                format!("name = 'web'\nimage = 'web:1'\ncontainer.image_volumes = true\n{fields}");
            parse_toml("f", &text, &context).unwrap().spec.workloads[&web].clone()
        };
        let mut before = parse("volumes = ['up at /up']");
        before.set_declarations(ImageDeclarations {
            id: None,
            volumes: vec!["/st".to_owned()],
            health: None,
            resolved: None,
        });
        before.apply_declarations(&web, 1, |_, _| None);
        let mut after = parse("");
        assert_eq!(removals(&before, &after).len(), 2);
        assume_declarations(&web, &before, &mut after);
        assert_eq!(
            removals(&before, &after),
            [Removal::Volume("up at /up".to_owned())]
        );
    }
}
