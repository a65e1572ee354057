//! Reads Fly.io's `fly.toml`, whose process groups share one image and one set of variables.

use serde_json::Value;

use super::document::{is_blank, scalar, take, take_entries, take_list, take_text};
use super::{Declaration, Workload, health_path};
use crate::variables;

/// The process group of a file that lists none.
const DEFAULT_GROUP: &str = "app";
/// The port of a service that names none.
const DEFAULT_PORT: u16 = 8080;
/// The keys of a service that configure Fly's proxy.
const PROXY_KEYS: &str = "processes protocol ports force_https concurrency tcp_checks auto_stop_machines \
    auto_start_machines min_machines_running";

pub(super) fn read(file: &mut Value, declared: &mut Declaration) -> Result<(), String> {
    read_build(take(file, "build"), declared);
    let mut deploy = take(file, "deploy");
    declared.release = take_text(&mut deploy, "release_command");
    declared.skip_rest("deploy.", &deploy, "");

    let mut workloads = read_groups(file, declared);
    let mut services = take_list(file, "http_service");
    for service in take_list(file, "services") {
        match is_http(&service) {
            true => services.push(service),
            false if !services.is_empty() && service["internal_port"].is_null() => {}
            false => declared.skip("services without HTTP"),
        }
    }
    for service in &mut services {
        read_service(service, &mut workloads, declared);
    }
    // Without a service, the application has no public address, but others may still connect to it.
    let has_service = workloads.iter().any(|one| one.listens == Some(true));
    for (position, workload) in workloads.iter_mut().enumerate() {
        workload.settings.is_private = workload.listens.is_none();
        if has_service || position > 0 {
            workload.listens.get_or_insert(false);
        }
    }
    workloads.sort_by_key(|one| (one.listens != Some(true), one.name != DEFAULT_GROUP));

    for (name, check) in take_entries(file, "checks") {
        let is_checked = |one: &&mut Workload| {
            let port = scalar(&check["port"]).and_then(|port| variables::port(&port));
            applies(&check, one) && one.port.is_some() && one.port == port
        };
        match (workloads.iter_mut().find(is_checked), check_path(&check)) {
            (Some(one), Some(path)) => _ = one.settings.health_path.get_or_insert(path),
            _ => declared.skip(format!("checks.{name}")),
        }
    }
    for mut mount in [take_list(file, "mounts"), take_list(file, "mount")].concat() {
        if is_blank(&mount) {
            continue;
        }
        let path = take_text(&mut mount, "destination").ok_or("a mount has no `destination`")?;
        for workload in workloads.iter_mut().filter(|one| applies(&mount, one)) {
            if workload.settings.disk.replace(path.clone()).is_some() {
                return Err(format!("process {:?} has two mounts", workload.name));
            }
        }
    }
    let own_host = format!("{}.fly.dev", take_text(file, "app").unwrap_or_default());
    for (name, value) in take_entries(file, "env") {
        let Some(value) = scalar(&value) else {
            declared.skip(name);
            continue;
        };
        for workload in &mut workloads {
            declared.take_value(workload, &name, &value, &own_host);
        }
    }
    declared.workloads = workloads;
    declared.skip_rest("", file, "primary_region console_command");
    Ok(())
}

fn read_build(mut build: Value, declared: &mut Declaration) {
    declared.dockerfile = take_text(&mut build, "dockerfile");
    if let Some(stage) = take_text(&mut build, "build-target") {
        declared.image_settings.push(("build.target".into(), stage));
    }
    for (name, value) in take_entries(&mut build, "args") {
        let key = format!("build.args.{name}");
        match scalar(&value).filter(|_| variables::is_valid(&name)) {
            Some(value) => declared.image_settings.push((key, value)),
            None => declared.skip(key),
        }
    }
    declared.skip_rest("build.", &build, "");
}

/// Returns the process groups, the default one first.
fn read_groups(file: &mut Value, declared: &mut Declaration) -> Vec<Workload> {
    let group = |(name, command): (String, Value)| Workload {
        name,
        run: scalar(&command).filter(|run| !run.trim().is_empty()),
        ..Workload::default()
    };
    let entries = take_entries(file, "processes");
    let mut groups: Vec<Workload> = entries.into_iter().map(group).collect();
    if groups.is_empty() {
        groups.push(group((DEFAULT_GROUP.into(), Value::Null)));
    }
    groups.sort_by_key(|one| !matches!(one.name.as_str(), DEFAULT_GROUP | "web"));
    let experimental = take(file, "experimental");
    declared.skip_rest("experimental.", &experimental, "auto_rollback");
    groups
}

/// Returns whether a service is published as a web site.
fn is_http(service: &Value) -> bool {
    let mut ports = service["ports"].as_array().into_iter().flatten();
    ports.any(|port| {
        let mut handlers = port["handlers"].as_array().into_iter().flatten();
        handlers.any(|handler| handler == "http")
            || matches!(scalar(&port["port"]).as_deref(), Some("80" | "443"))
    })
}

fn read_service(service: &mut Value, workloads: &mut [Workload], declared: &mut Declaration) {
    let port = take_text(service, "internal_port").and_then(|port| variables::port(&port));
    let checks = [
        take_list(service, "checks"),
        take_list(service, "http_checks"),
    ];
    let mut paths = checks.iter().flatten().filter_map(check_path);
    let path = paths.next();
    for other in paths.filter(|other| Some(other) != path.as_ref()) {
        declared.skip(format!("the check of {other}"));
    }
    // A service that names no group belongs to the default one. Older files name `app` even if there is no such group.
    let named = workloads.iter().position(|one| applies(service, one));
    let workload = &mut workloads[named.unwrap_or(0)];
    let known_port = *workload.port.get_or_insert(port.unwrap_or(DEFAULT_PORT));
    match port.filter(|port| *port != known_port) {
        Some(port) => declared.skip(format!("port {port}")),
        None => workload.settings.health_path = workload.settings.health_path.take().or(path),
    }
    workload.listens = Some(true);
    declared.skip_rest("services.", service, PROXY_KEYS);
}

fn check_path(check: &Value) -> Option<String> {
    health_path(check["path"].as_str()?)
}

/// Returns whether a section applies to a process group. One that names none applies to all.
fn applies(section: &Value, workload: &Workload) -> bool {
    let groups = section["processes"].as_array();
    groups.is_none_or(|groups| {
        groups.is_empty() || groups.iter().any(|group| *group == *workload.name)
    })
}
