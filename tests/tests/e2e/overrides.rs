//! End-to-end test of `optimus set` and its related commands. It needs root and cgroups.

use optimus_tests::harness::*;

const FILE: &str = "project = 'shop'\nname = 'web'\nrun = 'sleep 600'\nmemory = '32M'\ncpu = 0.1\n\
    port = 'auto'\nhealth = 'none'\nvolume = 'data'\n";

#[track_caller]
fn run(sandbox: &Sandbox, args: &[&str], expected: &str) {
    let out = sandbox.run(args);
    assert!(
        out.code == 0 && out.all().contains(expected),
        "{args:?}: {}",
        out.all()
    );
}

fn wait_for_variables(sandbox: &Sandbox, expected: &[&str]) {
    wait_for("the replica's variables", || {
        let pid = sandbox
            .replicas("web")
            .iter()
            .find_map(|replica| replica["pid"].as_i64())?;
        let environ = std::fs::read_to_string(format!("/proc/{pid}/environ")).ok()?;
        expected
            .iter()
            .all(|variable| environ.contains(variable))
            .then_some(())
    });
}

#[test]
fn settings_survive_deploys_until_the_file_changes_them() {
    let mut sandbox = Sandbox::new();
    let _dev = sandbox.dev(&[]);
    let project = sandbox.project("web", &[("optimus.toml", FILE)]);
    let dir = project.to_str().unwrap();
    let write = |lines: &str| {
        std::fs::write(project.join("optimus.toml"), format!("{FILE}{lines}")).unwrap()
    };
    // A cluster that has just started does not accept artifacts yet.
    wait_for("the first deploy", || {
        (sandbox.run(&["deploy", dir]).code == 0).then_some(())
    });

    let secrets = sandbox
        .project("secrets", &[(".env", "API_KEY=zebra\n")])
        .join(".env");
    let set = [
        "set",
        "web",
        "LEVEL=debug",
        "backup=0 3 * * *",
        "--secrets-file",
        secrets.to_str().unwrap(),
    ];
    run(&sandbox, &set, "env.LEVEL: unset -> \"debug\"");
    run(
        &sandbox,
        &["domains", "add", "shop.localhost", "web"],
        "http://shop.localhost",
    );
    wait_for_variables(&sandbox, &["LEVEL=debug", "API_KEY=zebra"]);

    write("env.LEVEL = 'warn'\n");
    let plan = sandbox.run(&["plan", dir]).all();
    assert!(!plan.contains("is overridden by"), "{plan}");
    run(
        &sandbox,
        &["deploy", dir],
        "replaces the override of env.LEVEL",
    );
    wait_for_variables(&sandbox, &["LEVEL=warn", "API_KEY=zebra"]);
    run(
        &sandbox,
        &["unset", "web", "backup", "--dry-run"],
        "warning: removes the backup policy",
    );

    let exported = sandbox.run(&["overrides", "web", "--toml"]).stdout;
    write(&exported);
    run(
        &sandbox,
        &["deploy", dir],
        "backup now comes from the project file",
    );
    run(&sandbox, &["overrides", "web"], "has no overrides");
    run(
        &sandbox,
        &["rollback", "web", "--to", "1"],
        "with the settings that are kept",
    );
    let domains = sandbox.run(&["domains"]).expect(0).stdout;
    assert!(domains.contains("shop.localhost"), "{domains}");
}
