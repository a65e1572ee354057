//! End-to-end tests of environments and promotion, with the real binary and real processes. They need root and cgroups.

use std::io::Write;
use std::process::Stdio;

use optimus_tests::harness::*;
use serde_json::Value;

fn set_secret(sandbox: &Sandbox, name: &str, value: &str, extra_args: &[&str]) -> String {
    let mut args = vec!["secret", "set", name];
    args.extend_from_slice(extra_args);
    let mut child = sandbox
        .command(&args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(value.as_bytes())
        .unwrap();
    let out = child.wait_with_output().unwrap();
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&out.stdout),
        String::from_utf8_lossy(&out.stderr)
    );
    assert!(out.status.success() && !text.contains(value), "{text}");
    text
}

/// A project file whose build produces a different output each time.
fn file(version: &str) -> String {
    format!(
        "project = \"shop\"\n[service.web]\nbuild = \"cat /proc/sys/kernel/random/uuid > made\"\nrun = \"MADE=$(cat made) exec sleep 600\"\n\
         memory = \"16M..32M\"\ncpu = 0.1\nsecrets = [\"API_KEY\"]\n\
         [service.web.env]\nVERSION = \"{version}\"\nLEVEL = \"debug\"\n[env.prod.service.web]\nenv = {{ LEVEL = \"warn\" }}\n"
    )
}

fn deploy(sandbox: &Sandbox, version: &str) -> CliOutput {
    let dir = sandbox
        .project(
            "shop",
            &[("optimus.toml", &file(version)), ("code", version)],
        )
        .display()
        .to_string();
    sandbox.run(&["deploy", &dir, "--env", "dev"])
}

fn promote(sandbox: &Sandbox, from: &str, to: &str, extra_args: &[&str]) -> CliOutput {
    let mut args = vec![
        "promote",
        "web",
        "--from",
        from,
        "--to",
        to,
        "--project",
        "shop",
    ];
    args.extend_from_slice(extra_args);
    sandbox.run(&args)
}

/// Waits until the environment's only replica has these variables, and returns the random id of its build.
fn wait_running_with(sandbox: &Sandbox, environment: &str, wanted: &[&str]) -> String {
    wait_for(
        &format!("a process in {environment} with {wanted:?}"),
        || {
            let items: Vec<Value> = sandbox.replicas(&format!("shop/{environment}/web"));
            let [replica] = items.as_slice() else {
                return None;
            };
            let bytes =
                std::fs::read(format!("/proc/{}/environ", replica["pid"].as_i64()?)).ok()?;
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let build_id = text
                .split('\0')
                .find_map(|line| line.strip_prefix("MADE="))?;
            wanted
                .iter()
                .all(|pair| text.split('\0').any(|line| line == *pair))
                .then(|| build_id.to_owned())
        },
    )
}

/// The artifact digest of an environment's current release.
fn artifact(sandbox: &Sandbox, environment: &str) -> String {
    let releases = sandbox
        .run(&["releases", &format!("shop/{environment}/web"), "--json"])
        .expect(0)
        .json();
    let current = releases["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|release| release["current"] == true);
    current.unwrap()["spec"]["artifact"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[test]
fn release_is_promoted_to_prod_and_rolled_back_with_its_code_config_and_secrets() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    wait_for("the cluster takes environments", || {
        (sandbox
            .run(&["env", "create", "shop/prod", "--protected"])
            .code
            == 0)
            .then_some(())
    });
    for (environment, value) in [
        ("dev", "zebra-dev"),
        ("staging", "zebra-staging"),
        ("prod", "zebra-prod-1"),
    ] {
        set_secret(&sandbox, &format!("shop/{environment}/API_KEY"), value, &[]);
    }
    deploy(&sandbox, "one").expect(0);
    let build_id = wait_running_with(
        &sandbox,
        "dev",
        &["VERSION=one", "LEVEL=debug", "API_KEY=zebra-dev"],
    );
    promote(&sandbox, "dev", "staging", &[]).expect(0);
    assert_eq!(
        wait_running_with(
            &sandbox,
            "staging",
            &["VERSION=one", "LEVEL=debug", "API_KEY=zebra-staging"]
        ),
        build_id
    );
    let dry_run = promote(&sandbox, "staging", "prod", &["--dry-run"]).expect(0);
    assert!(
        dry_run.all().contains("waiting for approval"),
        "{}",
        dry_run.all()
    );
    // The deployment is held: nothing runs until a user approves it.
    let held = promote(&sandbox, "staging", "prod", &[]).expect(0);
    assert!(held.all().contains("optimus approve"), "{}", held.all());
    assert!(sandbox.replicas("shop/prod/web").is_empty());
    sandbox
        .run(&["approve", "shop/prod/web", "--reason", "looks good"])
        .expect(0);
    assert_eq!(
        wait_running_with(
            &sandbox,
            "prod",
            &["VERSION=one", "LEVEL=warn", "API_KEY=zebra-prod-1"]
        ),
        build_id
    );
    let digests = ["dev", "staging", "prod"].map(|environment| artifact(&sandbox, environment));
    assert!(
        digests.iter().all(|digest| *digest == digests[0]),
        "{digests:?}"
    );

    // Promote a second release with new code and a new secret, then roll both back together.
    set_secret(&sandbox, "shop/prod/API_KEY", "zebra-prod-2", &[]);
    deploy(&sandbox, "two").expect(0);
    promote(&sandbox, "dev", "staging", &[]).expect(0);
    promote(&sandbox, "staging", "prod", &[]).expect(0);
    assert_eq!(
        wait_running_with(&sandbox, "prod", &["VERSION=one", "API_KEY=zebra-prod-1"]),
        build_id
    );
    sandbox.run(&["approve", "shop/prod/web"]).expect(0);
    assert_ne!(
        wait_running_with(
            &sandbox,
            "prod",
            &["VERSION=two", "LEVEL=warn", "API_KEY=zebra-prod-2"]
        ),
        build_id
    );
    assert_ne!(artifact(&sandbox, "prod"), digests[0]);
    let shown = sandbox.run(&["env", "show", "shop/prod"]).expect(0).all();
    assert!(
        shown.contains("web release 2, from staging release 2, 1/1 ready"),
        "{shown}"
    );
    let diff = sandbox
        .run(&["env", "diff", "shop/staging", "prod"])
        .expect(0)
        .all();
    assert!(
        diff.contains("same project file") && diff.contains("env.LEVEL") && !diff.contains("zebra"),
        "{diff}"
    );
    sandbox.run(&["rollback", "shop/prod/web"]).expect(0);
    assert_eq!(
        wait_running_with(
            &sandbox,
            "prod",
            &["VERSION=one", "LEVEL=warn", "API_KEY=zebra-prod-1"]
        ),
        build_id
    );
    assert_eq!(artifact(&sandbox, "prod"), digests[0]);
}
