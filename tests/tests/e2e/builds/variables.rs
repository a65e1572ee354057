//! Variables that builds read, through changes, promotions and rollbacks.

use optimus_tests::harness::Sandbox;

use super::{builds, cluster, fetch, run_in_shop, write};

const PROJECT: &str = r#"name = "web"
build.steps = ["echo $(cat version) $VITE_URL $TITLE $FLAVOUR > index.html"]
build.network = "none"
run = "optimus serve ."
port = "auto"
cpu = 0.05
update.min_ready = "100ms"
[env.prod]
build.env.FLAVOUR = "plain"
"#;

#[test]
fn changed_variable_rebuilds_and_stays_in_its_environment() {
    let sandbox = cluster();
    let dir = sandbox.project("shop", &[("optimus.toml", PROJECT), ("version", "v1")]);
    let run = |line: &str| run_in_shop(&sandbox, line);
    let page = |service: &str| fetch(&sandbox, service, "/");
    let early = sandbox.run(&["set", "web", "VITE_URL=one"]).expect(3).all();
    assert!(early.contains("--variable"), "{early}");
    run("deploy");
    run("set web VITE_URL=one TITLE=hello");
    assert_eq!(page("dev/web"), "v1 one\n");
    assert!(run("deploy").contains("already up to date"));

    let promoted = run("promote web --from dev --to prod");
    assert!(
        promoted.contains("prod has no value for VITE_URL"),
        "{promoted}"
    );
    assert_eq!(page("prod/web"), "v1 plain\n");

    write(&dir, &[("version", "v2")]);
    run("deploy");
    run("set dev/web --build TITLE");
    assert_eq!(page("dev/web"), "v2 one hello\n");
    let rolled_back = run("rollback dev/web --code-only");
    assert!(
        rolled_back.contains("earlier values of TITLE"),
        "{rolled_back}"
    );
    assert!(!rolled_back.contains("the build changes"), "{rolled_back}");
    assert!(run("vars dev/web").contains("earlier values of TITLE"));
    run("set dev/web TITLE=hello");
    assert!(!run("vars dev/web").contains("earlier values"));
    assert_eq!(page("dev/web"), "v1 one hello\n");

    let count = builds(&sandbox).len();
    run("unset dev/web VITE_URL --build TITLE");
    assert_eq!(page("dev/web"), "v1\n");
    assert_eq!(
        builds(&sandbox).len(),
        count,
        "the first build has these values"
    );
}

const DEMANDING: &str = r#"[database.db]
engine = "postgres"
version = 17
driver = "process"
backup = false
[service.web]
build = { steps = ["sh build.sh"], network = "none", memory = "64M" }
run = "optimus serve ."
port = "auto"
cpu = 0.05
update.min_ready = "100ms"
secrets = "all"
env.DATABASE_URL = "{{ databases.db.url }}"
env.SITE_NAME = "Shop"
"#;

#[test]
fn build_gets_its_settings_and_placeholders_or_names_what_it_lacks() {
    let mut sandbox = Sandbox::new();
    crate::databases::dev(&mut sandbox);
    let exported = r#"{"DJANGO_SETTINGS_MODULE": "prod", "API_KEY": "hunter2222", "QUEUE": "rediss://:hunter2222@queue"}"#;
    let dir = sandbox.project("shop", &[("optimus.toml", DEMANDING)]);
    write(&sandbox.path(""), &[("heroku.json", exported)]);
    let run = |line: &str| run_in_shop(&sandbox, line);
    let script = |text: &str| write(&dir, &[("build.sh", &format!("set -u\n{text}\n"))]);
    run("secret import ../heroku.json --plain");

    script(
        "mkdir -p .next/cache; echo $DATABASE_URL $QUEUE > .next/cache/env; cat .next/cache/env; echo $DJANGO_SETTINGS_MODULE > index.html",
    );
    let deployed = run("deploy");
    for url in [
        "postgresql://build:build@placeholder.database-url.invalid/build",
        "rediss://build:build@placeholder.queue.invalid/0",
    ] {
        assert!(deployed.contains(url), "{deployed}");
    }
    assert_eq!(fetch(&sandbox, "dev/web", "/"), "prod\n");
    run("set web DJANGO_SETTINGS_MODULE=staging");
    assert_eq!(fetch(&sandbox, "dev/web", "/"), "staging\n");

    for (text, expected) in [
        (
            "echo $DATABASE_URL > app.js",
            "placeholder for DATABASE_URL",
        ),
        ("echo ENOTFOUND $QUEUE; false", "connects to QUEUE"),
        ("echo $API_KEY", "build.secrets = [\"API_KEY\"]"),
        ("echo $SITE_NAME", "build_variables = [\"SITE_NAME\"]"),
        (
            "echo $API_KEY $SITE_NAME",
            "`build.secrets = [\"API_KEY\"]` and `build_variables = [\"SITE_NAME\"]`",
        ),
        (
            "python3 -c 'b\"x\" * 200_000_000'",
            "build.memory = \"128M\"",
        ),
    ] {
        script(text);
        let failed = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(6);
        let said = Vec::from_iter(failed.all().split_whitespace()).join(" ");
        assert!(said.contains(expected), "{said}");
    }
    assert_eq!(fetch(&sandbox, "dev/web", "/"), "staging\n");

    // The refusal to remove a secret names the commands that work.
    let refused = sandbox.run(&["secret", "rm", "shop/dev/API_KEY"]).expect(5);
    let said = Vec::from_iter(refused.all().split_whitespace()).join(" ");
    for command in said.split("`optimus ").skip(1) {
        run(command.split('`').next().unwrap());
    }
    assert!(!run("secret ls").contains("API_KEY"), "{said}");
}

/// Changes a variable of a detected site in `dev`, and promotes the site to `prod`, which has another value.
fn check_two_environments(
    files: &[(&str, &str)],
    variable: &str,
    read: fn(&Sandbox, &str) -> String,
) {
    let sandbox = cluster();
    write(&sandbox.path("shop"), files);
    for line in [
        format!("env create shop/dev --variable {variable}=first.test"),
        format!("env create shop/prod --variable {variable}=prod.test"),
        "deploy".to_owned(),
        format!("set dev/shop {variable}=dev.test"),
        "promote shop --project shop --from dev --to prod".to_owned(),
    ] {
        run_in_shop(&sandbox, &line);
    }
    for environment in ["dev", "prod"] {
        let text = read(&sandbox, &format!("{environment}/shop"));
        for value in ["first", "dev", "prod"] {
            assert_eq!(
                text.contains(&format!("{value}.test")),
                value == environment,
                "{environment}: {text}"
            );
        }
    }
}

#[test]
fn real_vite_site_has_the_value_of_each_environment() {
    let files = [
        (
            "package.json",
            r#"{"scripts": {"build": "vite build"}, "devDependencies": {"vite": "6.4.6"}}"#,
        ),
        (
            "index.html",
            r#"<script type="module" src="/main.js"></script>"#,
        ),
        ("main.js", "document.title = import.meta.env.VITE_API_URL"),
    ];
    check_two_environments(&files, "VITE_API_URL", |sandbox, service| {
        let page = fetch(sandbox, service, "/");
        let bundle = page.split('"').find(|part| part.starts_with("/assets/"));
        fetch(sandbox, service, bundle.unwrap())
    });
}

#[test]
fn real_next_site_has_the_value_of_each_environment() {
    let package = r#"{"scripts": {"build": "NEXT_TELEMETRY_DISABLED=1 next build", "start": "next start"},
        "dependencies": {"next": "15.5.31", "react": "19.1.0", "react-dom": "19.1.0"}}"#;
    // The page is prerendered, so the variable at runtime cannot change it.
    let page = "export default function Home() { return <p>{process.env.NEXT_PUBLIC_API_URL}</p> }";
    let files = [("package.json", package), ("pages/index.js", page)];
    check_two_environments(&files, "NEXT_PUBLIC_API_URL", |sandbox, service| {
        fetch(sandbox, service, "/")
    });
}
