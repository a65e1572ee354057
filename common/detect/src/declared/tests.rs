//! Tests of the workloads and the needs that result from a repository's own deployment files.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use optimus_common::spec::database::Engine;
use optimus_common::spec::{self, Kind, ParseContext, WorkloadSpec, parse_toml};
use optimus_common::{Name, WorkloadKey};

use crate::{
    DeployedWorkloads, DetectError, Detected, Directory, Options, Port, detect, project_file,
};

type Files<'f> = [(&'f str, &'f str)];

const NODE: (&str, &str) = (
    "package.json",
    r#"{"scripts": {"start": "node a.js", "build": "tsc"}, "dependencies": {"express": "5", "prisma": "6"}}"#,
);
const IMAGE: &str = "FROM node:24\nWORKDIR /srv\nEXPOSE 80\n";
const FLY: &str = r#"
app = "shop"
[build]
dockerfile = "deploy/Dockerfile"
build-target = "live"
[deploy]
release_command = "/srv/bin/migrate"
[env]
DATABASE_URL = "file:/srv/data/shop.db"
SITE = "https://shop.fly.dev/"
[processes]
mail_worker = "node mail.js"
app = "node a.js --port 3000"
[http_service]
internal_port = 3000
processes = ["app"]
checks = [{ path = "/up" }]
[mounts]
source = "data"
destination = "/srv/data"
processes = ["app"]
[[vm]]
memory = "1gb"
"#;
const RENDER: &str = r#"
services:
  - { type: cron, name: Nightly Report, runtime: node, schedule: "0 3 * * *", startCommand: node report.js }
  - type: web
    name: shop
    runtime: node
    buildCommand: npm ci && npm run icons && npm run build && npm run migrate; ./more.sh
    startCommand: node server.js
    healthCheckPath: /up
    domains: [shop.example]
    envVars:
      - fromGroup: common
      - { key: MODE, value: live }
      - { key: NODE_VERSION, value: 22.10 }
      - { key: SIGNING_KEY, generateValue: true }
      - { key: MAIL_TOKEN, sync: false }
      - { key: STORE, fromDatabase: { name: main, property: connectionString } }
      - { key: ARCHIVE, fromDatabase: { name: old, property: connectionString } }
      - { key: QUEUE_HOST, fromService: { type: keyvalue, name: queue, property: host } }
  - { type: pserv, name: search, runtime: node, startCommand: node search.js }
  - { type: web, name: docs, runtime: node, rootDir: docs, startCommand: node docs.js }
  - { type: keyvalue, name: queue }
databases:
  - { name: main, postgresMajorVersion: "16" }
  - { name: old }
envVarGroups:
  - { name: common, envVars: [{ key: MODE, value: test }, { key: LEVEL, value: 3 }] }
"#;
const RAILWAY: &str = r#"{
  "deploy": {"startCommand": "node dev.js", "preDeployCommand": ["node migrate.js"], "healthcheckPath": "up", "numReplicas": 2},
  "environments": {"production": {"deploy": {"startCommand": "node live.js -p 8080"}}}
}"#;
const EXAMPLE: &str = "DATABASE_URL=postgresql+asyncpg://me:hunter2@localhost/shop\nTEST_REDIS_URL=redis://localhost\n\
    export SESSION_SECRET='hunter2'\nSTRIPE_SECRET_KEY=your-key\nPEM=\"first\nsecond=\n\"\n\n# Required\nMAIL_HOST=\n\n\
    # Only required for uploads\nBUCKET=<name>\nDEBUG=hunter2 # verbose\nsome words\n";

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn try_detect(files: &Files<'_>, containers: bool) -> Result<Detected, DetectError> {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let options = Options {
        containers,
        ..Options::default()
    };
    detect(&Directory(dir.path().into()), &options)
}

fn detected(files: &Files<'_>) -> Detected {
    try_detect(files, true).unwrap()
}

/// Returns the workloads of the generated project file, which must be valid.
fn workloads(found: &Detected) -> BTreeMap<String, WorkloadSpec> {
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: "/srv".into(),
        environment: None,
    };
    let file = project_file(&name("shop"), found);
    let parsed = parse_toml("optimus.toml", &file, &context);
    let project = parsed
        .unwrap_or_else(|errors| panic!("{errors}\n{file}"))
        .spec;
    assert_eq!(spec::check(&project), [], "{file}");
    let all = project.workloads.into_iter();
    all.map(|(name, spec)| (name.to_string(), spec)).collect()
}

fn run(found: &Detected) -> &str {
    found.processes[0].run.as_deref().unwrap()
}

fn note<'f>(found: &'f Detected, file: &str) -> &'f str {
    let mut notes = found.notes.iter();
    notes.find(|note| note.starts_with(file)).unwrap()
}

fn variables(found: &Detected, engine: Engine) -> Vec<String> {
    let databases = found.needs.databases.iter();
    let env = databases
        .filter(|one| one.engine == engine)
        .flat_map(|one| &one.env);
    env.map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn fly_toml_describes_an_image_or_a_build_without_one() {
    let files = [NODE, ("fly.toml", FLY), ("deploy/Dockerfile", IMAGE)];
    for (containers, root, mount) in [(true, "/srv", "/srv/data"), (false, ".", "data")] {
        let found = try_detect(&files, containers).unwrap();
        assert_eq!(found.build.dockerfile.is_some(), containers);
        assert_eq!(found.processes[0].inner_port, containers.then_some(3000));
        assert_eq!(run(&found), "node a.js --port $PORT");
        assert_eq!(found.release_command, Some(format!("{root}/bin/migrate")));
        let all = workloads(&found);
        let (web, worker) = (&all["web"], &all["mail-worker"]);
        assert_eq!(web.placement.volume_entries(), [format!("disk at {mount}")]);
        assert_eq!(web.env["DATABASE_URL"], format!("file:{root}/data/shop.db"));
        assert_eq!(worker.env["SITE"], "{{ services.web.public_url }}");
        assert!(worker.ports.is_empty() && worker.placement.volumes.is_empty());
        let file = project_file(&name("shop"), &found);
        assert!(file.contains("health = \"/up\""), "{file}");
        assert_eq!(file.contains("build.target = \"live\""), containers);
        assert!(note(&found, "fly.toml").contains("not used: vm"));
    }
}

#[test]
fn render_yaml_gives_services_jobs_databases_and_variables() {
    let found = detected(&[
        NODE,
        ("render.yaml", RENDER),
        ("Dockerfile", IMAGE),
        ("fly.toml", ""),
    ]);
    assert_eq!(run(&found), "node server.js");
    assert_eq!(
        found.build.display_steps()[1..],
        ["npm run icons", "npm run build"]
    );
    assert_eq!(found.release_command.as_deref(), Some("npm run migrate"));
    assert_eq!(found.build.tools[0].version.as_deref(), Some(">= 22, < 23"));
    assert_eq!(variables(&found, Engine::Postgres), ["STORE=<url>"]);
    assert_eq!(variables(&found, Engine::Valkey), ["QUEUE_HOST=<host>"]);
    assert_eq!(found.needs.databases[0].version.as_deref(), Some("16"));
    assert_eq!(Vec::from_iter(found.needs.keys.keys()), ["SIGNING_KEY"]);
    assert_eq!(
        Vec::from_iter(found.needs.required.keys()),
        ["ARCHIVE", "MAIL_TOKEN"]
    );
    let all = workloads(&found);
    assert_eq!(
        [&all["web"].env["MODE"], &all["web"].env["LEVEL"]],
        ["live", "3"]
    );
    assert_eq!(all["nightly-report"].kind, Kind::Job);
    let file = project_file(&name("shop"), &found);
    let (before, search) = file.split_once("[service.search]").unwrap();
    assert!(search.contains("default_url = false") && !before.contains("default_url"));
    assert_eq!(
        note(&found, "render.yaml"),
        "render.yaml: not used: domains, service docs, database old, all of fly.toml, `./more.sh` in buildCommand"
    );
}

#[test]
fn railway_file_gives_a_service_or_a_job_and_yields_to_a_procfile() {
    let found = detected(&[NODE, ("railway.json", RAILWAY)]);
    assert_eq!(run(&found), "node live.js -p $PORT");
    assert_eq!(found.release_command.as_deref(), Some("node migrate.js"));
    assert_eq!(
        found.processes[0].settings.health_path.as_deref(),
        Some("/up")
    );
    assert_eq!(
        note(&found, "railway"),
        "railway.json: not used: deploy.numReplicas"
    );

    let found = detected(&[
        NODE,
        ("railway.json", RAILWAY),
        ("Procfile", "web: node b.js"),
    ]);
    assert_eq!(run(&found), "node b.js");
    assert!(note(&found, "railway").ends_with("the command of web (the Procfile has one)"));

    let job = "[deploy]\nstartCommand = 'node report.js'\ncronSchedule = '0 3 * * *'\n";
    let found = detected(&[NODE, ("railway.toml", job)]);
    assert_eq!(found.processes[0].port, Port::None);
    assert_eq!(workloads(&found)["shop"].kind, Kind::Job);
}

#[test]
fn framework_migrates_although_the_start_command_is_declared() {
    let found = detected(&[
        ("Gemfile", "gem 'rails'\ngem 'pg'\ngem 'puma'\n"),
        ("config.ru", ""),
        ("bin/rails", ""),
        ("config/application.rb", ""),
        (
            "config/database.yml",
            "production:\n  adapter: postgresql\n",
        ),
        ("db/migrate/1_create.rb", ""),
        ("railway.toml", "deploy.startCommand = 'puma'"),
    ]);
    assert_eq!(run(&found), "bundle exec puma");
    assert!(found.release_command.unwrap().contains("db:"));
}

#[test]
fn build_command_does_not_repeat_a_build_script_that_migrates() {
    let package = NODE.1.replace("tsc", "prisma migrate deploy && tsc");
    let railway = ("railway.toml", "build.buildCommand = 'npm run build'");
    let found = detected(&[("package.json", &package), railway]);
    let steps = found.build.display_steps().join("; ");
    assert!(
        steps.contains("tsc") && !steps.contains("run build"),
        "{steps}"
    );
}

#[test]
fn django_serves_uploads_from_its_disk_and_gets_only_a_check_that_it_accepts() {
    let render = "services:\n- {type: web, name: a, runtime: python, healthCheckPath: /up, \
        disk: {name: a, mountPath: /opt/render/project/src/media}}";
    let manage = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')";
    let urls = "urlpatterns = []\nurlpatterns += static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT)\n";
    for (host, is_checked) in [("*", true), ("shop.example", false)] {
        let settings = format!(
            "BASE_DIR = Path(__file__).parent.parent\nROOT_URLCONF = 'shop.urls'\nALLOWED_HOSTS = ['{host}']\n\
            MEDIA_URL = '/media/'\nMEDIA_ROOT = BASE_DIR / 'media'\n"
        );
        let found = detected(&[
            ("requirements.txt", "django\ngunicorn\n"),
            ("manage.py", manage),
            ("shop/settings.py", &settings),
            ("shop/urls.py", urls),
            ("render.yaml", render),
        ]);
        let file = project_file(&name("shop"), &found);
        assert_eq!(file.contains("health = \"/up\""), is_checked, "{file}");
        assert!(file.contains("\" = \"disk\" }"), "{file}");
        let entries = workloads(&found)["shop"].placement.volume_entries();
        assert_eq!(entries, ["disk at media"]);
    }
}

#[test]
fn url_of_the_old_database_is_replaced() {
    let fly = "[env]\nDB = 'postgres://me:hunter2@db.example/shop'\nSECRET_KEY = 'hunter2'\n";
    let found = detected(&[NODE, ("fly.toml", fly)]);
    assert_eq!(variables(&found, Engine::Postgres), ["DB=<url>"]);
    assert!(!project_file(&name("shop"), &found).contains("hunter2"));
}

#[test]
fn deployed_service_neither_loses_nor_gains_a_disk() {
    let fly =
        "env.DB = 'file:/data/shop.db'\nmounts = { source = 'data', destination = '/data' }\n";
    let with = [NODE, ("fly.toml", fly)];
    for (first, second) in [(&with[..], &with[..1]), (&with[..1], &with[..])] {
        let before = workloads(&detected(first)).remove("shop").unwrap();
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("dev"),
            workload: name("shop"),
        };
        let deployed = DeployedWorkloads::from([(key, before.clone().into())]);
        let mut found = detected(second);
        found.keep_deployed(&name("shop"), &name("dev"), &deployed);
        let after = &workloads(&found)["shop"];
        assert_eq!(after.placement.mounts, before.placement.mounts);
        assert_eq!(after.env.get("DB"), before.env.get("DB"));
        assert_eq!(after.env.contains_key("DB"), first.len() == 2);
    }
}

#[test]
fn byte_order_mark_and_line_ends_do_not_change_the_result() {
    let schema = "datasource db {\n  provider = \"mysql\" // local\n  url = env(\"DB\")\n}\n";
    for (file, text) in [
        ("fly.toml", FLY),
        ("render.yaml", RENDER),
        ("railway.json", RAILWAY),
        (".env.example", EXAMPLE),
        ("prisma/schema.prisma", schema),
    ] {
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let plain = detected(&[NODE, (file, text)]);
        assert_ne!(plain, detected(&[NODE]), "{file}");
        assert_eq!(detected(&[NODE, (file, &saved)]), plain, "{file}");
    }
}

#[test]
fn broken_file_is_refused_with_its_cause() {
    for (file, text, cause) in [
        ("fly.toml", "app = 'a'\nbuilder: x\n", "line 2: "),
        (
            "fly.toml",
            "[mounts]\nsource = 'data'\n",
            "no `destination`",
        ),
        (
            "fly.toml",
            "mounts.destination = 'my data'",
            "must start with /",
        ),
        ("fly.toml", "processes.app = 'echo \"a'", "unclosed"),
        (
            "railway.json",
            "{\n\"deploy\": {},\n}",
            "line 3: trailing comma",
        ),
        ("railway.json", "{\"deploy\":\u{a0}{}}", "U+00A0"),
        ("railway.json", "[]", "table of settings"),
        (
            "railway.toml",
            "deploy.cronSchedule = 'daily'",
            "five fields",
        ),
        ("render.yaml", "services:\n  - name: \"a\"b\n", "line 2"),
        ("render.yaml", "services: [web]", "must be a mapping"),
    ] {
        let message = try_detect(&[NODE, (file, text)], true).unwrap_err().message;
        assert!(
            message.starts_with(&format!("cannot read {file}: ")),
            "{message}"
        );
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn example_variables_give_needs_but_no_values() {
    let found = detected(&[NODE, (".env.sample", EXAMPLE)]);
    assert_eq!(
        variables(&found, Engine::Postgres),
        ["DATABASE_URL=postgresql+asyncpg://<user>:<password>@<host>:<port>/<name>"]
    );
    assert_eq!(found.needs.databases.len(), 1);
    assert_eq!(Vec::from_iter(found.needs.keys.keys()), ["SESSION_SECRET"]);
    assert_eq!(
        Vec::from_iter(found.needs.required.keys()),
        ["MAIL_HOST", "STRIPE_SECRET_KEY"]
    );
    assert!(note(&found, ".env.sample").ends_with("line 15 (not NAME=value), PEM, BUCKET, DEBUG"));
    assert!(!format!("{found:?}").contains("hunter2"));
}

#[test]
fn prisma_schema_gives_the_database_its_client_and_its_migrations() {
    let six = "datasource db {\n// provider = \"sqlite\"\nprovider = \"postgresql\"\nurl = env(\"POOL\")\n\
        directUrl = env(\"DIRECT\")\nshadowDatabaseUrl = env(\"SHADOW\")\n}";
    let migration = ("prisma/migrations/1/migration.sql", "");
    let found = detected(&[NODE, ("prisma/schema.prisma", six), migration]);
    assert_eq!(
        variables(&found, Engine::Postgres),
        ["POOL=<url>", "DIRECT=<url>"]
    );
    assert_eq!(
        found.build.display_steps()[1..],
        ["prisma generate", "npm run build"]
    );
    assert_eq!(
        found.release_command.as_deref(),
        Some("prisma migrate deploy")
    );

    let config =
        "export default { schema: './db', datasource: { url: process.env['DATABASE_URL'] } }";
    let seven = ("db/main.prisma", "datasource db { provider = \"mysql\" }");
    let found = detected(&[NODE, ("prisma.config.ts", config), seven]);
    assert_eq!(variables(&found, Engine::Mariadb), ["DATABASE_URL=<url>"]);
    assert!(found.release_command.is_none() && note(&found, "db/main").contains("no migrations"));

    let sqlite = "datasource db {\nprovider = \"sqlite\"\nurl = env(\"DB\")\n}";
    let example = (".env.example", "DB=file:../data/shop.db");
    let found = detected(&[NODE, ("prisma/schema.prisma", sqlite), example]);
    let shop = &workloads(&found)["shop"];
    assert_eq!(shop.env["DB"], "file:../data/shop.db");
    assert_eq!(shop.placement.volume_entries(), ["sqlite at data"]);
}
