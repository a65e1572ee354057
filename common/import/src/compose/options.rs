//! Converts the remaining container settings.

use serde_json::json;

use super::paths;
use super::project::{FALSE, Project, Service, flag};
use crate::model::{Severity, field_mut, format_size, parse_size};
use crate::source::Node;

pub(super) fn convert(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    for key in ["read_only", "init", "tty", "stdin_open"] {
        service.set_some(
            &format!("container.{key}"),
            flag(&node.get(key)).filter(|is_on| *is_on),
        );
    }
    // These need no equivalent while they are off.
    ["oom_kill_disable", "use_api_socket"]
        .into_iter()
        .for_each(|key| _ = node.get(key).accept(&FALSE));
    node.get("attach").mark_used(); // It only affects the output of `docker compose up`.
    node.get("ipc").accept(&["private", "shareable"]);
    service.set_some(
        "user",
        node.get("user").read(|user| {
            user.split(':')
                .all(|part| !part.is_empty())
                .then(|| user.to_owned())
        }),
    );
    for group in node
        .get("group_add")
        .items()
        .iter()
        .filter_map(Node::text)
        .filter(|group| !group.is_empty())
    {
        service.push("container.groups", group);
    }
    service.set_some(
        "container.hostname",
        node.get("hostname")
            .text()
            .filter(|name| !name.is_empty() && !name.ends_with('.')),
    );
    // With `build`, `dir` is the build context.
    let workdir = if service.fields.contains_key("build") {
        "container.workdir"
    } else {
        "dir"
    };
    service.set_some(
        workdir,
        node.get("working_dir")
            .read(|dir| dir.starts_with('/').then(|| dir.to_owned())),
    );
    service.set_some(
        "container.shm_size",
        node.get("shm_size")
            .read(parse_size)
            .filter(|bytes| *bytes > 0)
            .map(format_size),
    );
    for entry in node.get("tmpfs").items().iter().filter_map(Node::text) {
        let (path, options) = entry.split_once(':').unwrap_or((&entry, ""));
        add_tmpfs(service, path, options);
    }
    for sysctl in node.get("sysctls").entries() {
        if let Some(value) = sysctl.text() {
            field_mut(&mut service.fields, "container.sysctls")[sysctl.key()] = json!(value);
        }
    }
    network(project, service);
    privileges(project, service);
    ulimits(project, service);
}

pub(super) fn add_tmpfs(service: &mut Service<'_>, path: &str, options: &str) {
    field_mut(&mut service.fields, "container.tmpfs")[paths::join("/", path)] = json!(options);
}

/// Reports a setting that keeps the service from starting until a node has `permission` in its configuration.
pub(super) fn needs_consent(project: &mut Project<'_>, node: &Node<'_>, permission: &str) {
    let why = format!(
        "the service does not start until a node allows this, with `allow = [\"{permission}\"]` under [container] in its node.toml"
    );
    let before = project.imported.lost.len();
    project.note(Severity::Breaks, node, why);
    let imported = &mut project.imported;
    imported
        .consent_notes
        .extend_from_slice(&imported.lost[before..]);
}

fn network(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    for key in ["pid", "ipc"] {
        if node
            .get(key)
            .peek()
            .as_str()
            .is_some_and(|mode| mode.starts_with("service:") || mode.starts_with("container:"))
        {
            let why = "containers cannot share this namespace; run both programs in one service with `sidecars`";
            project.refuse(&node.get(key), why);
        }
    }
    let mode = node.get("network_mode");
    mode.accept(&["bridge", "default", ""]);
    service.set_some(
        "container.network",
        mode.read(|mode| matches!(mode, "host" | "none").then(|| mode.to_owned())),
    );
    let hosts = node.get("extra_hosts");
    let mut pairs = Vec::new();
    if hosts.peek().is_object() {
        for host in hosts.entries() {
            pairs.extend(
                host.items()
                    .iter()
                    .filter_map(Node::text)
                    .map(|address| (host.key().to_owned(), address)),
            );
        }
    } else {
        let split = |text: &str| {
            text.split_once('=')
                .or(text.split_once(':'))
                .map(|(name, address)| (name.to_owned(), address.to_owned()))
        };
        pairs.extend(hosts.items().iter().filter_map(|item| item.read(split)));
    }
    for (name, address) in pairs {
        service.push(
            "container.extra_hosts",
            format!("{name}:{}", address.trim_matches(['[', ']'])),
        );
    }
}

fn privileges(project: &mut Project<'_>, service: &mut Service<'_>) {
    let node = service.node.clone();
    let is_privileged = flag(&node.get("privileged")) == Some(true);
    if is_privileged {
        service.set("container.privileged", true);
        needs_consent(project, &node.get("privileged"), "privileged");
    }
    if node.get("pid").accept(&["host"]) {
        service.set("container.host_pid", true);
        needs_consent(project, &node.get("pid"), "host-pid");
    }
    for device in node.get("devices").items() {
        if super::gpus::is_cdi_name(&device) {
            continue;
        }
        let long = || {
            let source = device.get("source").text()?;
            let target = device
                .get("target")
                .text()
                .unwrap_or_else(|| source.clone());
            Some(format!(
                "{source}:{target}:{}",
                device
                    .get("permissions")
                    .text()
                    .unwrap_or_else(|| "rwm".into())
            ))
        };
        if let Some(mapping) = device
            .read(|text| text.starts_with('/').then(|| text.to_owned()))
            .or_else(long)
        {
            service.push("container.host_devices", mapping);
            needs_consent(project, &node.get("devices"), "devices");
        } else {
            project.report_as(
                Severity::Breaks,
                &device,
                "only device paths and NVIDIA GPUs are supported",
            );
        }
    }
    let capability = |name: &str| Some(name.to_uppercase().replace("CAP_", ""));
    for item in node.get("cap_add").items() {
        match item.read(capability) {
            Some(all) if all == "ALL" => project.note(
                Severity::Breaks,
                &item,
                "`ALL` is not supported; list the capabilities",
            ),
            Some(name) => {
                service.push("container.capabilities", name);
                let why = "the service does not start until a node allows these, with `capabilities` under [container] in its node.toml";
                project.note(Severity::Breaks, &node.get("cap_add"), why);
            }
            None => {}
        }
    }
    for name in node
        .get("cap_drop")
        .items()
        .iter()
        .filter_map(|item| item.read(capability))
    {
        service.push("container.drop_capabilities", name);
    }
    let mut gains_privileges = true;
    for item in node.get("security_opt").items() {
        match item.text().unwrap_or_default().replacen('=', ":", 1).as_str() {
            "no-new-privileges" | "no-new-privileges:true" => gains_privileges = false,
            "no-new-privileges:false" => {}
            option if is_privileged && option.ends_with(":unconfined") => {}
            option if option.starts_with("label:") => project.note(Severity::Detail, &item, "SELinux labels are not changed"),
            _ => project.note(Severity::Breaks, &item, "the engine's default seccomp and AppArmor profiles apply; only `privileged` lifts them"),
        }
    }
    service.set_some("container.new_privileges", gains_privileges.then_some(true));
}

fn ulimits(project: &mut Project<'_>, service: &mut Service<'_>) {
    for ulimit in service.node.get("ulimits").entries() {
        let pair = || {
            Some(json!([
                ulimit.get("soft").parse::<i64>()?,
                ulimit.get("hard").parse::<i64>()?
            ]))
        };
        match ulimit.parse::<i64>().map(|both| json!(both)).or_else(pair) {
            Some(value) => {
                field_mut(&mut service.fields, "container.ulimits")[ulimit.key()] = value
            }
            None => project.report(
                &ulimit,
                "skipped, because it needs one number, or both `soft` and `hard`",
            ),
        }
    }
}
