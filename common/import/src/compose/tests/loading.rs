//! Tests of variables, secrets, and the merging of files.

use serde_json::json;

use super::*;

#[test]
fn dotenv_is_read_and_its_passwords_stay_out_of_the_project_file() {
    let compose = "
services:
  web:
    image: example/shop:${TAG}
    environment: { DB_PASSWORD: '${DB_PASSWORD}', SIGNING_KEY: $RANDOM_HEX, COPY: $RANDOM_HEX, URL: $URL, DSN_URL: $OTHER }
    labels: [login=$DB_PASSWORD]
    volumes: ['${DATA}:/data']";
    let env = "TAG=1.4\nDATA=./data\nDB_PASSWORD=hunter1\nRANDOM_HEX=hunter2\nURL=redis://:${DB_PASSWORD}@x\nOTHER=mysql://a:hunter3@x";
    let result = convert(compose, &[(".env", env)]);
    let web = result.service("web");
    assert_eq!(
        (&web["image"], &web["volumes"]),
        (&json!("example/shop:1.4"), &json!(["data at /data"]))
    );
    assert_eq!(web["env"]["URL"], "redis://:{{ secret.DB_PASSWORD }}@x");
    assert_eq!(
        (result.secret("DB_PASSWORD"), result.secret("RANDOM_HEX")),
        (Some("hunter1"), Some("hunter2"))
    );
    assert!(
        !format!("{}{:?}", result.text, result.imported.lost).contains("hunter"),
        "{}",
        result.text
    );
    result.assert_warns("web.labels.login", "secret");
}

#[test]
fn unset_password_is_required_only_if_a_database_needs_it() {
    let compose = "
services:
  web: { image: shop, environment: ['DATABASE_URL=postgres://app:${DB_PASSWORD}@db:5432/shop', API_TOKEN, COLOUR, SIZE=$SIZE] }
  db: { image: 'postgres:16', environment: { POSTGRES_PASSWORD: '${DB_PASSWORD}' } }";
    let result = convert(compose, &[]);
    assert_eq!(
        result.service("web")["env"]["DATABASE_URL"],
        "postgres://app:{{ secret.DB_PASSWORD | urlencode }}@db:5432/shop"
    );
    assert_eq!(
        result.service("db")["env"]["POSTGRES_PASSWORD"],
        "{{ secret.DB_PASSWORD }}"
    );
    assert_eq!(
        (result.imported.secrets.len(), result.secret("DB_PASSWORD")),
        (1, None)
    );
    result.assert_warns("web.environment.API_TOKEN", "not set");
    result.assert_warns("web.environment.COLOUR", "not set");
    result.assert_warns("$SIZE", "empty");
}

#[test]
fn env_files_apply_in_order_and_different_passwords_stay_apart() {
    let compose = "
services:
  a: { image: x, env_file: [a.env, { path: none.env, required: false }], environment: { MODE: live } }
  b: { image: x, env_file: [a.env, b.env] }";
    let a = "\u{feff}FIRST=1\r\nCOLOUR=green # or blue\r\nMODE=test\r\nPASSWORD='a$b'\r\n";
    let result = convert(
        compose,
        &[("a.env", a), ("b.env", "PASSWORD=other\nMODE=${COLOUR}")],
    );
    assert_eq!(
        result.service("a")["env"],
        json!({ "FIRST": "1", "COLOUR": "green", "MODE": "live", "PASSWORD": "{{ secret.PASSWORD_A_ENV }}" })
    );
    assert_eq!(result.service("b")["env"]["MODE"], "green");
    assert_eq!(
        (
            result.secret("PASSWORD_A_ENV"),
            result.secret("PASSWORD_B_ENV")
        ),
        (Some("a$b"), Some("other"))
    );
}

#[test]
fn include_extends_and_override_are_merged() {
    let compose = "
include: [cache/compose.yaml]
x-common: &common { user: app, working_dir: /srv }
services:
  web:
    <<: *common
    extends: { file: lib/base.yaml, service: base }
    command: [serve, --debug]
    environment: [A=1, MODE=test]
    ports: ['8000:8000']
    volumes: ['old:/data']";
    let overrides = "
services:
  web:
    command: [serve]
    environment: { MODE: live }
    ports: !override ['9000:8000']
    user: !reset null
    volumes: ['new:/data']";
    let files = [
        ("compose.override.yaml", overrides),
        (
            "cache/compose.yaml",
            "services: { cache: { image: 'redis:$TAG', volumes: ['./redis.conf:/redis.conf:ro'] } }",
        ),
        ("cache/.env", "TAG=7"),
        ("cache/redis.conf", ""),
        (
            "lib/base.yaml",
            "services: { base: { build: ., environment: { B: 2 } } }",
        ),
    ];
    let result = convert(compose, &files);
    let web = result.service("web");
    let cache = result.service("cache");
    assert_eq!(web["env"], json!({ "A": "1", "B": "2", "MODE": "live" }));
    assert_eq!(
        json!([
            web["run"],
            web["port"],
            web["user"],
            web["volumes"],
            web["dir"]
        ]),
        json!([["serve"], 9000, null, ["new at /data"], "lib"])
    );
    assert_eq!(
        json!([cache["image"], cache["container"]["mounts"]]),
        json!(["redis:7", ["./cache/redis.conf:/redis.conf:ro"]])
    );

    let only_one = Options {
        files: vec!["compose.yaml".into()],
        ..Options::default()
    };
    let result = try_convert(
        &[&[("compose.yaml", compose)], &files[..]].concat(),
        &only_one,
    )
    .unwrap();
    assert_eq!(result.service("web")["env"]["MODE"], "test");
    result.assert_warns("compose.override.yaml", "not merged");
}

#[test]
fn profiles_select_services_and_the_shell_overrides_dotenv() {
    let compose = "services: { web: { image: 'x:$TAG' }, debug: { image: x, profiles: [tools] } }";
    let result = convert(compose, &[(".env", "TAG=1")]);
    assert!(result.service("debug").is_null());
    result.assert_warns("debug.profiles", "COMPOSE_PROFILES=tools");
    let environment = [("TAG".to_owned(), "2".to_owned())].into();
    let options = Options {
        profiles: vec!["tools".into()],
        environment,
        ..Options::default()
    };
    let result = try_convert(&[("compose.yaml", compose), (".env", "TAG=1")], &options).unwrap();
    assert!(result.service("debug").is_object() && result.service("web")["image"] == "x:2");
}

#[test]
fn byte_order_mark_and_line_ends_do_not_matter() {
    let compose = "services:\n  web:\n    image: x # comment\n    command: |\n      a\n      b\n";
    for end in ["\r\n", "\r"] {
        assert_eq!(
            convert(&format!("\u{feff}{}", compose.replace('\n', end)), &[]).text,
            convert(compose, &[]).text
        );
    }
}

#[test]
fn invalid_projects_are_refused_with_the_cause() {
    let doubling: String = (1..40)
        .map(|n| format!("x-{n}: &a{n} [*a{0}, *a{0}]\n", n - 1))
        .collect();
    for (compose, expected) in [
        ("a: [", "compose.yaml: "),
        ("[]", "must be a mapping"),
        ("version: '3'", "no `services`"),
        ("services: {}", "no services"),
        ("services: { a: x }", "not a mapping"),
        (
            "services:\n  a: {}\n  a: {}",
            "line 3: the key `a` is defined twice",
        ),
        ("services: { a: {} }", "neither `image` nor `build`"),
        (
            "services: { a: { image: 'x:${TAG}' } }",
            "`x:` is not a valid image",
        ),
        (
            "services: { a: { image: '${IMAGE:?choose one}' } }",
            "IMAGE is not set",
        ),
        (
            "services: { a: { image: x, volumes: ['${DATA}:/data'] } }",
            "empty source",
        ),
        (
            "services: { a: { image: x, env_file: none.env } }",
            "cannot read none.env",
        ),
        (
            "services: { a: { image: x, network_mode: 'service:b' } }",
            "must name a service",
        ),
        (
            "services: { a: { image: x, volumes_from: ['container:b'] } }",
            "must name a service",
        ),
        (
            "services: { a: { image: x, volumes: ['./a.conf:/a.conf'] } }",
            "a.conf was not found",
        ),
        (
            "services: { a: { image: x, x-optimus: { domain: a.example } } }",
            "port is unknown",
        ),
        ("services: { a: { extends: a } }", "cycle"),
        ("include: [compose.yaml]", "cycle"),
        (&format!("x-0: &a0 x\n{doubling}"), "aliases expand"),
    ] {
        let error = try_convert(&[("compose.yaml", compose)], &Options::default())
            .err()
            .unwrap();
        assert!(error.contains(expected), "{compose}: {error}");
    }
}

#[test]
fn confined_project_cannot_read_files_outside() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().canonicalize().unwrap().join("shop");
    fs::create_dir(&dir).unwrap();
    fs::write(temp.path().join("private.env"), "A=1").unwrap();
    fs::write(
        dir.join("compose.yaml"),
        "services: { a: { image: x, env_file: ../private.env } }",
    )
    .unwrap();
    read(&dir, &Options::default()).unwrap();
    let error = read(
        &dir,
        &Options {
            confine_to: Some(dir.clone()),
            ..Options::default()
        },
    )
    .unwrap_err();
    assert!(error.contains("outside of the repository"), "{error}");
}

#[test]
fn stored_password_takes_precedence_over_a_default() {
    let dir = tempfile::tempdir().unwrap();
    let compose = "services: { a: { image: x, environment: ['ADMIN_PASSWORD=${ADMIN_PASSWORD:-changeme}'] } }";
    std::fs::write(dir.path().join("compose.yaml"), compose).unwrap();
    let read = |stored: &[&str]| {
        let options = crate::compose::Options {
            stored_secrets: stored.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        crate::compose::read(dir.path(), &options)
            .unwrap()
            .to_project_file("f")
    };
    assert!(read(&[]).contains("changeme"));
    assert!(read(&["ADMIN_PASSWORD"]).contains("{{ secret.ADMIN_PASSWORD }}"));
}

#[test]
fn blanked_password_is_cleared_or_reported_as_kept() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(".env"), "OPT_TOKEN=\n").unwrap();
    let options = crate::compose::Options {
        stored_secrets: ["OPT_TOKEN".to_owned()].into(),
        ..Default::default()
    };
    for (modifier, is_kept) in [
        ("", false),
        (":-", false),
        (":-changeme", true),
        (":?", true),
    ] {
        let compose = format!(
            "services: {{ a: {{ image: x, environment: ['OPT_TOKEN=${{OPT_TOKEN{modifier}}}'] }} }}"
        );
        std::fs::write(dir.path().join("compose.yaml"), compose).unwrap();
        let imported = crate::compose::read(dir.path(), &options).unwrap();
        let text = imported.to_project_file("f");
        assert_eq!(text.contains("{{ secret.OPT_TOKEN }}"), is_kept, "{text}");
        let has_note = imported
            .lost
            .iter()
            .any(|note| note.why.contains("stays in use"));
        assert_eq!(has_note, is_kept, "{modifier}");
    }
}
