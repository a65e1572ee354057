//! Tests of the workloads that result from the first deploy of a directory, and from later ones.
#![allow(clippy::unwrap_used)]

use optimus_common::WorkloadKey;
use optimus_common::spec::{ParseContext, parse_toml};

use super::*;
use crate::needs::DatabaseNeed;
use crate::{Directory, Options, detect, project_file};

const CODE: &str =
    "import os\nos.environ['DATABASE_URL'], os.getenv('REDIS_URL'), os.environ['SECRET_KEY']\n";

/// A directory, and the cluster to which it is deployed.
struct Shop {
    dir: tempfile::TempDir,
    deployed: DeployedWorkloads,
    set: SetVariables,
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn key(environment: &str, workload: &str) -> WorkloadKey {
    WorkloadKey {
        project: name("shop"),
        environment: name(environment),
        workload: name(workload),
    }
}

impl Shop {
    fn new(code: &str) -> Self {
        let shop = Shop {
            dir: tempfile::tempdir().unwrap(),
            deployed: DeployedWorkloads::new(),
            set: SetVariables::default(),
        };
        shop.write("requirements.txt", "psycopg\nredis\n");
        shop.write("Procfile", "release: migrate\nweb: serve\nworker: work\n");
        shop.write("settings.py", code);
        shop
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.dir.path().join(file), text).unwrap();
    }

    fn detect(&self) -> Detected {
        detect(&Directory(self.dir.path().into()), &Options::default()).unwrap()
    }

    fn deploy(&mut self, environment: &str) -> (FirstDeploy, String) {
        self.deploy_detected(self.detect(), environment)
    }

    /// Returns the plan, and the names of the workloads that the project file declares.
    fn deploy_detected(&mut self, mut found: Detected, environment: &str) -> (FirstDeploy, String) {
        (found.adapt(&name("shop"), &name(environment), &self.deployed, &self.set)).unwrap();
        let names = self.apply(&project_file(&name("shop"), &found), environment);
        (found.first_deploy, names)
    }

    fn apply(&mut self, file: &str, environment: &str) -> String {
        let context = ParseContext {
            default_project: Some(name("shop")),
            base_dir: "/srv".into(),
            environment: None,
        };
        let parsed = parse_toml("optimus.toml", file, &context).unwrap();
        let mut names = Vec::new();
        for (workload, spec) in parsed.spec.workloads {
            (self.deployed).insert(key(environment, workload.as_str()), spec.into());
            names.push(workload.to_string());
        }
        names.join(" ")
    }

    fn spec(&self, workload: &str) -> &WorkloadSpec {
        &self.deployed[&key("dev", workload)]
    }
}

#[test]
fn first_deploy_connects_every_process_and_later_ones_keep_that_whatever_the_code_says() {
    let mut shop = Shop::new(CODE);
    let (first, workloads) = shop.deploy("dev");
    assert_eq!(workloads, "cache db web worker");
    assert_eq!(
        first.plan,
        [
            "create the database db (postgres 17, in DATABASE_URL): settings.py reads DATABASE_URL",
            "create the database cache (valkey 9, in REDIS_URL): settings.py reads REDIS_URL",
            "generate the secret SECRET_KEY",
            "run `migrate` before each release starts",
        ]
    );
    for spec in ["web", "worker"].map(|process| shop.spec(process)) {
        assert!(spec.env["DATABASE_URL"].contains("databases.db.password"));
        assert_eq!(spec.env["REDIS_URL"], "{{ databases.cache.url }}");
        assert!(spec.generated_secrets.contains_key("SECRET_KEY"));
    }

    let created = shop.deployed.clone();
    shop.set.secrets.insert("SECRET_KEY".into());
    for code in [CODE, ""] {
        shop.write("settings.py", code);
        let mut found = shop.detect();
        found.propose_version(optimus_common::spec::database::Engine::Postgres, "18");
        let (next, declared) = shop.deploy_detected(found, "dev");
        assert!(next.plan.is_empty() && next.notes.is_empty(), "{next:?}");
        assert_eq!((&declared, &shop.deployed), (&workloads, &created));
    }

    shop.write("Procfile", "web: serve\nworker: work\nclock: tick\n");
    shop.deploy("dev");
    assert!(shop.spec("clock").env.contains_key("DATABASE_URL"));
}

#[test]
fn deploy_without_a_project_file_keeps_the_references_of_an_earlier_file() {
    let mut shop = Shop::new(CODE);
    let section = |service: &str, database: &str| {
        format!(
            "[database.{database}]\nengine = 'postgres'\nversion = 17\n[service.{service}]\nrun = 'serve'\nenv.DATABASE_URL = '{{{{ databases.{database}.url }}}}'\n"
        )
    };
    let file = [section("web", "db"), section("worker", "jobs")].concat();
    shop.apply(&file, "dev");
    for _ in 0..2 {
        assert_eq!(shop.deploy("dev").1, "web worker");
        let url = |process: &str| shop.spec(process).env["DATABASE_URL"].clone();
        assert_eq!(url("web"), "{{ databases.db.url }}");
        assert_eq!(url("worker"), "{{ databases.jobs.url }}");
    }
}

#[test]
fn sqlite_fallback_of_a_connected_application_gets_no_volume_note() {
    let shop = Shop::new("import os\nos.getenv('DATABASE_URL', 'sqlite:///shop.db')\n");
    let found = shop.detect();
    assert_eq!(found.databases.len(), 1);
    let notes = found.volume_notes().join("\n");
    assert!(!notes.contains("adds a volume"), "{notes}");
}

#[test]
fn constants_of_a_connection_are_kept_too() {
    let mut shop = Shop::new("");
    let mut found = shop.detect();
    let env = [("DB_CONNECTION", "pgsql"), ("DB_HOST", "<host>")];
    let engine = optimus_common::spec::database::Engine::Postgres;
    let need = DatabaseNeed::new(engine, &env, "the framework reads it");
    found.databases.push(DatabaseProposal::new(&need));
    shop.deploy_detected(found, "dev");
    shop.deploy("dev");
    assert_eq!(shop.spec("web").env["DB_CONNECTION"], "pgsql");
}

#[test]
fn deployed_service_gains_no_database_and_no_key_in_any_environment() {
    let mut shop = Shop::new("");
    assert_eq!(shop.deploy("dev").1, "web worker");
    shop.write("settings.py", CODE);
    let (next, workloads) = shop.deploy("dev");
    assert_eq!(workloads, "web worker");
    assert!(next.plan.is_empty() && shop.spec("web").generated_secrets.is_empty());
    assert!(next.notes[0].contains("optimus db create db --engine postgres"));
    assert_eq!(shop.deploy("staging").1, "web worker");
}

#[test]
fn secret_or_variable_that_is_set_is_never_replaced() {
    let mut shop = Shop::new(CODE);
    shop.set.secrets = ["DB_HOST".into(), "SECRET_KEY".into()].into();
    shop.set.shared = ["REDIS_URL".into()].into();
    let (first, workloads) = shop.deploy("dev");
    assert_eq!(workloads, "web worker");
    let web = shop.spec("web");
    assert!(first.plan.is_empty() && web.generated_secrets.is_empty());
    assert!(!web.env.contains_key("DATABASE_URL") && !web.env.contains_key("REDIS_URL"));
}

#[test]
fn further_environment_gets_its_own_databases_unless_it_has_their_address() {
    let mut shop = Shop::new(CODE);
    shop.deploy("dev");
    shop.set.secrets.insert("DATABASE_URL".into());
    assert_eq!(shop.deploy("prod").1, "cache web worker");
    shop.set.secrets.clear();
    assert_eq!(shop.deploy("staging").1, "cache db web worker");
}

#[test]
fn existing_database_is_used_only_if_no_other_application_can_own_it() {
    let database = "[database.db]\nengine = 'postgres'\nversion = 16\n";
    let mut alone = Shop::new(CODE);
    alone.apply(database, "dev");
    let (first, _) = alone.deploy("dev");
    assert!(first.plan[0].starts_with("connect the existing database db (postgres 16"));
    assert_eq!(alone.deploy("dev").1, "cache web worker");
    assert!(alone.spec("web").env["DATABASE_URL"].contains("databases.db."));

    let mut shared = Shop::new(CODE);
    shared.apply(&format!("{database}[service.blog]\nrun = 'blog'\n"), "dev");
    for _ in 0..2 {
        assert_eq!(shared.deploy("dev").1, "cache db2 web worker");
        assert!(shared.spec("web").env["DATABASE_URL"].contains("databases.db2."));
    }
}

#[test]
fn only_variables_without_any_source_are_missing() {
    let mut shop = Shop::new(CODE);
    let app = r#"{"env": {"DATABASE_URL": {}, "SECRET_KEY": {}, "TOKEN": {}, "MAIL": {}, "DSN": {}, "MODE": "a"}}"#;
    shop.write("app.json", app);
    shop.set.shared.insert("DSN".into());
    let (first, _) = shop.deploy("dev");
    assert_eq!(Vec::from_iter(first.missing.keys()), ["MAIL", "TOKEN"]);
    shop.set.secrets.insert("MAIL".into());
    let note = shop.deploy("dev").0.missing_note().unwrap();
    assert!(note.starts_with("TOKEN is required"), "{note}");
}

#[test]
fn database_is_proposed_only_if_the_code_certainly_connects_to_it() {
    let parts = "DB_HOST DB_NAME DB_USER DB_PASSWORD";
    let selected = format!("DB_CLIENT DATABASE_URL {parts}");
    for (packages, read, expected) in [
        ("psycopg\nredis", "", ""),
        ("flask", "DATABASE_URL REDIS_URL", ""),
        ("psycopg", "TEST_DATABASE_URL DB_HOST", ""),
        ("psycopg", parts, parts),
        ("psycopg\naiosqlite", parts, ""),
        ("psycopg\npymysql", parts, ""),
        ("psycopg", &selected, "DATABASE_URL"),
        ("psycopg\naiosqlite", &selected, ""),
        ("psycopg\naiosqlite", "DATABASE_URL", "DATABASE_URL"),
        ("redis", "REDIS_HOST", ""),
        ("celery[redis]", "", "CELERY_BROKER_URL"),
    ] {
        let code = Vec::from_iter(read.split(' ').map(|name| format!("os.getenv('{name}')\n")));
        let shop = Shop::new(&code.concat());
        shop.write("requirements.txt", packages);
        let found = shop.detect();
        let env = found.databases.iter().flat_map(|database| &database.env);
        let names = Vec::from_iter(env.map(|(name, _)| name.as_str()));
        assert_eq!(names.join(" "), expected, "{packages}: {read}");
    }
}

#[test]
fn url_for_sqlalchemy_names_the_driver() {
    let shop = Shop::new(CODE);
    shop.write("requirements.txt", "sqlalchemy\nasyncpg\n");
    let (_, url) = &shop.detect().databases[0].env[0];
    assert!(url.starts_with("postgresql+asyncpg://{{"), "{url}");
}
