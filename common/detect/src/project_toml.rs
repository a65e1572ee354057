//! Generates `optimus.toml` from a detection result. It has only the lines that a user would write, each editable in
//! place.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use optimus_common::Name;
use optimus_common::spec::build::BuildPlan;
use optimus_common::spec::database::Engine;
use optimus_common::spec::{CommandLine, SecretFormat, SecretGenerator};

use super::app_json::LABEL;
use super::first_deploy::{DATABASES_LABEL, settings_label};
use super::quoting::quoted;
use super::{
    AppManifest, DatabaseProposal, Detected, Health, Port, Process, VolumeProposal, runtimes,
};

/// The setting that keeps the WAL of a new PostgreSQL database from filling its disk.
const WAL_RETENTION: &str = "backup.wal_retention = \"14d\"";

/// Renders a complete project file.
pub fn project_file(name: &Name, found: &Detected) -> String {
    let title = format!("{}{}", found.title[..1].to_uppercase(), &found.title[1..]);
    let mut text = format!(
        "# {title}. Run `optimus init --explain` to see the reason for each setting and how to change it.\n"
    );
    let workloads: Vec<&str> = found
        .processes
        .iter()
        .map(|process| process.name.as_deref().unwrap_or(name.as_str()))
        .collect();
    let _ = writeln!(
        text,
        "# To add a job, write a [job.NAME] section with `extends = \"{}\"`, `run` and `schedule`.",
        workloads[0]
    );
    if found.memory.is_none() {
        text.push_str("# Unless the environment has a default, each process gets `memory = \"128M..512M\"` (request..limit).\n");
    }
    if let Some(note) = found.first_deploy.missing_note() {
        let _ = writeln!(text, "# Note: {note}");
    }
    for note in found.notes.iter().chain(&found.app.warnings()) {
        let _ = writeln!(text, "# Note: {note}");
    }
    let databases: Vec<DatabaseProposal> = found
        .databases
        .iter()
        .map(|database| database.renamed(|name| workloads.contains(&name)))
        .collect();
    for (n, (process, name)) in found.processes.iter().zip(&workloads).enumerate() {
        let kind = match process.settings.schedule {
            Some(_) => "job",
            None => "service",
        };
        let _ = writeln!(text, "\n[{kind}.{name}]");
        workload(&mut text, found, process, (n > 0).then_some(workloads[0]));
        label(&mut text, &found.app);
        crate::declared::write_settings(&mut text, found, process, workloads[0]);
        volumes(&mut text, found, process);
        uploads(&mut text, found, process);
        connect(&mut text, found, &databases);
    }
    app_sections(&mut text, &found.app);
    for database in databases.iter().filter(|database| database.is_declared) {
        database_section(&mut text, database, found.first_deploy.is_labelled);
    }
    secret_sections(&mut text, found);
    text
}

fn database_section(text: &mut String, database: &DatabaseProposal, is_labelled: bool) {
    let table = format!("[database.{}]", database.name);
    let _ = writeln!(
        text,
        "\n{table:<28} # {}\nengine = \"{}\"\nversion = {}",
        database.because.escape_debug(),
        database.engine,
        quoted(&database.version)
    );
    if database.engine == Engine::Postgres.facts().name {
        let _ = writeln!(text, "{WAL_RETENTION}");
    }
    if is_labelled {
        let name = quoted(&database.name);
        let _ = writeln!(text, "labels.{DATABASES_LABEL} = {name}");
    }
}

/// Adds the generated secrets. A framework's key takes precedence over `app.json`, because its length can matter.
fn secret_sections(text: &mut String, found: &Detected) {
    let heroku = SecretGenerator {
        length: 64,
        format: SecretFormat::Hex,
    };
    let generators: BTreeMap<&String, &SecretGenerator> = (found.app.generated())
        .map(|name| (name, &heroku))
        .chain(&found.first_deploy.keys)
        .collect();
    for (name, SecretGenerator { length, format }) in generators {
        let format = match format {
            SecretFormat::Alphanumeric => "alphanumeric",
            SecretFormat::Hex => "hex",
            SecretFormat::Base64 => "base64",
        };
        let _ = writeln!(
            text,
            "\n[secret.{name}]\ngenerate = {length}\nformat = \"{format}\""
        );
    }
}

/// Adds the databases of `app.json`.
fn app_sections(text: &mut String, app: &AppManifest) {
    for addon in app.addons.iter().filter(|addon| addon.is_declared) {
        let table = format!("[database.{}]", addon.name);
        let _ = writeln!(
            text,
            "\n{table:<28} # {} in app.json\nengine = \"{}\"\nversion = {}",
            addon.service,
            addon.engine.facts().name,
            quoted(&addon.version)
        );
        if addon.engine == Engine::Postgres {
            let _ = writeln!(text, "{WAL_RETENTION}");
        }
        label(text, app);
    }
}

fn label(text: &mut String, app: &AppManifest) {
    if app.is_labelled {
        let _ = writeln!(text, "labels.{LABEL} = \"true\"");
    }
}

/// Adds the variables that connect a workload to the databases.
fn connect(text: &mut String, found: &Detected, databases: &[DatabaseProposal]) {
    for database in databases {
        for (variable, mut value) in database.env.clone() {
            if let Some(heroku) = found.heroku.filter(|_| database.engine == "postgres") {
                heroku.rewrite_url(&mut value, &database.name);
            }
            let _ = writeln!(text, "env.{variable} = {}", quoted(&value));
        }
    }
    if found.first_deploy.is_labelled && !databases.is_empty() {
        let names = Vec::from_iter(databases.iter().map(|database| database.name.as_str()));
        let names = quoted(&names.join(","));
        let _ = writeln!(text, "labels.{DATABASES_LABEL} = {names}");
        for database in databases {
            let constants = (database.env.iter().map(|(name, _)| name.as_str()))
                .filter(|name| database.address_variables().all(|other| other != *name));
            let constants = Vec::from_iter(constants).join(",");
            if !constants.is_empty() {
                let label = settings_label(&database.name);
                let _ = writeln!(text, "labels.{label} = {}", quoted(&constants));
            }
        }
    }
}

/// Adds the volumes that are certain.
fn volumes(text: &mut String, found: &Detected, process: &Process) {
    // Sharing lets updates overlap, which is safe for uploads.
    let entry = |volume: &&VolumeProposal| {
        let is_shared = found.processes.len() > 1 || !volume.holds_database();
        let shared = if is_shared { "shared " } else { "" };
        let file = if volume.is_file { "file " } else { "" };
        quoted(&format!("{shared}{} at {file}{}", volume.name, volume.path))
    };
    let listed = Vec::from_iter(found.volumes.iter().filter(|volume| volume.is_enabled));
    let mut entries: Vec<String> = listed.iter().map(entry).collect();
    let mut contents: Vec<&str> = listed.iter().map(|volume| volume.contents).collect();
    if let Some(disk) = process.disk_entry() {
        entries.push(quoted(&disk));
        contents.push("the application's data");
    }
    if entries.is_empty() {
        return;
    }
    let _ = writeln!(
        text,
        "volumes = [{}] # keeps {}",
        entries.join(", "),
        contents.join(" and ")
    );
}

/// Adds the public uploads to a process that serves requests.
fn uploads(text: &mut String, found: &Detected, process: &Process) {
    let served = found.served_uploads(process).into_iter();
    let entries = Vec::from_iter(
        served.map(|(url, source)| format!("{} = {}", quoted(url), quoted(&source))),
    );
    if !entries.is_empty() && process.port != Port::None {
        let _ = writeln!(
            text,
            "ingress.uploads = {{ {} }} # visitors can download these files",
            entries.join(", ")
        );
    }
}

/// Adds the settings of a process. `first` names the service that has the release command, unless it is this one.
fn workload(text: &mut String, found: &Detected, process: &Process, first: Option<&str>) {
    let mut add = |line: &str, note: &str| {
        let _ = match note {
            "" => writeln!(text, "{line}"),
            note => writeln!(text, "{line:<28} # {note}"),
        };
    };
    let build = &found.build;
    // Dotted keys, because an inline table cannot be extended by the lines that a failed build suggests.
    let how = match (&build.dockerfile, &found.asked) {
        (Some(file), _) => format!("build.dockerfile = {}", quoted(file)),
        (None, _) if build.steps.is_empty() => String::new(),
        (None, Some(language)) => format!("build.language = \"{language}\""),
        (None, None) => "build = \"auto\"".into(),
    };
    if !how.is_empty() {
        add(&how, &build_summary(build));
    }
    // A built workload derives its node constraints from the build.
    let rules: Vec<String> = runtimes::constraints(&build.tools)
        .filter(|_| how.is_empty())
        .map(|rule| quoted(&rule.to_string()))
        .collect();
    if !rules.is_empty() {
        add(&format!("constraints = [{}]", rules.join(", ")), "");
    }
    if let Some(run) = &process.run {
        add(&format!("run = {}", quoted(run)), "");
    }
    match process.port {
        Port::Given => add(
            "port = \"auto\"",
            "a free port on the node, passed in $PORT",
        ),
        Port::Fixed(port) => {
            add(
                &format!("port = {port}"),
                "the process ignores $PORT, so only one replica fits on a node",
            );
            add("open_ports = false", "visitors come through the ingress");
        }
        Port::None => {}
    }
    if let Some(port) = process.inner_port {
        add(
            &format!("container.ports.http = {port}"),
            "the port inside the container",
        );
    }
    if found.is_generated_image {
        add("container.init = true", "forwards the stop signal");
    }
    if let Some(health) = &process.health {
        add(&format!("health = {}", self::health(health)), "");
    }
    // A fixed range would ignore the environment's default, and could exceed its maximum.
    add("cpu = \"auto\"", "or cores, as request..limit");
    let formation = found
        .app
        .formation
        .get(process.role())
        .copied()
        .unwrap_or_default();
    if let Some(count) = formation.replicas {
        add(&format!("replicas = {count}"), "");
    }
    if let Some(memory) = formation.memory.or(found.memory) {
        add(&format!("memory = \"{memory}\""), "request..limit");
    }
    if process.procfile_name.is_some() {
        let note = match found.heroku {
            Some(_) => "the time to stop, as on Heroku",
            None => "the time to stop",
        };
        add("stop.grace = \"30s\"", note);
    }
    match (&found.release_command, first) {
        (Some(line), None) => add(
            &format!("release_command = {}", quoted(line)),
            match uses_postgres(found) {
                true => {
                    "runs before new replicas; { run = \"...\", rehearse = true } first tries it on a copy of the data"
                }
                false => "runs once per deployment, before the first new replica",
            },
        ),
        (Some(_), Some(first)) => add(
            &format!("after = [\"{first}\"]"),
            "new code waits for the release command",
        ),
        (None, _) => {}
    }
    let mut env = found.env.clone();
    env.extend(found.app.env());
    if let Some(heroku) = found.heroku {
        heroku.add_variables(&mut env, found, process);
        let addons = found.app.addons.iter();
        for addon in addons.filter(|addon| addon.engine == Engine::Postgres) {
            for value in env.values_mut() {
                heroku.rewrite_url(value, &addon.name);
            }
        }
    }
    let kept = found.first_deploy.kept.get(&process.name);
    env.extend(kept.cloned().unwrap_or_default());
    env.retain(|key, _| !found.connects_with(key));
    let mut defaults = found.app.defaults();
    defaults.retain(|key, _| !found.connects_with(key));
    defaults.retain(|key, _| kept.is_none_or(|kept| !kept.contains_key(key.as_str())));
    for (key, value) in env.iter().filter(|(key, _)| !defaults.contains_key(key)) {
        add(&format!("env.{key} = {}", quoted(value)), "");
    }
    for (key, value) in defaults {
        add(
            &format!("env_defaults.{key} = {}", quoted(value)),
            "unless a secret has this name",
        );
    }
    // A static site needs no secrets.
    if process
        .run
        .as_ref()
        .is_none_or(|run| !super::site::is_static_server(run))
    {
        add(
            "secrets = \"all\"",
            "all secrets of the environment, or a list of names",
        );
    }
}

fn uses_postgres(found: &Detected) -> bool {
    (found.databases.iter()).any(|database| database.engine == Engine::Postgres.facts().name)
        || (found.app.addons.iter()).any(|addon| addon.engine == Engine::Postgres)
}

fn health(health: &Health) -> String {
    match health {
        Health::Path(path) => quoted(path),
        Health::Command {
            command,
            interval,
            timeout,
        } => {
            let command = match command {
                CommandLine::Shell(line) => quoted(line),
                CommandLine::Argv(words) => format!(
                    "[{}]",
                    words
                        .iter()
                        .map(|word| quoted(word))
                        .collect::<Vec<_>>()
                        .join(", ")
                ),
            };
            format!("{{ command = {command}, interval = \"{interval}\", timeout = \"{timeout}\" }}")
        }
    }
}

/// Summarizes a build in a few words.
fn build_summary(build: &BuildPlan) -> String {
    let mut names: Vec<&str> = build.steps.iter().map(|step| step.name.as_str()).collect();
    names.dedup();
    if names.is_empty() {
        "an image, built on a node".into()
    } else {
        format!("on a node: {}", names.join(", "))
    }
}
