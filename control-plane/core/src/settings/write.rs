//! Converts a spec back to the values of a project file. This is the inverse of the project file's parser.

use optimus_common::Name;
use optimus_common::spec::backup::NO_BACKUP_LABEL;
use optimus_common::spec::build::BuildPlan;
use optimus_common::spec::build::toolchains::required_tool;
use optimus_common::spec::database::{self, Database, DatabaseDriver, SERVICE_KEYS};
use optimus_common::spec::network::IngressPolicy;
use optimus_common::spec::{
    Autoscale, BackupPolicy, Check, CommandLine, ConfigFile, Container, ContainerNetwork,
    CountOrPercent, Io, Kind, MIN_READY_UNCHECKED, Mount, MountSource, OnChange, Placement,
    PortProtocol, Probe, RunPolicy, Schedule, UpdatePolicy, WorkloadSpec, parse_line,
};
use serde_json::{Map, Value, json};

/// Returns the workload's table in a project file. Build output and uploaded files have no syntax, and are left out.
pub fn values(spec: &WorkloadSpec) -> Map<String, Value> {
    match &spec.database {
        Some(database) => database_values(spec, database),
        None => workload_values(spec),
    }
}

fn workload_values(spec: &WorkloadSpec) -> Map<String, Value> {
    let sections = [
        program(spec),
        limits(spec),
        network(spec),
        lifecycle(spec),
        runtime(spec),
        placement(&spec.placement),
    ];
    sections.into_iter().flat_map(entries).collect()
}

/// Returns a database's table, without what the parser adds to it.
fn database_values(spec: &WorkloadSpec, database: &Database) -> Map<String, Value> {
    let mut written = spec.clone();
    let constraints = &mut written.placement.constraints;
    constraints.retain(|rule| required_tool(rule) != Some(database.engine.facts().name));
    let policy = written.backup.as_mut();
    if let Some(test) = policy.and_then(|policy| policy.restore_test.as_mut()) {
        test.check
            .take_if(|check| check.argv() == database::command(&["check"]));
    }
    let mut table = workload_values(&written);
    // What a database's policy omits has a default, so it must be turned off explicitly.
    let backup = table.remove("backup").map_or(json!(false), |policy| {
        with(
            json!({ "continuous": false, "restore_test": false, "schedule": false }),
            policy,
        )
    });
    table.retain(|key, _| SERVICE_KEYS.contains(&key.as_str()));
    if database.driver != Some(DatabaseDriver::Container) {
        table.retain(|key, _| key != "image" && key != "container");
    }
    table.extend(entries(json!({
        "engine": database.engine,
        "version": database.version,
        "driver": database.driver,
        "settings": database.settings,
        "extensions": database.extensions,
        "standby": spec.has_standby().then_some(true),
        "size": text(spec.placement.sizes.values().next().copied()),
        "backup": backup,
    })));
    table
}

/// Returns the entries of a table that have a value.
fn entries(table: Value) -> Map<String, Value> {
    let Value::Object(mut entries) = table else {
        return Map::new();
    };
    entries.retain(|_, value| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(children) => !children.is_empty(),
        _ => true,
    });
    entries
}

/// Returns `table` without the entries that are empty or equal those of `defaults`.
fn without(table: Value, defaults: Value) -> Value {
    let mut entries = entries(table);
    entries.retain(|key, value| defaults.get(key) != Some(&*value));
    Value::Object(entries)
}

fn compact(table: Value) -> Value {
    Value::Object(entries(table))
}

/// Returns `table` with the entries of `changes` in place of its own.
fn with(mut table: Value, changes: Value) -> Value {
    if let (Some(table), Value::Object(changes)) = (table.as_object_mut(), changes) {
        table.extend(changes);
    }
    compact(table)
}

fn table<K: ToString>(entries: impl Iterator<Item = (K, Value)>) -> Value {
    entries
        .map(|(key, value)| (key.to_string(), value))
        .collect()
}

fn text(value: Option<impl ToString>) -> Value {
    json!(value.map(|value| value.to_string()))
}

/// Writes a command as one line if that parses back to the same command.
fn command(run: &CommandLine) -> Value {
    let line = run.display();
    if parse_line(&line).as_ref() == Ok(run) {
        json!(line)
    } else {
        json!(run.argv())
    }
}

fn program(spec: &WorkloadSpec) -> Value {
    let dockerfile = spec
        .build
        .as_ref()
        .and_then(|plan| plan.dockerfile.as_ref());
    json!({
        "run": command(&spec.run),
        "image": spec.container().filter(|_| dockerfile.is_none()).map(|found| &found.image),
        "build": compact(json!({ "dockerfile": dockerfile })),
        "container": spec.container().map(container),
        "dir": spec.dir,
        "env": spec.env,
        "build_variables": spec.runtime.build_variables,
        "user": spec.user,
        "secrets": spec.secrets,
        "labels": (spec.labels.iter())
            .filter(|(name, _)| *name != NO_BACKUP_LABEL)
            .map(|(name, value)| (name.clone(), json!(value)))
            .collect::<Map<_, _>>(),
    })
}

/// Writes a build for comparison only, because a detected plan has more detail than a project file.
pub(super) fn build(plan: &BuildPlan) -> Value {
    let tools = plan.tools.iter().map(|tool| match &tool.version {
        Some(version) => format!("{} {version}", tool.name),
        None => tool.name.clone(),
    });
    compact(json!({
        "language": plan.language,
        "tools": tools.collect::<Value>(),
        "steps": plan.steps.iter().map(|step| command(&step.run)).collect::<Value>(),
        "dockerfile": plan.dockerfile,
        "dockerfile_inline": plan.dockerfile_inline,
        "target": plan.target,
        "env": plan.env,
        "secrets": plan.secrets,
        "exclude": plan.exclude,
        "caches": plan.caches.is_empty().then_some(false),
        "network": plan.network,
        "timeout": plan.timeout,
        "cpu": plan.cpu,
        "memory": plan.memory.to_string(),
    }))
}

fn container(container: &Container) -> Value {
    let ports = container
        .ports
        .iter()
        .map(|(name, port)| match container.protocols.get(name) {
            None => (name, json!(port)),
            Some(PortProtocol::Udp) => (name, json!(format!("{port}/udp"))),
            Some(PortProtocol::TcpAndUdp) => (name, json!(format!("{port}/tcp+udp"))),
        });
    let network = match &container.network {
        ContainerNetwork::Named(name) => json!(name),
        ContainerNetwork::Service(owner) => json!(format!("service:{owner}")),
        other => json!(other),
    };
    let ulimits = container
        .ulimits
        .iter()
        .map(|(name, limit)| (name, json!([limit.soft, limit.hard])));
    let changes = json!({
        "image": null,
        "protocols": null,
        "explicit_stop_signal": null,
        "declared": null,
        "resolved": null,
        "options": null,
        "shm_size": text(container.options.shm_size),
        "network": network,
        "ports": table(ports),
        "ulimits": table(ulimits),
        "mounts": container.mounts.iter().map(mount).collect::<Value>(),
    });
    without(
        with(with(json!(container), json!(container.options)), changes),
        json!(Container::from_image("")),
    )
}

fn mount(mount: &Mount) -> String {
    let source = match &mount.source {
        MountSource::Path(source) | MountSource::Volume(source) => source,
        MountSource::Upload(upload) => &upload.path,
    };
    let mode = if mount.read_only { ":ro" } else { "" };
    format!("{source}:{}{mode}", mount.target)
}

fn limits(spec: &WorkloadSpec) -> Value {
    let resources = &spec.resources;
    let memory = if resources.memory_request == resources.memory_limit {
        resources.memory_limit.to_string()
    } else {
        format!("{}..{}", resources.memory_request, resources.memory_limit)
    };
    let cpu = match resources.cpu_request {
        Some(_) => json!(resources.cpu_range().to_string()),
        None => json!(resources.cpu),
    };
    let replicas = match &spec.autoscale {
        Some(policy) => json!(format!("{}..{}", policy.min, policy.max)),
        None => json!(spec.replicas),
    };
    let autoscale = spec.autoscale.as_ref().map(|policy| {
        let defaults = Autoscale {
            cpu: None,
            ..Autoscale::new(policy.min, policy.max)
        };
        without(json!(policy), json!(defaults))
    });
    let logs =
        json!({ "size": spec.logs.size.to_string(), "age": spec.logs.age, "mask": spec.logs.mask });
    let all = json!({
        "replicas": replicas,
        "autoscale": autoscale,
        "cpu": cpu,
        "memory": memory,
        "pids": resources.pids,
        "io": io(&resources.io),
        "logs": without(logs, json!({ "size": "32M", "mask": true })),
    });
    without(all, json!({ "pids": 512 }))
}

fn io(io: &Io) -> Value {
    with(
        json!(io),
        json!({ "read": text(io.read), "write": text(io.write) }),
    )
}

fn network(spec: &WorkloadSpec) -> Value {
    let network = &spec.network;
    let number = |fixed: Option<u16>| fixed.map_or(json!("auto"), Value::from);
    let ports = match spec.ports.as_slice() {
        [port] if port.name.as_str() == "http" => json!({ "port": number(port.fixed) }),
        ports => {
            json!({ "ports": table(ports.iter().map(|port| (&port.name, number(port.fixed)))) })
        }
    };
    let expose = match network.expose.as_slice() {
        [only] if only.name.as_str() == "main" => json!(only.port),
        ports => table(ports.iter().map(|port| (&port.name, json!(port.port)))),
    };
    let grants = network.allow_from.iter().map(|grant| {
        let names = std::iter::once(&grant.project)
            .chain(&grant.environment)
            .chain(&grant.workload);
        names.map(Name::as_str).collect::<Vec<_>>().join("/")
    });
    let ingress = &network.ingress;
    let limits = json!({
        "max_body": text(ingress.max_body),
        "redirect_from": ingress.redirect_from.iter().map(ToString::to_string).collect::<Value>(),
        "rate_limit": text(ingress.rate_limit),
        "path_limits": ingress.path_limits.iter().map(|(path, limit)| (path.clone(), limit.to_string())).collect::<Value>(),
    });
    let rest = json!({
        "expose": expose,
        "all_ports": network.all_ports.then_some(true),
        "aliases": network.aliases,
        "allow_from": grants.collect::<Value>(),
        "domain": network.domains.iter().map(ToString::to_string).collect::<Value>(),
        "publish": network.publish,
        "open_ports": network.open_ports,
        "ingress": without(with(json!(ingress), limits), json!(IngressPolicy::default())),
    });
    with(ports, rest)
}

fn lifecycle(spec: &WorkloadSpec) -> Value {
    let has_ports = !spec.ports.is_empty() || !spec.network.expose.is_empty();
    let health = match &spec.health.readiness {
        Some(readiness) if readiness.is_default() => Value::Null,
        Some(readiness) => probe(readiness),
        None if spec.kind == Kind::Service && has_ports => json!("none"),
        None => Value::Null,
    };
    let names_signal = spec
        .container()
        .is_some_and(|found| found.explicit_stop_signal);
    let stop_defaults = json!({ "signal": (!names_signal).then_some("TERM"), "grace": "10s" });
    let restart_defaults = json!({ "delay": "1s", "delay_max": "1m", "reset_after": "1m" });
    let release = spec.update.release.as_ref();
    let runs = spec.runs.as_ref().map(|runs| {
        without(
            json!(runs),
            json!(RunPolicy::default_for(spec.schedule.as_ref())),
        )
    });
    json!({
        "health": health,
        "liveness": spec.health.liveness.as_ref().map(probe),
        "restart": without(json!(spec.restart), restart_defaults),
        "stop": without(json!(spec.stop), stop_defaults),
        "update": update(spec),
        "after": spec.update.after,
        "release_command": release.map(|step| {
            let table = json!({ "run": command(&step.run), "timeout": step.timeout, "rehearse": step.rehearse, "lock_limit": step.lock_limit });
            without(table, json!({ "rehearse": false, "lock_limit": null }))
        }),
        "disconnect": spec.disconnect,
        "schedule": spec.schedule.as_ref().map(schedule),
        "timeout": spec.timeout,
        "runs": runs,
        "backup": (spec.backup.as_deref().map(backup))
            .or(spec.labels.contains_key(NO_BACKUP_LABEL).then_some(json!(false))),
    })
}

fn probe(probe: &Probe) -> Value {
    let check = match &probe.check {
        Check::Http { path } => json!({ "http": path }),
        Check::Https { path } => json!({ "https": path }),
        Check::Tcp => json!({ "tcp": true }),
        Check::Grpc { service } => json!({ "grpc": service }),
        Check::Command { argv } => json!({ "command": argv }),
    };
    let omitted = json!({
        "check": probe.check,
        "interval": "2s",
        "timeout": "1s",
        "grace": "10s",
        "healthy_after": 1,
        "unhealthy_after": 3,
        "connect_only": true,
    });
    with(without(json!(probe), omitted), check)
}

fn update(spec: &WorkloadSpec) -> Value {
    let amount = |amount| match amount {
        CountOrPercent::Count(count) => json!(count),
        CountOrPercent::Percent(percent) => json!(format!("{percent}%")),
    };
    let write = |policy: &UpdatePolicy| {
        let changes = json!({
            "after": null,
            "release": null,
            "max_surge": policy.max_surge.map(amount),
            "max_unavailable": policy.max_unavailable.map(amount),
            "canary": amount(policy.canary),
        });
        with(json!(policy), changes)
    };
    let mut defaults = UpdatePolicy::default();
    if spec.health.readiness.is_none() {
        defaults.min_ready = MIN_READY_UNCHECKED;
    }
    without(write(&spec.update), write(&defaults))
}

fn schedule(schedule: &Schedule) -> Value {
    without(json!(schedule), json!(Schedule::from_cron("")))
}

/// `keep` is always written, so that changing one of its counts does not reset the others.
pub fn backup(policy: &BackupPolicy) -> Value {
    let timing = policy.schedule.as_ref().map(schedule).unwrap_or_default();
    let no_counts = json!({ "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0, "yearly": 0 });
    let restore_test = policy.restore_test.as_ref().map(|test| {
        with(
            json!(test),
            json!({ "check": test.check.as_ref().map(command) }),
        )
    });
    let changes = json!({
        "schedule": timing["cron"],
        "timezone": timing["timezone"],
        "jitter": timing["jitter"],
        "missed": timing["missed"],
        "keep": without(json!(policy.keep), no_counts),
        "pre": policy.pre.as_ref().map(command),
        "post": policy.post.as_ref().map(command),
        "dump": policy.dump.as_ref().map(command),
        "load": policy.load.as_ref().map(command),
        "copies_to": null,
        "secondary_destinations": policy.secondary_destinations,
        "drill": null,
        "restore_test": restore_test,
        "rate": text(policy.rate),
        "io": io(&policy.io),
    });
    without(
        with(json!(policy), changes),
        json!({ "consistency": "frozen" }),
    )
}

fn runtime(spec: &WorkloadSpec) -> Value {
    let runtime = &spec.runtime;
    let sidecars = runtime.sidecars.iter().map(|sidecar| {
        let ready = sidecar.ready.as_ref().map(command);
        (
            &sidecar.name,
            compact(json!({ "run": command(&sidecar.run), "ready": ready })),
        )
    });
    let alerts = spec.monitoring.alerts.iter().map(|(name, rule)| {
        (
            name,
            if rule.disabled {
                json!(false)
            } else {
                json!(rule)
            },
        )
    });
    json!({
        "actions": table(runtime.actions.iter().map(|(name, run)| (name, command(run)))),
        "sidecars": table(sidecars),
        "before": runtime.before.iter().map(command).collect::<Value>(),
        "before_stop": runtime.before_stop.as_ref().map(command),
        "after_stop": runtime.after_stop.as_ref().map(command),
        "sandbox": runtime.sandbox,
        "files": table(runtime.files.iter().map(|(name, found)| (name, file(found)))),
        "identity": runtime.identity,
        "metrics": spec.monitoring.metrics,
        "alerts": table(alerts),
    })
}

fn file(file: &ConfigFile) -> Value {
    let on_change = match file.on_change {
        OnChange::Restart => None,
        OnChange::Nothing => Some("nothing"),
        OnChange::Hup => Some("HUP"),
        OnChange::Usr1 => Some("USR1"),
        OnChange::Usr2 => Some("USR2"),
    };
    compact(json!({
        "text": file.template,
        "at": file.at,
        "variables": file.variables.then_some(true),
        "on_change": on_change,
    }))
}

fn placement(placement: &Placement) -> Value {
    let changes = json!({
        "given": null,
        "shared": null,
        "sizes": null,
        "mounts": null,
        "file_mounts": null,
        "disk": text((placement.disk.0 > 0).then_some(placement.disk)),
        "volumes": placement.volume_entries(),
    });
    without(with(json!(placement), changes), json!(Placement::default()))
}
