//! A need that no node can meet is reported before anything is uploaded. The sandbox's node has downloads turned off.

use std::fs;

use optimus_tests::harness::*;

#[test]
fn unmet_need_is_reported_before_the_upload_and_init_proposes_what_can_run() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let postgres = wait_for("the node's toolchains", || {
        let nodes = sandbox.run(&["nodes", "--json"]).expect(0).json();
        let versions = nodes["items"][0]["attributes"]["toolchain.postgres.versions"].as_str()?;
        Some(versions.to_owned())
    });
    let project = "[service.web]\nrun = 'node app.js'\nconstraints = ['toolchain.node version >= 99, < 100']\n\
        [service.worker]\nrun = 'node jobs.js'\nconstraints = ['toolchain.node version >= 99, < 100']\n";
    let dir = sandbox.project("shop", &[("optimus.toml", project)]);
    let dir = dir.to_str().unwrap();
    let message = "web needs Node.js 99, but ";

    let refused = sandbox.run(&["deploy", dir]).expect(6).all();
    for part in [
        message,
        "also needed by worker",
        "`toolchains.fetch = true`",
    ] {
        assert!(refused.contains(part), "{refused}");
    }
    for list in ["/v1/workloads", "/v1/artifacts"] {
        let page = sandbox.run(&["api", list]).expect(0).json();
        assert_eq!(page["items"], serde_json::json!([]), "{list}");
    }
    let plan = sandbox.run(&["plan", dir]).expect(0).stdout;
    assert!(
        plan.contains(message) && !plan.contains("unschedulable"),
        "{plan}"
    );

    let started = sandbox.run(&["deploy", "--no-wait", dir]).expect(0).all();
    assert!(started.contains(message), "{started}");
    wait_for("the reason of the deployment", || {
        let deployments = sandbox.run(&["api", "/v1/deployments"]).expect(0).stdout;
        deployments.contains(message).then_some(())
    });

    let files = [
        ("requirements.txt", "flask\npsycopg\n"),
        ("Procfile", "web: flask run\n"),
        ("app.py", "os.environ['DATABASE_URL']\n"),
    ];
    let dir = sandbox.project("blog", &files);
    sandbox.run(&["init", dir.to_str().unwrap()]).expect(0);
    let text = fs::read_to_string(dir.join("optimus.toml")).unwrap();
    let mut majors = postgres
        .split(',')
        .filter_map(|version| version.split('.').next());
    assert!(
        majors.any(|major| text.contains(&format!("\nversion = \"{major}\"\n"))),
        "{postgres}: {text}"
    );
}
