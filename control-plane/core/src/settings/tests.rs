#![allow(clippy::unwrap_used)]

use optimus_common::WorkloadKey;
use optimus_common::artifact::Digest;
use optimus_common::spec::{self, CommandLine, ParseContext, WorkloadSpec};
use serde_json::{Value, json};

use super::{document, edit, values};

fn parse(text: &str) -> Result<WorkloadSpec, String> {
    let context = ParseContext {
        default_project: "shop".parse().ok(),
        base_dir: "/srv".into(),
        environment: None,
    };
    let parsed =
        spec::parse_toml("optimus.toml", text, &context).map_err(|errors| errors.to_string())?;
    Ok(parsed.spec.workloads.into_values().next().unwrap())
}

fn service(lines: &str) -> WorkloadSpec {
    parse(&format!("[service.web]\nrun = 'x'\n{lines}")).unwrap()
}

fn written(spec: &WorkloadSpec) -> String {
    document(&"web".parse().unwrap(), spec, &values(spec))
}

fn web_key() -> WorkloadKey {
    WorkloadKey {
        project: "shop".parse().unwrap(),
        environment: "prod".parse().unwrap(),
        workload: "web".parse().unwrap(),
    }
}

fn edited(spec: &WorkloadSpec, request: Value) -> Result<WorkloadSpec, String> {
    let result = edit(&web_key(), spec, &serde_json::from_value(request).unwrap());
    result
        .map(|edited| edited.spec)
        .map_err(|error| error.detail)
}

#[test]
fn new_schedule_drops_the_default_jitter_of_a_database() {
    let database = parse("[database.web]\nengine = 'valkey'\nversion = 9").unwrap();
    let jitter = |set: Value| {
        let policy = edited(&database, json!({ "set": set }))
            .unwrap()
            .backup
            .unwrap();
        policy.schedule.unwrap().jitter.to_string()
    };
    assert_eq!(jitter(json!({ "backup.rpo": "2d" })), "30m");
    assert_eq!(jitter(json!({ "backup.schedule": "0 * * * *" })), "0s");
    assert_eq!(
        jitter(json!({ "backup": "0 * * * *", "backup.jitter": "30m" })),
        "30m"
    );
}

/// A new field of the project file fails here until `write.rs` prints it.
#[test]
fn every_documented_example_survives_a_round_trip() {
    let preludes = [
        "[service.web]",
        "[service.web]\nrun = 'x'",
        "[service.web]\nrun = 'x'\nvolumes = ['data']\nports = { http = 'auto', admin = 'auto' }",
        "[service.web]\nimage = 'x'\nport = 'auto'",
        "[job.web]\nrun = 'x'",
    ];
    let mut checked = 0;
    let mut lost = Vec::new();
    // The settings show a default like any variable, so that it can be edited.
    for name in spec::field_names()
        .into_iter()
        .filter(|name| *name != "env_defaults")
    {
        let example = spec::field(name).unwrap().example;
        let specs = preludes
            .iter()
            .filter_map(|prelude| parse(&format!("{prelude}\n{example}")).ok());
        let needs_no_files = |spec: &WorkloadSpec| {
            spec.build.is_none()
                && spec
                    .runtime
                    .files
                    .values()
                    .all(|file| file.source.is_none())
        };
        for spec in specs.filter(needs_no_files) {
            checked += 1;
            if parse(&written(&spec)).as_ref() != Ok(&spec) {
                lost.push((name, written(&spec)));
            }
        }
    }
    assert!(lost.is_empty(), "{lost:#?}");
    assert!(checked > 300, "{checked}");
}

#[test]
fn defaults_are_omitted_and_text_is_escaped() {
    assert_eq!(
        written(&service("")),
        "[service.web]\nrun = \"x\"\ndir = \"/srv\"\ncpu = 0.25\nmemory = \"128M\"\n"
    );
    let spec = service(
        "env.A = \"\\\"\\n\\\\ é\\u007f\"\nenv.B = ''\nlabels.'a.b' = '1.0'\ncpu = '0.1..2'",
    );
    assert_eq!(parse(&written(&spec)), Ok(spec));
}

#[test]
fn an_edit_equals_the_same_edit_of_the_file() {
    for (before, request, after) in [
        (
            "env.A = '1'",
            json!({"set": {"env.B": "{{ secret.KEY }}"}, "unset": ["env.A"]}),
            "env.B = '{{ secret.KEY }}'",
        ),
        ("port = 80", json!({"unset": ["ports", "health"]}), ""),
        (
            "port = 80\nhealth = { http = '/', grace = '1m' }",
            json!({"set": {"health": "/up"}}),
            "port = 80\nhealth = { http = '/up', grace = '1m' }",
        ),
        (
            "replicas = 2",
            json!({"set": {"replicas": "1..4", "autoscale.cpu": 50}}),
            "replicas = '1..4'\nautoscale.cpu = 50",
        ),
        (
            "replicas = '1..4'",
            json!({"set": {"replicas": 3}}),
            "replicas = 3",
        ),
        (
            "port = 80",
            json!({"set": {"health.http": "/up"}}),
            "port = 80\nhealth = '/up'",
        ),
        (
            "port = 80",
            json!({"set": {"ports.admin": 81}}),
            "ports = { http = 80, admin = 81 }",
        ),
        (
            "",
            json!({"add": {"domain": ["a.example.com"]}}),
            "domain = 'a.example.com'",
        ),
        (
            "secrets = ['A', 'B']",
            json!({"unset": ["secrets.A"], "add": {"secrets": ["B"]}}),
            "secrets = ['B']",
        ),
        (
            "volume = 'data'\nbackup = { to = '/mnt/b', keep.daily = 9 }",
            json!({"set": {"backup": "0 3 * * *"}}),
            "volume = 'data'\nbackup = { to = '/mnt/b', keep.daily = 9, schedule = '0 3 * * *' }",
        ),
    ] {
        assert_eq!(
            edited(&service(before), request),
            Ok(service(after)),
            "{after}"
        );
    }
}

#[test]
fn an_edit_keeps_what_the_file_cannot_express() {
    let mut spec = WorkloadSpec {
        artifact: Some(Digest([7; 32])),
        dir: None,
        run: CommandLine::Shell("x".into()),
        ..service("build = 'make'")
    };
    assert_eq!(
        edited(&spec, json!({"toml": written(&spec)})),
        Ok(spec.clone())
    );
    let changed = edited(&spec, json!({"set": {"run": "y"}}));
    spec.run = CommandLine::Argv(vec!["y".into()]);
    assert_eq!(changed, Ok(spec));
}

#[test]
fn invalid_edits_are_explained() {
    for (request, expected) in [
        (json!({"set": {"memroy": "1G"}}), "did you mean `memory`"),
        (json!({"set": {"a = 1\nb": 1}}), "unknown key"),
        (json!({"set": {"cpu": null}}), "cannot be null"),
        (json!({"set": {"image": "nginx"}}), "only the project file"),
        (json!({"set": {"build": "make"}}), "only the project file"),
        (
            json!({"set": {"backup": "0 3 * * *"}}),
            "nothing to back up",
        ),
        (json!({"unset": ["env.MISSING"]}), "is not set"),
        (
            json!({"remove": {"domain": ["a.example.com"]}}),
            "does not contain",
        ),
        (
            json!({"toml": "[service.web]\nrun = 'x'\n[service.db]\nrun = 'y'"}),
            "no other workload",
        ),
    ] {
        let error = edited(&service(""), request).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn edit_of_a_secret_as_a_variable_names_the_right_command() {
    let spec = service("secrets = ['KEY']");
    for (verb, fields) in [
        ("set", json!({ "env.KEY": "x" })),
        ("unset", json!(["env.KEY"])),
    ] {
        let error = edited(&spec, json!({ verb: fields })).unwrap_err();
        assert!(
            error.contains(&format!("optimus {verb} shop/prod/web --secret KEY")),
            "{error}"
        );
    }
    let conversion = json!({ "set": { "env.KEY": "x" }, "remove": { "secrets": ["KEY"] } });
    assert_eq!(edited(&spec, conversion).unwrap().env["KEY"], "x");
}

#[test]
fn railway_reference_gets_a_warning() {
    let request = json!({ "set": { "env.URL": "${{Postgres.DATABASE_URL}}" } });
    let request = serde_json::from_value(request).unwrap();
    let warnings = edit(&web_key(), &service(""), &request).unwrap().warnings;
    assert!(warnings.concat().contains("Railway"), "{warnings:?}");
}

#[test]
fn backup_of_a_service_can_be_turned_off_and_on() {
    let plain = service("volumes = ['data']");
    let exempt = edited(&plain, json!({ "set": { "backup": false } })).unwrap();
    assert!(crate::state::is_exempt_from_backups(&exempt));
    assert!(written(&exempt).contains("backup = false") && !written(&exempt).contains("labels"));
    assert_eq!(
        edited(&exempt, json!({ "unset": ["backup"] })).unwrap(),
        plain
    );
}
