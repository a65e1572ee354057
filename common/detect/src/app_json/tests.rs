//! Tests of the project files that result from an `app.json`.
#![allow(clippy::unwrap_used)]

use optimus_common::spec::{ParseContext, parse_toml};
use optimus_common::{Bytes, WorkloadKey};

use super::*;
use crate::{Directory, Options, detect, project_file};

const APP: &str = r#"{
  "env": {"MODE": "live", "WORKERS": {"value": 4}, "KEY": {"generator": "secret"}, "TOKEN": {}, "DSN": {"required": false}, "PORT": "80"},
  "addons": ["heroku-redis:mini", {"plan": "heroku-postgresql", "options": {"version": "16"}}, "paper\ntrail"],
  "formation": {"web": {"quantity": 1, "size": "Standard-2X"}, "mail_worker": {"quantity": 3}}
}"#;

type Workloads = BTreeMap<Name, WorkloadSpec>;

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Returns the workloads and the notes of a deploy to an environment.
fn deploy(app: &str, existing: &Workloads, secrets: &[&str]) -> (Workloads, String) {
    let dir = tempfile::tempdir().unwrap();
    for (file, text) in [
        ("app.json", app),
        ("requirements.txt", "redis\n"),
        ("Procfile", "web: serve\nmail_worker: work\n"),
    ] {
        std::fs::write(dir.path().join(file), text).unwrap();
    }
    let mut found = detect(&Directory(dir.path().into()), &Options::default()).unwrap();
    let key = |workload: &Name| WorkloadKey {
        project: name("shop"),
        environment: name("dev"),
        workload: workload.clone(),
    };
    let deployed: DeployedWorkloads = existing
        .iter()
        .map(|(name, spec)| (key(name), spec.clone().into()))
        .collect();
    let secrets: BTreeSet<String> = secrets.iter().map(|name| (*name).to_owned()).collect();
    if let Err(error) = found.app.fit(&name("dev"), &deployed, &secrets) {
        return (Workloads::new(), error.message);
    }
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/srv".into(),
        environment: None,
    };
    let parsed = parse_toml(
        "optimus.toml",
        &project_file(&name("shop"), &found),
        &context,
    )
    .unwrap();
    (parsed.spec.workloads, found.app.notes().join("\n"))
}

#[test]
fn first_deploy_gets_variables_addons_and_formation_and_the_second_keeps_them() {
    let (first, notes) = deploy(APP, &Workloads::new(), &[]);
    let web = &first[&name("web")];
    let worker = &first[&name("mail-worker")];
    assert_eq!((web.replicas, worker.replicas), (None, Some(3)));
    assert_eq!(web.resources.memory_limit, Bytes::mib(1024));
    assert_eq!(worker.env["WORKERS"], "4");
    assert_eq!(
        Vec::from_iter(&worker.runtime.env_defaults),
        ["MODE", "WORKERS"]
    );
    assert_eq!(worker.env["REDIS_URL"], "{{ databases.cache.url }}");
    assert!(worker.env["DATABASE_URL"].starts_with("postgres://{{ databases.db.user }}:"));
    assert!(worker.generated_secrets.contains_key("KEY"));
    assert_eq!(first[&name("db")].database.as_ref().unwrap().version, "16");
    for expected in ["env.PORT is not used", "trail is not used"] {
        assert!(
            notes.contains(expected) && !notes.contains("DSN"),
            "{notes}"
        );
    }
    assert_eq!(deploy(&APP.replace("16", "17"), &first, &["KEY"]).0, first);
}

#[test]
fn existing_application_secrets_and_databases_are_kept() {
    let (without, _) = deploy("{}", &Workloads::new(), &[]);
    for app in [APP, &APP[1..]] {
        assert_eq!(deploy(app, &without, &[]).0, without);
    }

    let (mut existing, _) = deploy(APP, &Workloads::new(), &["DATABASE_URL", "MODE"]);
    let env = &existing[&name("web")].env;
    assert!(!env.contains_key("DATABASE_URL") && !env.contains_key("MODE"));
    assert!(!existing.contains_key(&name("db")));

    existing.get_mut(&name("cache")).unwrap().labels.clear();
    let (next, _) = deploy(APP, &existing, &[]);
    assert!(!next.contains_key(&name("cache")) && next[&name("web")].env.contains_key("REDIS_URL"));
}

#[test]
fn unusable_file_is_reported_and_that_of_another_tool_is_not() {
    let notes = |app| deploy(app, &Workloads::new(), &[]).1;
    assert_eq!(notes(r#"{"expo": {"name": "shop"}}"#), "");
    assert!(notes("{\"env\": {},}").starts_with("cannot read app.json: it is not valid JSON"));
    assert!(notes("{\"env\":\u{a0}{}}").contains("U+00A0"));
    assert!(notes(r#"{"env": {"KEY": {"generator": "uuid"}}}"#).contains("`generator` must be"));
    assert!(notes(r#"{"addons": "heroku-redis"}"#).contains("must be an array"));
}

#[test]
fn build_job_of_a_pipeline_is_no_earlier_deploy() {
    let (mut jobs, _) = deploy("{}", &Workloads::new(), &[]);
    for job in jobs.values_mut() {
        let label = optimus_common::model::pipelines::JOB_LABEL;
        job.labels.insert(label.to_owned(), "web".to_owned());
    }
    let (workloads, notes) = deploy(r#"{"env": {"GREETING": "hello"}}"#, &jobs, &[]);
    assert!(
        workloads
            .values()
            .all(|spec| spec.env.contains_key("GREETING")),
        "{notes}"
    );
}
