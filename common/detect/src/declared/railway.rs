//! Reads Railway's `railway.toml` or `railway.json`, which describes one service.

use serde_json::Value;

use super::document::{scalar, take, take_entries, take_list, take_text};
use super::{Declaration, Workload, health_path};

pub(super) fn read(file: &mut Value, declared: &mut Declaration) -> Result<(), String> {
    let mut environments = take(file, "environments");
    let mut production = take(&mut environments, "production");
    let [mut build, mut deploy] = ["build", "deploy"].map(|section| {
        let overrides = take_entries(&mut production, section);
        let entries = take_entries(file, section).into_iter().chain(overrides);
        Value::Object(entries.collect())
    });
    declared.dockerfile = take_text(&mut build, "dockerfilePath");
    declared.build_command = take_text(&mut build, "buildCommand");
    let release = take_list(&mut deploy, "preDeployCommand");
    let release: Vec<String> = release.iter().filter_map(scalar).collect();
    declared.release = Some(release.join(" && ")).filter(|line| !line.trim().is_empty());

    let mut workload = Workload {
        name: "job".into(),
        run: take_text(&mut deploy, "startCommand"),
        ..Workload::default()
    };
    let settings = &mut workload.settings;
    settings.disk = take_text(&mut deploy, "requiredMountPath");
    settings.schedule = take_text(&mut deploy, "cronSchedule");
    if settings.schedule.is_some() {
        workload.listens = Some(false);
    } else if let Some(path) = take_text(&mut deploy, "healthcheckPath") {
        settings.health_path = health_path(&path);
        workload.listens = Some(true);
    }
    declared.workloads.push(workload);

    declared.skip_rest("build.", &build, "builder");
    declared.skip_rest("deploy.", &deploy, "runtime region");
    declared.skip_rest("environments.", &environments, "");
    declared.skip_rest("", file, "$schema");
    Ok(())
}
