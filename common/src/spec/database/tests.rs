//! Tests for `[database.NAME]`, `[secret.NAME]` and the references to them.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::secret::SecretValue;
use crate::spec::{ParseContext, ParsedProject, SecretFormat, SecretGenerator, parse_toml};

const DB: &str = "[database.db]\nengine = 'postgres'\nversion = 17\n";

fn parse(text: &str, environment: &str) -> Result<ParsedProject, String> {
    let context = ParseContext {
        default_project: Name::new("shop").ok(),
        base_dir: "/srv/shop".into(),
        environment: Name::new(environment).ok(),
    };
    parse_toml("optimus.toml", text, &context).map_err(|errors| errors.to_string())
}

fn workload(text: &str, name: &str) -> WorkloadSpec {
    let parsed = parse(text, "dev").unwrap();
    assert_eq!(crate::spec::check(&parsed.spec), []);
    parsed.spec.workloads[&Name::new(name).unwrap()].clone()
}

#[test]
fn backup_table_changes_only_the_fields_that_it_sets() {
    let policy = |line: &str| workload(&format!("{DB}{line}"), "db").backup;
    let remote = policy("backup.to = 'node:vault'").unwrap();
    assert!(remote.schedule.is_some() && remote.continuous.is_some());
    assert!(remote.restore_test.unwrap().check.is_some());
    let plain = policy("backup = { continuous = false, restore_test = false }").unwrap();
    assert!(plain.schedule.is_some() && plain.continuous.is_none() && plain.restore_test.is_none());
    assert_eq!(policy("backup.schedule = false").unwrap().schedule, None);
    assert_eq!(policy("backup = false"), None);
}

#[test]
fn default_jitter_belongs_to_the_default_schedule() {
    let jitter = |line: &str| {
        let policy = workload(&format!("{DB}{line}"), "db").backup.unwrap();
        policy.schedule.unwrap().jitter.0 / 1000
    };
    assert_eq!(jitter("backup.to = 'node:vault'"), 1800);
    assert_eq!(jitter("backup = '0 * * * *'"), 0);
    assert_eq!(jitter("backup.schedule = '0 * * * *'"), 0);
    assert_eq!(
        jitter("backup = { jitter = '1m', schedule = '0 * * * *' }"),
        60
    );
    assert_eq!(
        jitter("[env.dev.database.db]\nbackup.schedule = '0 * * * *'"),
        0
    );
}

#[test]
fn schedule_that_cannot_be_followed_gets_a_warning() {
    let cache = "[database.db]\nengine = 'valkey'\nversion = 9\nbackup = ";
    let warnings = |policy: &str| {
        parse(&format!("{cache}{policy}"), "dev")
            .unwrap()
            .warnings
            .join("\n")
    };
    assert!(warnings("{ rpo = '1h' }").contains("cannot meet `backup.rpo`"));
    assert!(
        warnings("{ schedule = '0 3 * * 1-5', rpo = '25h' }").contains("cannot meet `backup.rpo`")
    );
    assert!(warnings("{ schedule = '* * * * *', jitter = '5m' }").contains("`backup.jitter`"));
    assert_eq!(warnings("{ rpo = '25h' }"), "");
    assert_eq!(warnings("{ schedule = '* * * * *', rpo = '5m' }"), "");
    // The RPO of PostgreSQL applies to its WAL.
    assert_eq!(
        parse(&format!("{DB}backup.rpo = '5m'"), "dev")
            .unwrap()
            .warnings,
        [""; 0]
    );
}

#[test]
fn flat_file_and_overlay_can_have_a_database() {
    let text = format!(
        "name = 'web'\nrun = 'app'\n{DB}settings.work_mem = '8MB'\n[env.prod.database.db]\nmemory = '4G'\nsettings.jit = 'on'"
    );
    let parsed = parse(&text, "prod").unwrap();
    let db = &parsed.spec.workloads[&Name::new("db").unwrap()];
    assert_eq!(parsed.spec.workloads.len(), 2);
    assert_eq!(db.resources.memory_limit.0, 4 << 30);
    assert_eq!(db.database.as_ref().unwrap().settings.len(), 2);
}

#[test]
fn driver_and_port_can_be_switched_both_ways() {
    let process = workload(DB, "db");
    let mut spec = process.clone();
    spec.set_database_driver(DatabaseDriver::Container);
    assert_eq!(spec.container().unwrap().image, "postgres:17-trixie");
    assert_eq!(spec.placement.mounts[0].path, "/var/lib/postgresql/data");
    assert_eq!(spec.placement.constraints, []);
    spec.set_database_driver(DatabaseDriver::Process);
    spec.set_database_port(false);
    assert!(spec.network.expose.is_empty() && !spec.network.ingress.default_url);
    spec.set_database_port(true);
    assert_eq!(spec, process);
}

#[test]
fn mistakes_are_explained() {
    for (text, expected) in [
        (
            "[database.db]\nengine = 'postgresql'\nversion = 17".to_owned(),
            "did you mean \"postgres\"",
        ),
        (
            "[database.db]\nengine = 'valkey'".to_owned(),
            "add `version = 9`",
        ),
        (
            "[database.db]\nengine = 'mariadb'\nversion = 11".to_owned(),
            "such as \"11.8\"",
        ),
        (DB.replace("17", "17.2"), "must be a major version"),
        (format!("{DB}replicas = 2"), "unknown key `replicas`"),
        (format!("{DB}memory = '64M'"), "at least 128M"),
        (format!("{DB}image = 'postgres:16'"), "is not PostgreSQL 17"),
        (format!("{DB}settings.fsync = 'off'"), "is set by Optimus"),
        (
            format!("{DB}settings.a = \"1\\nfsync = off\""),
            "must be one line",
        ),
        (
            format!("{DB}extensions = [\"a'; drop\"]"),
            "`extensions` must list",
        ),
        (format!("{DB}[service.db]\nrun = 'x'"), "already named `db`"),
        (
            format!("{DB}[secret]\nKEY = 'hunter2'"),
            "cannot hold the value",
        ),
        (format!("{DB}[secret.KEY]\ngenerate = 4"), "8 to 1024"),
    ] {
        let error = parse(&text, "dev").map(drop).unwrap_err();
        assert!(error.contains(expected), "{text}\n{error}");
    }
}

#[test]
fn references_resolve_only_when_they_are_bound() {
    let value =
        "{{ databases.db.url }} {{ databases.db.name }} {{ services.web.public_url }} {{ x }}";
    let mut spec = workload(
        &format!("{DB}[service.web]\nrun = 'app'\nenv.A = '{value}'"),
        "web",
    );
    let resolve = |spec: &WorkloadSpec| {
        spec.resolve_env(&|name| Some((name.to_string(), 5432)))
            .unwrap()["A"]
            .clone()
    };
    assert_eq!(resolve(&spec), value);
    let name = |text| Name::new(text).unwrap();
    let secret = password_secret(&name("db"));
    assert!(spec.all_secrets().contains(&secret));
    spec.secret_values
        .insert(secret, SecretValue::new("pw".to_owned()).unwrap());
    spec.bindings.databases.insert(name("db"), Engine::Postgres);
    spec.bindings
        .public_urls
        .insert(name("web"), "https://shop.test".into());
    assert_eq!(
        resolve(&spec),
        "postgresql://app:pw@db:5432/app app https://shop.test {{ x }}"
    );
}

#[test]
fn likely_mistakes_get_a_warning() {
    for (line, expected) in [
        ("env.A = ':{{ port }}'", "{{ services.web.own_port }}"),
        ("env.A = ':$PORT'", "{{ services.web.own_port }}"),
        ("env.A = '{{ url }}'", "{{ services.web.public_url }}"),
        ("env.A = '{{ database.db.url }}'", "not a valid reference"),
        ("secret.KEY.generate = 32", "no workload uses it"),
    ] {
        let warnings = parse(&format!("name = 'web'\nrun = 'app'\n{line}"), "dev")
            .unwrap()
            .warnings;
        assert!(warnings.concat().contains(expected), "{line}: {warnings:?}");
    }
    assert_eq!(
        parse(
            "name = 'web'\nrun = 'app'\nenv.A = '$PORTAL {{ a }}'",
            "dev"
        )
        .unwrap()
        .warnings,
        [""; 0]
    );
}

#[test]
fn generated_values_have_their_length_and_alphabet() {
    let generate = |format| {
        let fill = |bytes: &mut [u8]| {
            bytes
                .iter_mut()
                .enumerate()
                .for_each(|(at, byte)| *byte = (at * at / 7) as u8)
        };
        SecretGenerator { length: 32, format }
            .generate(fill)
            .reveal()
            .to_owned()
    };
    let [plain, hex, base64] = [
        SecretFormat::Alphanumeric,
        SecretFormat::Hex,
        SecretFormat::Base64,
    ]
    .map(generate);
    assert_eq!([plain.len(), hex.len(), base64.len()], [32, 32, 44]);
    assert!(
        plain.chars().all(|c| c.is_ascii_alphanumeric())
            && hex.chars().all(|c| c.is_ascii_hexdigit())
    );
}
