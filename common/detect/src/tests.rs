//! Tests of what a deploy makes of a directory, for new and for deployed applications.
#![allow(clippy::unwrap_used)]

use optimus_common::environment::EnvironmentRules;
use optimus_common::spec::{DataHint, ParseContext, ParsedProject, WorkloadSpec, parse_toml};
use optimus_common::{Bytes, Name, WorkloadKey};

use super::*;

type Files<'f> = [(&'f str, &'f str)];

const HOOKS: &str = r#"{"scripts": {"start": "node a.js", "build": "b", "heroku-postbuild": "c"}}"#;
const MANAGE: &str = "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'shop.settings')";
const SETTINGS: &str = "BASE_DIR = Path(__file__).parent.parent\nMEDIA_ROOT = BASE_DIR / 'media'\n\
    DATABASES = {'default': {\n'ENGINE': 'django.db.backends.sqlite3',\n'NAME': BASE_DIR / 'db.sqlite3',\n}}\n";

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// Reads a directory as a deploy does, and records the result in `deployed`. The warnings include the notes.
fn deploy(files: &Files<'_>, deployed: &mut DeployedWorkloads) -> ParsedProject {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in files {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let listing = Directory(dir.path().into());
    let context = ParseContext {
        default_project: Some(name("shop")),
        base_dir: dir.path().into(),
        environment: None,
    };
    let parse = |text: &str| parse_toml("optimus.toml", text, &context).unwrap();
    let mut parsed = match files.iter().find(|(path, _)| *path == "optimus.toml") {
        Some((_, text)) => parse(text),
        None => {
            let mut found = detect(&listing, &Options::default()).unwrap();
            found.keep_deployed(&name("shop"), &name("dev"), deployed);
            let mut parsed = parse(&project_file(&name("shop"), &found));
            found.mark_defaults(&name("shop"), &mut parsed.inherited);
            parsed.warnings.extend(found.volume_notes());
            parsed.warnings.extend(found.notes);
            parsed
        }
    };
    complete::complete_builds(&mut parsed, true, deployed, |_| listing.clone()).unwrap();
    for (workload, spec) in &parsed.spec.workloads {
        let key = WorkloadKey {
            project: name("shop"),
            environment: name("dev"),
            workload: workload.clone(),
        };
        deployed.insert(key, spec.clone().into());
    }
    parsed
}

fn first(project: &ParsedProject) -> &WorkloadSpec {
    let mut workloads = project.spec.workloads.values();
    workloads.find(|spec| spec.database.is_none()).unwrap()
}

fn steps(project: &ParsedProject) -> String {
    let plans = first(project).build.iter();
    let lines: Vec<String> = plans.flat_map(BuildPlan::display_steps).collect();
    lines.join("; ")
}

fn mounts(project: &ParsedProject) -> Vec<&str> {
    let mounts = first(project).placement.mounts.iter();
    mounts.map(|mount| mount.path.as_str()).collect()
}

#[test]
fn default_memory_reserves_no_more_and_stays_within_the_maximum() {
    let next = r#"{"dependencies": {"next": "15"}}"#;
    let own = "name = 'web'\nrun = './a'\nbuild = 'make'";
    for (file, request) in [
        (("main.py", ""), 128),
        (("optimus.toml", own), 128),
        (("package.json", next), 192),
    ] {
        let project = deploy(&[file], &mut DeployedWorkloads::new());
        for (maximum, expected) in [
            (1024, (request, 512)),
            (256, (request, 256)),
            (64, (64, 64)),
        ] {
            let mut rules = EnvironmentRules::default();
            rules.maximum.memory = Some(Bytes::mib(maximum));
            let mut spec = first(&project).clone();
            rules.apply_defaults(&mut spec, *project.inherited.values().next().unwrap());
            assert_eq!(
                (spec.resources.memory_request, spec.resources.memory_limit),
                (Bytes::mib(expected.0), Bytes::mib(expected.1)),
                "{file:?}"
            );
        }
    }
}

#[test]
fn release_command_precedes_every_process_without_a_web_process() {
    let procfile = "worker: ./work\nclock: ./tick\nrelease: ./migrate\n";
    let project = deploy(&[("Procfile", procfile)], &mut DeployedWorkloads::new());
    let update = |service: &str| &project.spec.workloads[&name(service)].update;
    assert!(update("worker").release.is_some() && update("worker").after.is_empty());
    assert_eq!(update("clock").after, [name("worker")]);
}

#[test]
fn hooks_reach_new_and_existing_services() {
    let file = "name = 'shop'\nrun = 'node a.js'\nbuild = 'auto'";
    let bare = [("package.json", HOOKS)];
    for files in [&bare[..], &[bare[0], ("optimus.toml", file)]] {
        let mut deployed = DeployedWorkloads::new();
        for _ in 0..2 {
            assert_eq!(
                steps(&deploy(files, &mut deployed)),
                "npm run heroku-postbuild"
            );
        }

        let mut deployed = DeployedWorkloads::new();
        let without = HOOKS.replace("heroku-", "x");
        deploy(&[("package.json", &without)], &mut deployed);
        assert_eq!(
            steps(&deploy(files, &mut deployed)),
            "npm run heroku-postbuild"
        );
    }
}

#[test]
fn only_a_new_application_lists_volumes_and_it_never_loses_them() {
    let django = |requirements, settings| {
        [
            ("requirements.txt", requirements),
            ("manage.py", MANAGE),
            ("shop/settings.py", settings),
        ]
    };
    let mut deployed = DeployedWorkloads::new();
    for files in [
        django("django", SETTINGS),
        django("django\npsycopg", SETTINGS),
        django("django", ""),
    ] {
        let project = deploy(&files, &mut deployed);
        let mut paths = mounts(&project);
        paths.sort_unstable();
        assert_eq!(paths, ["db.sqlite3", "media"]);
        assert_eq!(first(&project).placement.file_mounts, [name("sqlite")]);
    }

    let mut deployed = DeployedWorkloads::new();
    deploy(&django("django", ""), &mut deployed);
    let project = deploy(&django("django", SETTINGS), &mut deployed);
    assert!(mounts(&project).is_empty());
    assert_eq!(
        first(&project).clone().take_data_hints(),
        [
            DataHint::SqliteFile("db.sqlite3".into()),
            DataHint::Uploads("media".into()),
            DataHint::SqliteDriver
        ]
    );
}

#[test]
fn sqlite_file_is_kept_without_its_code() {
    let package = |dependencies: &str| {
        format!(r#"{{"scripts": {{"start": "node a.js"}}, "dependencies": {{{dependencies}}}}}"#)
    };
    let [alone, both, prisma] = [
        r#""sqlite3": "5""#,
        r#""sqlite3": "5", "pg": "8""#,
        r#""prisma": "6", "pg": "8""#,
    ]
    .map(package);
    let schema = |url: &str| format!("datasource db {{\n  provider = \"sqlite\"\n  {url}\n}}");
    let [named, from_env, without] = [
        "url = \"file:./shop.db\"",
        "url = env(\"DATABASE_URL\")",
        "",
    ]
    .map(schema);
    let env = (
        ".env.example",
        "DATABASE_URL=\"file:./dev.db?connection_limit=1\"",
    );
    let cases: [(&str, &Files<'_>, &str); 8] = [
        (
            &alone,
            &[("a.js", "open('shop.db')")],
            "sqlite at file shop.db",
        ),
        (
            &alone,
            &[("a.js", "open('data/shop.db')")],
            "sqlite at data",
        ),
        (
            &alone,
            &[("db/index.js", "open('db/shop.db')")],
            "sqlite at file db/shop.db",
        ),
        (
            &both,
            &[("a.js", "open('shop.db')")],
            "sqlite at file shop.db",
        ),
        (
            &both,
            &[(
                "a.js",
                "open('shop.db')\nnew Pool(process.env.DATABASE_URL)",
            )],
            "",
        ),
        (
            &prisma,
            &[("prisma/schema.prisma", &named)],
            "sqlite at file prisma/shop.db",
        ),
        (
            &prisma,
            &[("prisma/schema.prisma", &from_env), env],
            "sqlite at file prisma/dev.db",
        ),
        (
            &prisma,
            &[("prisma/schema.prisma", &without), env],
            "sqlite at file dev.db",
        ),
    ];
    for (package, files, expected) in cases {
        let files = [&[("package.json", package)], files].concat();
        let project = deploy(&files, &mut DeployedWorkloads::new());
        let mut spec = first(&project).clone();
        assert_eq!(
            spec.placement.volume_entries().concat(),
            expected,
            "{files:?}"
        );
        let hints = spec.take_data_hints();
        assert!(
            hints.len() == 2 && hints[1] == DataHint::SqliteDriver,
            "{hints:?}"
        );
    }
}

#[test]
fn data_server_beside_an_application_does_not_build_it() {
    for (run, is_built) in [("mkdir -p db && mongod --dbpath db", false), ("a.sh", true)] {
        let file = format!("name = 'db'\nrun = '{run}'\nbuild.tools = ['mongodb']\n");
        let files = [("package.json", HOOKS), ("optimus.toml", &file)];
        let project = deploy(&files, &mut DeployedWorkloads::new());
        assert_eq!(first(&project).build.is_some(), is_built, "{run}");
    }
}

#[test]
fn project_file_can_decline_volumes_or_link_its_database() {
    let project = |volumes: &str| {
        let file = format!("name = 'web'\nrun = './a'\nbuild = 'auto'\nvolumes = [{volumes}]");
        let files = [
            ("requirements.txt", "django"),
            ("manage.py", MANAGE),
            ("shop/settings.py", SETTINGS),
            ("optimus.toml", &file),
        ];
        deploy(&files, &mut DeployedWorkloads::new())
    };
    assert_eq!(
        first(&project("")).clone().take_data_hints(),
        [DataHint::NoVolumes]
    );
    let linked = project("'sqlite at sqlite-data'");
    assert_eq!(steps(&linked).matches("ln -sf").count(), 1);
    let hints = first(&linked).clone().take_data_hints();
    assert!(!hints.contains(&DataHint::SqliteFile("db.sqlite3".into())));
}

#[test]
fn python_project_is_told_about_the_missing_driver_of_an_addon() {
    for (requirements, is_missing) in [("flask", true), ("flask\npsycopg2", false)] {
        let files = [
            ("requirements.txt", requirements),
            ("Procfile", "web: flask run"),
            ("app.json", r#"{"addons": ["heroku-postgresql"]}"#),
        ];
        let notes = deploy(&files, &mut DeployedWorkloads::new())
            .warnings
            .join("\n");
        assert_eq!(notes.contains("lists no driver"), is_missing, "{notes}");
    }
}

#[test]
fn own_steps_keep_the_package_manager_and_the_virtual_environment() {
    let workspace = ("pyproject.toml", "[tool.uv.workspace]\nmembers = ['api']");
    let pip = ("requirements.txt", "flask");
    for (manifest, step, expected, has_venv) in [
        (workspace, "uv sync --package api", "command -v uv", true),
        (
            pip,
            "pip install -r prod.txt",
            "python3 -m venv .venv; pip",
            true,
        ),
        (
            pip,
            "pip install --target lib flask",
            "pip install --target",
            true,
        ),
        (workspace, "make", "make", false),
    ] {
        let file = format!("name = 'web'\nrun = './a'\nbuild.steps = ['{step}']");
        let project = deploy(
            &[manifest, ("optimus.toml", &file)],
            &mut DeployedWorkloads::new(),
        );
        let steps = steps(&project);
        assert!(
            steps.trim_start_matches("sh -c ").starts_with(expected),
            "{steps}"
        );
        let path = &first(&project).build.as_ref().unwrap().path;
        assert_eq!(path.contains(&".venv/bin".into()), has_venv, "{step}");
    }
}
