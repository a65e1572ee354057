//! Validation of specs from any source.

use std::collections::BTreeMap;

use super::FieldError;
use super::build::BuildPlan;
use super::error::printable;
use super::placement::{Placement, RULES_MAX};
use super::types::*;
use crate::ids::Name;
use crate::time::{SPAN_MAX, Span};
use crate::units::{Bytes, Millicores};

const SIGNALS: [&str; 6] = ["TERM", "INT", "QUIT", "HUP", "USR1", "USR2"];
/// Maximum length of one value, such as an argument, a variable or a path.
const TEXT_MAX: usize = 64 << 10;
const LIST_MAX: usize = 1000;
/// Minimum memory limit. Below this, not even a shell starts.
const MEMORY_MIN: Bytes = Bytes::mib(1);
const LOG_MIN: Bytes = Bytes(64 << 10);
/// Minimum I/O rate. Below this, a program does not even load.
const IO_MIN: Bytes = Bytes(64 << 10);
/// Maximum length of an HTTP check's path.
const PATH_MAX: usize = 2048;
/// Maximum number of host ports, of exposed ports and of published ports.
pub(super) const PORTS_MAX: usize = 32;

/// Validates a project and returns all errors, with JSON pointers into its JSON form.
pub fn check(project: &ProjectSpec) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (name, spec) in &project.workloads {
        errors.extend(
            check_workload(spec)
                .into_iter()
                .map(|violation| to_field_error(name, spec, &violation.field, violation.message)),
        );
        if let Some(message) = super::database::name_error(name, spec) {
            errors.push(to_field_error(name, spec, &["database".into()], message));
        }
        if let Some(key) = spec.network.ingress.unread_page() {
            let message = format!(
                "the file of `ingress.{key}` was not loaded; deploy with the `optimus` CLI, or use `html`"
            );
            errors.push(to_field_error(
                name,
                spec,
                &["ingress".into(), key.into()],
                message,
            ));
        }
        for (file, _) in spec
            .runtime
            .files
            .iter()
            .filter(|(_, file)| file.is_unread())
        {
            errors.push(to_field_error(
                name,
                spec,
                &["files".into(), file.clone()],
                "the template file was not loaded; only the `optimus` CLI can read template files"
                    .into(),
            ));
        }
        for upload in spec
            .container()
            .into_iter()
            .flat_map(super::Container::uploads)
            .filter(|upload| upload.digest.is_none())
        {
            let message = format!(
                "`{}` was not uploaded; run `optimus deploy` in the project's directory",
                printable(&upload.path)
            );
            errors.push(to_field_error(
                name,
                spec,
                &["container".into(), "mounts".into()],
                message,
            ));
        }
        if let Some(message) = dependency_cycle_error(&project.workloads, name) {
            errors.push(to_field_error(name, spec, &["after".to_owned()], message));
        }
    }
    errors
}

/// Returns an error message if the workload depends on itself through `after`, directly or through other workloads in
/// the file.
pub(super) fn dependency_cycle_error(
    workloads: &BTreeMap<Name, WorkloadSpec>,
    name: &Name,
) -> Option<String> {
    let path = super::update::find_after_cycle(
        |name| {
            workloads
                .get(name)
                .map_or(&[], |spec| spec.update.after.as_slice())
        },
        name,
    )?;
    let path: Vec<&str> = path.iter().map(Name::as_str).collect();
    Some(format!(
        "`after` has a dependency cycle: {}",
        path.join(" after ")
    ))
}

fn to_field_error(
    workload: &Name,
    spec: &WorkloadSpec,
    field: &[String],
    message: String,
) -> FieldError {
    let mut pointer = format!("/workloads/{workload}");
    for key in json_path(spec, &super::stored_names::stored_path(field)) {
        pointer.push('/');
        pointer.push_str(&key.replace('~', "~0").replace('/', "~1"));
    }
    FieldError { pointer, message }
}

/// Maps a field's path in the project file to its path in the JSON form of [`WorkloadSpec`].
fn json_path(spec: &WorkloadSpec, field: &[String]) -> Vec<String> {
    let keys: Vec<&str> = field.iter().map(String::as_str).collect();
    let port = |name: &str| {
        spec.ports
            .iter()
            .rposition(|p| p.name.as_str() == name)
            .map(|at| at.to_string())
    };
    let mapped: Vec<String> = match keys.as_slice() {
        ["after"] => vec!["update".into(), "after".into()],
        ["release_command", ..] => vec!["update".into(), "release".into()],
        ["sidecars", name, rest @ ..] => {
            let at = spec
                .runtime
                .sidecars
                .iter()
                .position(|sidecar| sidecar.name.as_str() == *name)
                .map(|at| at.to_string());
            ["inside".into(), "sidecars".into()]
                .into_iter()
                .chain(at)
                .chain(rest.iter().map(|k| (*k).to_owned()))
                .collect()
        }
        [
            "actions" | "before" | "before_stop" | "after_stop" | "sandbox" | "sidecars"
            | "identity" | "files" | "env_references" | "build_variables",
            ..,
        ] => ["inside".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["expose", name] => {
            let at = spec
                .network
                .expose
                .iter()
                .rposition(|port| port.name.as_str() == *name)
                .map(|at| at.to_string());
            ["network".into(), "expose".into()]
                .into_iter()
                .chain(at)
                .collect()
        }
        ["domain", ..] => ["network".into(), "domains".into()]
            .into_iter()
            .chain(field[1..].iter().cloned())
            .collect(),
        [
            "expose" | "allow_from" | "publish" | "open_ports" | "ingress",
            ..,
        ] => ["network".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["version" | "settings" | "extensions" | "driver", ..] => ["database".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["image"] => vec!["driver".into(), "container".into(), "image".into()],
        ["container", ..] => ["driver".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["cpu" | "pids"] => vec!["resources".into(), keys[0].into()],
        ["io", ..] => ["resources".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["memory"] => vec!["resources".into(), "memory_limit".into()],
        [top, ..] if PLACEMENT_KEYS.contains(top) => ["placement".to_owned()]
            .into_iter()
            .chain(field.iter().cloned())
            .collect(),
        ["ports", name, ..] => ["ports".into()].into_iter().chain(port(name)).collect(),
        ["health" | "liveness", rest @ ..] => {
            let probe = if keys[0] == "health" {
                "readiness"
            } else {
                "liveness"
            };
            let rest: &[&str] = match rest {
                ["http"] => &["check", "http", "path"],
                ["https"] => &["check", "https", "path"],
                ["grpc"] => &["check", "grpc", "service"],
                ["command"] => &["check", "command", "argv"],
                rest => rest,
            };
            ["health", probe]
                .iter()
                .chain(rest)
                .map(|k| (*k).to_owned())
                .collect()
        }
        _ => field.to_vec(),
    };
    mapped
}

/// The top-level file keys that are nested under `placement` in the spec.
const PLACEMENT_KEYS: [&str; 12] = [
    "constraints",
    "affinity",
    "anti_affinity",
    "spread",
    "distinct_hosts",
    "exclusive",
    "pool",
    "priority",
    "disk",
    "devices",
    "volumes",
    "arch",
];

/// Returns warnings about settings that are valid but probably unintended.
pub(super) fn warnings(name: &Name, spec: &WorkloadSpec) -> Vec<String> {
    let mut notes = super::env_references::warnings(name, spec);
    notes.extend(super::monitoring::warnings(name, spec));
    notes.extend(super::backup::warnings::archiving_off(name, spec));
    notes.extend(super::backup::warnings::schedule_mismatch(name, spec));
    notes.extend(spec.overlap_warning(name));
    let may_have_several = spec
        .autoscale
        .as_ref()
        .map(|policy| policy.max)
        .or(spec.replicas)
        .is_some_and(|count| count > 1);
    if let Some(port) = spec
        .ports
        .iter()
        .find_map(|p| p.fixed)
        .filter(|_| may_have_several)
    {
        notes.push(format!("{name}: port {port} is fixed, so each replica needs its own node; `port = \"auto\"` has no such limit"));
    }
    let placement_spec = &spec.placement;
    let unshared = placement_spec
        .volumes
        .iter()
        .find(|name| !placement_spec.shared.contains(name))
        .filter(|_| spec.kind == Kind::Service);
    if let Some(volume) = unshared.filter(|_| may_have_several) {
        notes.push(format!(
            "{name}: volume {volume} can be used by only one replica at a time; set `volumes = [\"shared {volume}\"]` to share it"
        ));
    }
    if spec.run.display().contains(['\u{a0}', '\u{202f}']) {
        notes.push(format!("{name}: `run` contains a no-break space, which does not separate arguments; replace it with a plain space"));
    }
    if spec.update.deadline < spec.update.min_ready {
        notes.push(format!("{name}: `update.deadline` is shorter than `update.min_ready`, so no deployment can succeed"));
    }
    notes
}

/// A violated validation rule.
pub(super) struct Violation {
    /// The field's path in the project file, such as `["health", "interval"]`.
    pub field: Vec<String>,
    /// Whether the error is about the key instead of the value.
    pub is_key_error: bool,
    pub message: String,
}

/// Validates one workload and returns all violations.
pub(super) fn check_workload(spec: &WorkloadSpec) -> Vec<Violation> {
    let mut rules = Validator(Vec::new());
    let WorkloadSpec {
        kind,
        driver,
        run,
        artifact,
        dir,
        env,
        user,
        replicas,
        ports,
        network: _,
        resources,
        health,
        restart,
        stop,
        update,
        logs,
        secrets,
        secret_values,
        runtime: _,
        labels,
        placement,
        schedule,
        timeout,
        disconnect: _,
        runs,
        build,
        backup,
        monitoring: _,
        autoscale: _,
        database: _,
        generated_secrets: _,
        bindings: _,
    } = spec;
    let in_container = matches!(driver, Driver::Container(_));
    rules.run(run, in_container);
    rules.driver(spec);
    rules.dir(dir.as_deref(), artifact.is_some(), in_container);
    rules.user(user.as_deref(), in_container);
    rules.env(
        env,
        in_container,
        spec.network.all_ports || spec.network_owner().is_some(),
    );
    if let Some(container) = spec.container() {
        rules.engine_options(spec, container);
    }
    let keeps_image_volumes = spec
        .container()
        .is_some_and(|container| container.options.image_volumes);
    rules.require(replicas.unwrap_or(0) <= 10_000, "replicas", || {
        "`replicas` must be from 0 to 10000".into()
    });
    rules.ports(ports);
    super::network::check(&mut rules, spec);
    super::monitoring::check(&mut rules, spec);
    super::autoscale::check(&mut rules, spec);
    super::database::check(&mut rules, spec);
    super::generated_secrets::check(&mut rules, spec);
    rules.resources(resources);
    for (field, probe) in [
        ("health", &health.readiness),
        ("liveness", &health.liveness),
    ] {
        if let Some(probe) = probe {
            rules.probe(field, probe, &spec.port_names().collect::<Vec<_>>());
        }
    }
    rules.restart(restart);
    rules.stop(stop);
    super::update::check(&mut rules, spec);
    rules.update_percent(update, *kind);
    rules.logs(logs);
    rules.require(secret_values.is_empty(), "secret_values", || {
        "`secret_values` is set by Optimus; use `secrets` instead".into()
    });
    rules.secrets(secrets, env);
    super::runtime::check(&mut rules, spec);
    rules.labels(labels);
    rules.placement(placement, *kind, in_container);
    if placement.exclusive {
        rules.exclusive(spec);
    }
    rules.unshared_volumes(placement, update);
    for (field, message) in build.iter().flat_map(BuildPlan::validation_errors) {
        rules.require(false, &format!("build.{field}"), || message);
    }
    rules.fields_of_kind(spec);
    rules.job(*kind, schedule.as_ref(), runs.as_ref());
    rules.backup(backup.as_deref(), placement, keeps_image_volumes);
    if let Some(timeout) = timeout {
        rules.spans("", &[("timeout", *timeout)]);
        rules.require(*timeout >= Span(100), "timeout", || {
            "`timeout` must be at least 100ms".into()
        });
    }
    if *kind == Kind::Job {
        rules.require(replicas.unwrap_or(1) >= 1, "replicas", || {
            "a job needs at least one replica".into()
        });
        rules.require(
            health.liveness.is_none() && health.readiness.is_none(),
            "health",
            || "a job runs to completion and cannot have a health check".into(),
        );
    }
    rules.0
}

/// Collects the violations found while validating a workload.
#[derive(Default)]
pub(super) struct Validator(pub(super) Vec<Violation>);

impl Validator {
    /// Records a violation at the dotted `path` unless `valid` is true.
    pub(super) fn require(&mut self, valid: bool, path: &str, message: impl FnOnce() -> String) {
        if !valid {
            self.0.push(Violation {
                field: path.split('.').map(str::to_owned).collect(),
                is_key_error: false,
                message: message(),
            });
        }
    }

    /// Like [`Validator::require`], for the value of a user-defined table key or a list index.
    pub(super) fn require_entry(
        &mut self,
        valid: bool,
        table: &str,
        key: &str,
        message: impl FnOnce() -> String,
    ) {
        if !valid {
            self.0.push(Violation {
                field: vec![table.to_owned(), key.to_owned()],
                is_key_error: false,
                message: message(),
            });
        }
    }

    /// Like [`Validator::require_entry`], but reports the key itself.
    pub(super) fn require_key(
        &mut self,
        valid: bool,
        table: &str,
        key: &str,
        message: impl FnOnce() -> String,
    ) {
        if !valid {
            self.0.push(Violation {
                field: vec![table.to_owned(), key.to_owned()],
                is_key_error: true,
                message: message(),
            });
        }
    }

    pub(super) fn text(&mut self, path: &str, text: &str) {
        self.require(text.len() <= TEXT_MAX, path, || {
            format!("`{path}` is longer than {TEXT_MAX} bytes")
        });
        self.require(!text.contains('\0'), path, || {
            format!("`{path}` contains a NUL byte")
        });
    }

    pub(super) fn spans(&mut self, table: &str, spans: &[(&str, Span)]) {
        for (name, span) in spans {
            let path = if table.is_empty() {
                (*name).to_owned()
            } else {
                format!("{table}.{name}")
            };
            self.require(*span <= SPAN_MAX, &path, || {
                format!("`{path}` is longer than a year")
            });
        }
    }

    fn run(&mut self, run: &CommandLine, may_be_empty: bool) {
        let is_empty = matches!(run, CommandLine::Argv(argv) if argv.is_empty());
        if !(may_be_empty && is_empty) {
            self.command("run", run);
        }
    }

    pub(super) fn command(&mut self, path: &str, run: &CommandLine) {
        match run {
            CommandLine::Argv(argv) => {
                self.require(argv.first().is_some_and(|p| !p.is_empty()), path, || {
                    format!("`{path}` must specify a program")
                });
                self.require(argv.len() <= LIST_MAX, path, || {
                    format!("`{path}` has more than {LIST_MAX} arguments")
                });
                for word in argv {
                    self.text(path, word);
                }
            }
            CommandLine::Shell(line) => {
                self.text(path, line);
                self.require(!line.trim().is_empty(), path, || {
                    format!("`{path}` is empty")
                });
            }
        }
    }

    fn driver(&mut self, spec: &WorkloadSpec) {
        let WorkloadSpec {
            driver,
            run,
            artifact,
            ports,
            build,
            ..
        } = spec;
        let in_container = matches!(driver, Driver::Container(_));
        if let Driver::Container(container) = driver {
            self.container(container, run, ports);
        }
        // For a built image, the artifact is first the source and then the image.
        self.require(
            artifact.is_none() || !in_container || build.is_some(),
            "artifact",
            || "a container runs from its image, not from an artifact".into(),
        );
    }

    fn dir(&mut self, dir: Option<&str>, has_artifact: bool, in_container: bool) {
        if let Some(dir) = dir
            && has_artifact
            && !in_container
        {
            let is_relative =
                !dir.contains('\0') && dir.split('/').all(|part| !matches!(part, "" | "." | ".."));
            self.require(is_relative && dir.len() <= 4096, "dir", || {
                format!(
                    "`dir` must be a path in the artifact, not `{}`",
                    printable(dir)
                )
            });
        } else if let Some(dir) = dir {
            self.text("dir", dir);
            let location = if in_container {
                "in the container"
            } else {
                "on the node"
            };
            self.require(dir.starts_with('/'), "dir", || {
                format!(
                    "`dir` must be an absolute path {location}, not `{}`",
                    printable(dir)
                )
            });
        }
    }

    fn user(&mut self, user: Option<&str>, in_container: bool) {
        if let Some(user) = user {
            let plain = |c: char| {
                c.is_ascii_alphanumeric() || "_.-$".contains(c) || (in_container && c == ':')
            };
            let valid = !user.is_empty()
                && user.len() <= 64
                && user.chars().all(plain)
                && user.split(':').count() <= 2;
            self.require(valid && !user.starts_with(':'), "user", || {
                "`user` must be a valid user name".into()
            });
        }
    }

    fn restart(&mut self, restart: &Restart) {
        self.spans(
            "restart",
            &[
                ("delay", restart.delay),
                ("delay_max", restart.delay_max),
                ("reset_after", restart.reset_after),
            ],
        );
        self.require(restart.delay >= Span(10), "restart.delay", || {
            "`restart.delay` must be at least 10ms".into()
        });
        self.require(restart.delay <= Span::secs(3600), "restart.delay", || {
            "`restart.delay` must be at most 1h".into()
        });
        self.require(
            restart.delay_max >= restart.delay,
            "restart.delay_max",
            || "`restart.delay_max` must not be shorter than `restart.delay`".into(),
        );
    }

    fn stop(&mut self, stop: &Stop) {
        let Stop { signal, grace } = stop;
        self.require(SIGNALS.contains(&signal.as_str()), "stop.signal", || {
            format!(
                "`stop.signal` must be one of {}, not `{}`",
                SIGNALS.join(", "),
                printable(signal)
            )
        });
        self.require(*grace <= Span::secs(3600), "stop.grace", || {
            "`stop.grace` must be at most 1h".into()
        });
    }

    fn update_percent(&mut self, update: &UpdatePolicy, kind: Kind) {
        self.require(
            update.percent.is_none() || kind == Kind::Daemon,
            "update.percent",
            || "`update.percent` is only valid for a daemon; use `parallel`".into(),
        );
        self.require(
            (1..=100).contains(&update.percent.unwrap_or(1)),
            "update.percent",
            || "`update.percent` must be from 1 to 100".into(),
        );
    }

    fn logs(&mut self, logs: &Logs) {
        self.require(logs.size >= LOG_MIN, "logs.size", || {
            format!("`logs.size` must be at least {LOG_MIN}")
        });
        self.require(
            logs.age
                .is_none_or(|age| (Span::secs(60)..=SPAN_MAX).contains(&age)),
            "logs.age",
            || "`logs.age` must be from 1m to a year".into(),
        );
        self.require(logs.size.0 <= 1 << 40, "logs.size", || {
            "`logs.size` must be at most 1T".into()
        });
    }

    fn secrets(&mut self, secrets: &[String], env: &BTreeMap<String, String>) {
        self.require(secrets.len() <= LIST_MAX, "secrets", || {
            format!("at most {LIST_MAX} secrets are allowed")
        });
        for (n, secret) in secrets.iter().enumerate().take(LIST_MAX) {
            let at = n.to_string();
            self.require_entry(is_variable_name(secret), "secrets", &at, || {
                format!("`{}` {NOT_A_VARIABLE}", printable(secret))
            });
            self.require_entry(!is_reserved_variable(secret), "secrets", &at, || {
                format!("`{secret}` is set by Optimus and cannot be a secret")
            });
            self.require_entry(!secrets[..n].contains(secret), "secrets", &at, || {
                format!("secret `{}` is listed twice", printable(secret))
            });
            self.require_entry(!env.contains_key(secret), "secrets", &at, || {
                format!(
                    "`{}` is both a variable in `env` and a secret; remove one of them",
                    printable(secret)
                )
            });
        }
    }

    fn labels(&mut self, labels: &BTreeMap<String, String>) {
        self.require(labels.len() <= LIST_MAX, "labels", || {
            format!("at most {LIST_MAX} labels are allowed")
        });
        for (key, value) in labels {
            let valid = !key.is_empty()
                && key.len() <= 63
                && key
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c));
            self.require_key(valid, "labels", key, || {
                format!(
                    "`{}` is not a valid label key: use 1 to 63 letters, digits or _ . - /",
                    printable(key)
                )
            });
            self.require_entry(value.len() <= 255 && !value.contains(char::is_control), "labels", key, || {
                format!("the value of label `{}` is longer than 255 bytes or contains control characters", printable(key))
            });
        }
    }

    fn unshared_volumes(&mut self, placement: &Placement, update: &UpdatePolicy) {
        let unshared = placement
            .volumes
            .iter()
            .find(|name| !placement.shared.contains(name));
        self.require(unshared.is_none() || update.strategy == super::Strategy::Rolling, "update.strategy", || {
            let volume = unshared.map_or("", Name::as_str);
            format!(
                "volume `{volume}` can be used by only one replica at a time, so two releases cannot run side by side; use the \
         `rolling` strategy, or write \"shared {volume}\""
            )
        });
    }

    fn fields_of_kind(&mut self, spec: &WorkloadSpec) {
        let WorkloadSpec {
            kind,
            replicas,
            schedule,
            timeout,
            ..
        } = spec;
        self.require(schedule.is_none() || *kind == Kind::Job, "schedule", || {
            "`schedule` is only valid for a job: [job.NAME]".into()
        });
        self.require(timeout.is_none() || *kind == Kind::Job, "timeout", || {
            "`timeout` is only valid for a job: [job.NAME]".into()
        });
        self.require(
            replicas.is_none() || *kind != Kind::Daemon,
            "replicas",
            || {
                "`replicas` is not valid for a daemon, which runs once on every matching node"
                    .into()
            },
        );
    }

    fn env(&mut self, env: &BTreeMap<String, String>, in_container: bool, may_set_port: bool) {
        self.require(env.len() <= LIST_MAX, "env", || {
            format!("at most {LIST_MAX} environment variables are allowed")
        });
        for (key, value) in env {
            // Images such as Elasticsearch take settings like `discovery.type` from the environment.
            let is_valid = is_variable_name(key)
                || (in_container && is_variable_name(&key.replace(['.', '-'], "_")));
            self.require_key(is_valid, "env", key, || {
                format!("`{}` {NOT_A_VARIABLE}", printable(key))
            });
            let is_allowed = may_set_port && key.starts_with("PORT");
            self.require_key(is_allowed || !is_reserved_variable(key), "env", key, || {
                format!("`{}` is set by Optimus", printable(key))
            });
            self.require_entry(value.len() <= TEXT_MAX, "env", key, || {
                format!("`{}` is longer than {TEXT_MAX} bytes", printable(key))
            });
            self.require_entry(!value.contains('\0'), "env", key, || {
                format!("`{}` contains a NUL byte", printable(key))
            });
        }
    }

    fn ports(&mut self, ports: &[Port]) {
        self.require(ports.len() <= PORTS_MAX, "ports", || {
            format!("at most {PORTS_MAX} ports are allowed")
        });
        for (n, port) in ports.iter().enumerate().take(PORTS_MAX) {
            let name = port.name.as_str();
            let earlier = &ports[..n];
            self.require_entry(port.fixed != Some(0), "ports", name, || {
                "a port must be from 1 to 65535".into()
            });
            self.require_entry(
                !earlier.iter().any(|p| p.name == port.name),
                "ports",
                name,
                || format!("two ports are named `{name}`"),
            );
            let duplicate = earlier
                .iter()
                .find(|p| p.fixed.is_some() && p.fixed == port.fixed);
            self.require_entry(duplicate.is_none(), "ports", name, || {
                format!(
                    "port {} is assigned to both `{}` and `{name}`",
                    port.fixed.unwrap_or(0),
                    duplicate.map_or("", |p| p.name.as_str())
                )
            });
        }
    }

    fn placement(&mut self, placement: &Placement, kind: Kind, in_container: bool) {
        let Placement {
            constraints,
            affinity,
            anti_affinity,
            spread,
            distinct_hosts,
            exclusive: _,
            pool: _,
            priority,
            disk,
            devices,
            assigned_devices,
            volumes,
            shared,
            mounts,
            file_mounts: _,
            sizes,
            arch,
        } = placement;
        for (field, count) in [
            ("constraints", constraints.len()),
            ("affinity", affinity.len()),
            ("anti_affinity", anti_affinity.len()),
            ("spread", spread.len()),
            ("devices", devices.len()),
            ("volumes", volumes.len()),
            ("arch", arch.len()),
        ] {
            self.require(count <= RULES_MAX, field, || {
                format!("`{field}` has {count} entries; at most {RULES_MAX} are allowed")
            });
        }
        for (n, name) in volumes.iter().enumerate() {
            self.require_entry(
                !volumes[..n].contains(name),
                "volumes",
                &n.to_string(),
                || format!("volume `{name}` is listed twice"),
            );
        }
        let unknown = shared.iter().find(|name| !volumes.contains(name));
        self.require(unknown.is_none(), "volumes", || {
            format!(
                "`shared` refers to volume `{}`, which is not in `volumes`",
                unknown.map_or("", Name::as_str)
            )
        });
        for (name, size) in sizes {
            self.require(volumes.contains(name), "volumes", || {
                format!("`sizes` refers to volume `{name}`, which is not in `volumes`")
            });
            self.require(*size >= Bytes::mib(1), "volumes", || {
                format!("the size of volume {name} must be at least 1M")
            });
        }
        for (n, mount) in mounts.iter().enumerate() {
            let at = volumes.iter().position(|name| *name == mount.volume);
            self.require(at.is_some(), "volumes", || {
                format!(
                    "`mounts` refers to volume `{}`, which is not in `volumes`",
                    mount.volume
                )
            });
            let is_on_node = placement.is_file(mount) && !in_container && !mount.is_relative();
            let path_error = (mount.path_error(in_container)).or(is_on_node.then_some(
                "a process can keep only a file of its working directory, such as shop.db",
            ));
            let at = at.unwrap_or(0).to_string();
            self.require_entry(path_error.is_none(), "volumes", &at, || {
                format!(
                    "volume `{}` cannot be mounted at `{}`: {}",
                    mount.volume,
                    printable(&mount.path),
                    path_error.unwrap_or_default()
                )
            });
            let inside = |one: &str, other: &str| {
                other
                    .strip_prefix(one.trim_end_matches('/'))
                    .is_some_and(|r| r.is_empty() || r.starts_with('/'))
            };
            let duplicate = mounts[..n]
                .iter()
                .map(|other| {
                    [
                        inside(&other.path, &mount.path),
                        inside(&mount.path, &other.path),
                    ]
                })
                .any(|[below, above]| (below && above) || ((below || above) && !in_container));
            self.require_entry(!duplicate, "volumes", &at, || {
                format!(
                    "the mount paths of two volumes overlap at `{}`",
                    printable(&mount.path)
                )
            });
        }
        self.require(assigned_devices.is_empty(), "given", || {
            "`given` is set by Optimus; request devices with `devices`".into()
        });
        self.require(*priority <= 100, "priority", || {
            "`priority` must be from 0 to 100".into()
        });
        self.require(disk.0 <= 1 << 60, "disk", || {
            "`disk` is larger than any node can provide".into()
        });
        for (n, one) in spread.iter().enumerate() {
            let duplicate = spread[..n]
                .iter()
                .any(|other| other.attribute == one.attribute);
            self.require_entry(!duplicate, "spread", &n.to_string(), || {
                format!("`spread` lists `{}` twice", one.attribute)
            });
        }
        for (n, request) in devices.iter().enumerate() {
            let duplicate = devices[..n]
                .iter()
                .any(|other| other.kind == request.kind && other.rules == request.rules);
            self.require_entry(!duplicate, "devices", &n.to_string(), || {
                format!(
                    "device `{}` is requested twice; combine the counts in one entry",
                    request.kind
                )
            });
        }
        self.require(
            kind != Kind::Daemon || !distinct_hosts,
            "distinct_hosts",
            || {
                "`distinct_hosts` is not valid for a daemon, which runs once on every matching node"
                    .into()
            },
        );
        self.require(kind != Kind::Daemon || spread.is_empty(), "spread", || {
            "`spread` is not valid for a daemon, which runs once on every matching node".into()
        });
    }

    /// Rejects settings that could run a second replica next to an exclusive one.
    fn exclusive(&mut self, spec: &WorkloadSpec) {
        let at = "exclusive";
        self.require(spec.kind == Kind::Service, at, || {
            "only a service can be `exclusive`".into()
        });
        self.require(spec.update.strategy == super::Strategy::Rolling, at, || {
            "an `exclusive` workload requires the `rolling` strategy: the others run two releases side by side".into()
        });
        self.require(spec.disconnect.is_none(), at, || {
            "`exclusive` cannot be combined with `disconnect`: an exclusive replica on an unreachable node is killed before it is \
             replaced"
                .into()
        });
    }

    fn resources(&mut self, resources: &Resources) {
        let Resources {
            cpu,
            cpu_request,
            memory_request,
            memory_limit,
            pids,
            io,
        } = resources;
        self.require(
            (Millicores(1)..=Millicores(4_096_000)).contains(cpu),
            "cpu",
            || "`cpu` must be from 0.001 to 4096 cores".into(),
        );
        self.require(
            cpu_request.is_none_or(|request| (Millicores(1)..=*cpu).contains(&request)),
            "cpu",
            || format!("the `cpu` request must be from 0.001 cores to the limit of {cpu}"),
        );
        self.require(*memory_limit >= MEMORY_MIN, "memory", || {
            format!("`memory` must be at least {MEMORY_MIN}")
        });
        self.require(memory_limit.0 <= 1 << 50, "memory", || {
            "`memory` is larger than any node can provide".into()
        });
        self.require(memory_request <= memory_limit, "memory", || {
            format!("the `memory` request of {memory_request} exceeds the limit of {memory_limit}; write the range as request..limit")
        });
        self.require((1..=4_194_304).contains(pids), "pids", || {
            "`pids` must be from 1 to 4194304".into()
        });
        self.io("io", io);
    }

    pub(super) fn io(
        &mut self,
        table: &str,
        Io {
            read,
            write,
            read_ops,
            write_ops,
        }: &Io,
    ) {
        for (field, bytes) in [("read", read), ("write", write)] {
            let field = format!("{table}.{field}");
            self.require(
                bytes.is_none_or(|bytes| (IO_MIN.0..=1 << 50).contains(&bytes.0)),
                &field,
                || format!("`{field}` must be at least {IO_MIN} per second"),
            );
        }
        for (field, ops) in [("read_ops", read_ops), ("write_ops", write_ops)] {
            let field = format!("{table}.{field}");
            self.require(*ops != Some(0), &field, || {
                format!("`{field}` must be at least 1")
            });
        }
    }

    fn probe(&mut self, field: &str, probe: &Probe, ports: &[&Name]) {
        let Probe {
            check,
            port,
            host,
            interval,
            timeout,
            grace,
            healthy_after,
            unhealthy_after,
            connect_only: _,
            first_request: _,
        } = probe;
        let needs_port = match check {
            Check::Http { path } | Check::Https { path } => {
                let valid = path.starts_with('/')
                    && path.len() <= PATH_MAX
                    && !path.contains(|c: char| c.is_control() || c == ' ');
                let key = if matches!(check, Check::Https { .. }) {
                    "https"
                } else {
                    "http"
                };
                self.require(valid, &format!("{field}.{key}"), || {
                    format!(
                        "the path of `{field}` must start with /, contain no spaces and be at most {PATH_MAX} bytes; got `{}`",
                        printable(path)
                    )
                });
                true
            }
            Check::Tcp => true,
            Check::Grpc { service } => {
                self.text(&format!("{field}.grpc"), service);
                true
            }
            Check::Command { argv } => {
                let at = format!("{field}.command");
                self.require(argv.first().is_some_and(|p| !p.is_empty()), &at, || {
                    format!("`{at}` must specify a program")
                });
                self.require(argv.len() <= LIST_MAX, &at, || {
                    format!("`{at}` has more than {LIST_MAX} arguments")
                });
                argv.iter().for_each(|word| self.text(&at, word));
                false
            }
        };
        if let Some(host) = host {
            let at = format!("{field}.host");
            let plain = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
            self.require(
                (1..=253).contains(&host.len()) && host.chars().all(plain),
                &at,
                || {
                    format!(
                        "`{at}` must be a host name such as shop.example, not `{}`",
                        printable(host)
                    )
                },
            );
            self.require(
                matches!(check, Check::Http { .. } | Check::Https { .. }),
                &at,
                || format!("`{at}` is only valid with `http` or `https`"),
            );
        }
        if let Some(name) = port {
            self.require(ports.contains(&name), &format!("{field}.port"), || {
                let names: Vec<String> = ports.iter().map(|name| format!("`{name}`")).collect();
                let hint = if names.is_empty() {
                    "the workload has no ports".to_owned()
                } else {
                    format!("defined ports: {}", names.join(", "))
                };
                format!("`{field}.port`: unknown port `{name}`; {hint}")
            });
        } else if needs_port {
            self.require(!ports.is_empty(), field, || {
                format!("`{field}` needs a port to check, but the workload has none; add `port = \"auto\"`")
            });
        }
        self.spans(field, &[("grace", *grace)]);
        let hour = Span::secs(3600);
        self.require(
            (Span(100)..=hour).contains(interval),
            &format!("{field}.interval"),
            || format!("`{field}.interval` must be from 100ms to 1h"),
        );
        self.require(
            (Span(10)..=hour).contains(timeout),
            &format!("{field}.timeout"),
            || format!("`{field}.timeout` must be from 10ms to 1h"),
        );
        self.require(
            (1..=100).contains(healthy_after),
            &format!("{field}.healthy_after"),
            || format!("`{field}.healthy_after` must be from 1 to 100"),
        );
        self.require(
            (1..=100).contains(unhealthy_after),
            &format!("{field}.unhealthy_after"),
            || format!("`{field}.unhealthy_after` must be from 1 to 100"),
        );
    }
}

const NOT_A_VARIABLE: &str =
    "is not a valid variable name: use only letters, digits and _, and do not start with a digit";

/// Returns the reason why `name` is not a valid secret name, if any.
pub fn secret_name_error(name: &str) -> Option<String> {
    if !is_variable_name(name) || name.len() > 128 {
        return Some(format!(
            "`{}` is not a valid secret name: use at most 128 letters, digits or _, and do not start with a digit",
            printable(name)
        ));
    }
    is_reserved_variable(name).then(|| format!("`{name}` is set by Optimus and cannot be a secret"))
}

/// Returns the reason why `name` is not a valid environment variable name, if any.
pub(crate) fn variable_name_error(name: &str) -> Option<String> {
    if !is_variable_name(name) {
        return Some(format!("`{}` {NOT_A_VARIABLE}", printable(name)));
    }
    is_reserved_variable(name).then(|| format!("`{name}` is set by Optimus"))
}

/// Returns whether the agent sets this variable to describe the replica to the workload.
fn is_reserved_variable(name: &str) -> bool {
    name == "PORT" || name.starts_with("PORT_") || name.starts_with("OPTIMUS_")
}

pub(crate) fn is_variable_name(name: &str) -> bool {
    let first = name.chars().next();
    first.is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && name.len() <= 255
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}
