//! Tests that a service keeps the behaviour that it has under Docker Compose, or that the difference is reported.

use optimus_common::environment::EnvironmentRules;
use optimus_common::{Bytes, Millicores};
use serde_json::json;

use super::*;
use crate::Severity;

#[test]
fn container_options_are_converted() {
    let compose = "
services:
  a:
    image: x
    hostname: node1
    shm_size: 1gb
    tmpfs: ['/run:size=1m', /tmp]
    sysctls: [net.core.somaxconn=1024]
    extra_hosts: ['gateway:host-gateway', 'six=[::1]']
    read_only: true
    init: true
    cap_drop: [all]
    group_add: [100]
    security_opt: ['no-new-privileges:true']
    volumes: ['data:/data:ro', { type: tmpfs, target: /cache, tmpfs: { size: 1k, mode: 01777 } }]";
    assert_eq!(
        convert(compose, &[]).service("a")["container"],
        json!({
            "hostname": "node1", "shm_size": "1G", "tmpfs": { "/run": "size=1m", "/tmp": "", "/cache": "size=1024,mode=1777" },
            "sysctls": { "net.core.somaxconn": "1024" }, "extra_hosts": ["gateway:host-gateway", "six:::1"], "read_only": true,
            "init": true, "drop_capabilities": ["ALL"], "groups": ["100"], "read_only_volumes": ["data"], "image_volumes": true,
        })
    );
}

#[test]
fn service_without_limits_is_limited_only_by_its_environment() {
    let mut spec = convert("services: { a: { image: x } }", &[]).workload("a");
    assert_eq!(
        (spec.resources.cpu, spec.resources.memory_limit),
        (Millicores::MAX, Bytes::MEMORY_MAX)
    );
    let mut rules = EnvironmentRules::default();
    rules.maximum.cpu = Some(Millicores(500));
    rules.maximum.memory = Some(Bytes::mib(512));
    rules.apply_defaults(&mut spec, Default::default());
    let resources = &spec.resources;
    assert_eq!(resources.cpu_range().to_string(), "0.02..0.5");
    assert_eq!(
        (resources.memory_request, resources.memory_limit),
        (Bytes::mib(32), Bytes::mib(512))
    );
}

#[test]
fn one_shot_services_stay_exited() {
    for (settings, runs_once) in [
        ("", true),
        ("restart: on-failure", true),
        ("deploy: { restart_policy: { condition: none } }", true),
        ("restart: always", false),
        ("deploy: { restart_policy: { condition: any } }", false),
        ("ports: [80]", false),
    ] {
        let result = convert(
            &format!("services:\n  a:\n    image: x\n    command: echo\n    {settings}"),
            &[],
        );
        assert_eq!(
            result.service("a")["restart"]["when"] == "on-failure",
            runs_once,
            "{settings}"
        );
    }
}

#[test]
fn volumes_from_shares_mounts_without_changing_their_kind() {
    let compose = "
services:
  a: { image: x, volumes_from: ['b:ro'], volumes: ['own:/own'] }
  b: { image: x, volumes_from: [c] }
  c: { image: x, volumes: ['data:/data', 'other:/own', /anonymous] }";
    let result = convert(compose, &[]);
    let a = result.service("a");
    assert_eq!(
        json!([
            a["volumes"],
            a["container"]["mounts"],
            a["container"]["read_only_volumes"]
        ]),
        json!([
            [
                "own at /own",
                "shared c-anonymous at /anonymous",
                "shared data at /data"
            ],
            null,
            ["c-anonymous", "data"]
        ])
    );
    assert_eq!(
        result.service("c")["volumes"],
        json!([
            "shared c-anonymous at /anonymous",
            "shared data at /data",
            "shared other at /own"
        ])
    );
}

#[test]
fn notes_lead_with_what_would_break_and_fold_the_rest() {
    let compose = "
services:
  a: { image: x, ports: [80], dns: 10.0.0.1, logging: { driver: none }, environment: [A, B] }
  z: { image: x, dns: 10.0.0.1, volumes: ['/var/run/docker.sock:/var/run/docker.sock'] }";
    let notes = convert(compose, &[]).imported.notes();
    let first = &notes.shown[0];
    assert!(
        first.severity == Severity::Breaks
            && first.why.contains("does not start")
            && first.why.contains("engine-socket"),
        "{first:?}"
    );
    assert_eq!(notes.shown[1].what, "a.dns, z.dns");
    assert_eq!(
        notes.folded.as_deref(),
        Some("4 notes about minor differences")
    );
}

#[test]
fn one_line_sets_the_backup_schedule_of_every_service() {
    let compose = "services: { db: { image: postgres }, web: { image: x, expose: [80], volumes: ['a:/a'], x-optimus: { domain: shop.example, priority: 70 } } }";
    let result = convert(&format!("x-optimus: {{ backup: daily }}\n{compose}"), &[]);
    let web = result.service("web");
    assert_eq!(
        json!([
            result.service("db")["backup"],
            web["backup"],
            web["domain"],
            web["ingress"]["port"],
            web["priority"]
        ]),
        json!(["0 3 * * *", "0 3 * * *", "shop.example", "main", 70])
    );
}

#[test]
fn missing_variables_are_listed_for_a_form() {
    let temp = tempfile::tempdir().unwrap();
    let compose = "services: { a: { image: 'x:${TAG:?pick a version}', environment: [API_TOKEN, 'SIZE=${SIZE:-2}', 'B=$GIVEN'] } }";
    fs::write(temp.path().join("compose.yaml"), compose).unwrap();
    let options = Options {
        environment: [("GIVEN".to_owned(), "1".to_owned())].into(),
        ..Options::default()
    };
    assert!(read(temp.path(), &options).is_err());
    assert_eq!(
        json!(crate::compose::variables(temp.path(), &options).unwrap()),
        json!([
            { "name": "API_TOKEN", "required": false, "secret": true, "default": null, "message": null },
            { "name": "SIZE", "required": false, "secret": false, "default": "2", "message": null },
            { "name": "TAG", "required": true, "secret": false, "default": null, "message": "pick a version" },
        ])
    );
}

#[test]
fn result_of_a_confined_project_does_not_depend_on_files_outside() {
    let temp = tempfile::tempdir().unwrap();
    let outside = temp.path().canonicalize().unwrap();
    let dir = outside.join("shop");
    fs::create_dir(&dir).unwrap();
    std::os::unix::fs::symlink("../private", dir.join("link")).unwrap();
    std::os::unix::fs::symlink(outside.join("private/a.env"), dir.join(".env")).unwrap();
    let compose = "
services: { a: { image: x, build: link, env_file: link/a.env, secrets: [s], volumes: ['./link:/a:ro', '../private/a:/b', '../private:/c'] } }
secrets: { s: { file: ../private/a } }";
    fs::write(dir.join("compose.yaml"), compose).unwrap();
    let options = Options {
        confine_to: Some(dir.clone()),
        allow_missing_files: true,
        ..Options::default()
    };
    let before = format!("{:?}", read(&dir, &options).unwrap());
    fs::create_dir(outside.join("private")).unwrap();
    ["a", "a.env", "Dockerfile"]
        .iter()
        .for_each(|name| fs::write(outside.join("private").join(name), "A=1").unwrap());
    assert_eq!(format!("{:?}", read(&dir, &options).unwrap()), before);
}
