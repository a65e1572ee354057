//! Tests of the ports, migrations and needs of Node.js applications.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use crate::{Detected, Directory, Options, Port, detect, quoting};

pub(crate) fn detected(files: &[(&str, &str)], containers: bool) -> Detected {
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
    detect(&Directory(dir.path().into()), &options).unwrap()
}

fn application(scripts: &serde_json::Value, names: &str, files: &[(&str, &str)]) -> Detected {
    let names = names.split_whitespace();
    let dependencies = serde_json::Map::from_iter(names.map(|name| (name.into(), "1".into())));
    let package = json!({"scripts": scripts, "dependencies": dependencies}).to_string();
    detected(
        &[&[("package.json", package.as_str())], files].concat(),
        true,
    )
}

#[test]
fn start_script_gets_a_port_unless_there_is_evidence_against_it() {
    for (start, dependencies, source, expected) in [
        ("cms start", "cms", "", Port::Given),
        ("cms start", "cms bullmq", "", Port::Given),
        ("node a.js", "", "require('./app')", Port::Given),
        ("node a.js", "", "setInterval(tick, 1000)", Port::None),
        ("node a.js", "discord.js", "", Port::None),
        ("node a.js", "discord.js express", "", Port::Given),
        ("node dist/worker.js", "ms", "", Port::None),
    ] {
        let found = application(&json!({"start": start}), dependencies, &[("a.js", source)]);
        assert_eq!(found.processes[0].port, expected, "{start}, {dependencies}");
    }
}

#[test]
fn migration_script_becomes_the_release_command() {
    let migrations = [("db/migrations/1.js", "")];
    let migrate = "knex migrate:latest";
    for (scripts, files, expected) in [
        (
            json!({"start": "a", "migrate": migrate}),
            &migrations[..],
            Some("npm run migrate"),
        ),
        (json!({"start": "a", "migrate": migrate}), &[], None),
        (
            json!({"start": "a", "migrate:test": migrate}),
            &migrations,
            None,
        ),
        (
            json!({"start": "a", "migrate": "drizzle-kit generate"}),
            &migrations,
            None,
        ),
        (
            json!({"start": "npm run up && a", "up": migrate}),
            &migrations,
            None,
        ),
    ] {
        let found = application(&scripts, "pg", files);
        assert_eq!(found.release_command.as_deref(), expected, "{scripts}");
    }
}

#[test]
fn own_migration_program_is_run_and_another_script_is_named() {
    let found = |script: &str| application(&json!({"start": "a", "migrate": script}), "pg", &[]);
    let own = found("node db/migrate.js");
    assert_eq!(own.release_command.as_deref(), Some("npm run migrate"));
    let other = found("node migrate-from-v1.js");
    assert_eq!(other.release_command, None);
    assert!(other.notes.iter().any(|note| note.contains("`migrate`")));
}

#[test]
fn build_script_leaves_its_migration_of_a_server_to_the_release() {
    let scripts = json!({"start": "a", "build": "prisma generate && prisma db push && next build"});
    let plan = |provider: &str| {
        let schema = format!("datasource db {{\n provider = \"{provider}\"\n}}");
        let found = application(&scripts, "prisma", &[("prisma/schema.prisma", &schema)]);
        let step = quoting::command_line(&found.build.steps.last().unwrap().run);
        (step, found.release_command)
    };
    let (step, release) = plan("postgresql");
    assert!(step.contains("prisma generate && next build"), "{step}");
    assert_eq!(release.as_deref(), Some("prisma db push"));
    assert_eq!(plan("sqlite").0, "npm run build");
}

#[test]
fn strapi_gets_its_keys_database_and_uploads() {
    let found = application(&json!({"start": "strapi start"}), "@strapi/strapi pg", &[]);
    assert_eq!(found.processes[0].port, Port::Given);
    assert!(found.needs.keys.contains_key("APP_KEYS"));
    let client = ("DATABASE_CLIENT".to_owned(), "postgres".to_owned());
    assert!(found.needs.databases[0].env.contains(&client));
    assert_eq!(found.volumes[0].path, "public/uploads");
}

#[test]
fn destination_of_uploads_is_kept() {
    for (source, expected) in [
        ("multer({ dest: 'public/photos/' })", "public/photos"),
        ("diskStorage({ destination: './files' })", "files"),
        (
            "multer.diskStorage({ destination: (req, file, cb) => {\n cb(null, './data/in');",
            "data/in",
        ),
        ("multer({ dest: 'tmp/' })", ""),
        ("multer({ dest: '../out' })", ""),
        ("multer({ dest: 'src' })", ""),
    ] {
        let files = [("src/files/local/uploader.ts", source)];
        let found = application(&json!({"start": "a"}), "multer", &files);
        let paths = Vec::from_iter(found.volumes.iter().map(|volume| volume.path.as_str()));
        assert_eq!(paths.join(" "), expected, "{source}");
    }
}

#[test]
fn unused_dockerfile_gives_the_version_unless_another_file_does() {
    let dockerfile = (
        ".docker/Dockerfile",
        "FROM node:20-alpine AS build\nFROM build",
    );
    for (files, expected) in [
        (&[dockerfile][..], ">= 20, < 21"),
        (&[dockerfile, (".nvmrc", "22")][..], ">= 22, < 23"),
    ] {
        let found = application(&json!({"start": "a"}), "", files);
        assert_eq!(found.build.tools[0].version.as_deref(), Some(expected));
    }
}
