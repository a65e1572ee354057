//! A developer's everyday commands, in a git repository from Heroku that has no project file.

use std::process::Command;

use optimus_tests::harness::*;

const APP: &str = r#"{"env": {"MODE": "live", "KEY": {"generator": "secret"}}, "formation": {"web": {"quantity": 2}}}"#;

#[test]
fn developer_deploys_changes_and_reviews_a_detected_project() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project(
        "shop",
        &[
            ("Procfile", "web: python3 -m http.server $PORT\n"),
            ("app.json", APP),
            (".gitignore", "*.txt\n.env\n"),
            (".env", "TOKEN=zebra\n"),
            (".env.local", ""),
            (".slugignore", ""),
            ("tracked.txt", ""),
            ("ignored.txt", ""),
            ("editor.swp", ""),
        ],
    );
    std::fs::create_dir_all(sandbox.path("config/git")).unwrap();
    std::fs::write(sandbox.path("config/git/ignore"), "/*.swp\ntracked.txt\n").unwrap();
    for line in ["init -q", "add -f tracked.txt .env"] {
        assert!(
            Command::new("git")
                .args(line.split(' '))
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        );
    }
    let attempt = |key: Option<&str>, line: &str| {
        let mut command = sandbox.command(&line.split(' ').collect::<Vec<_>>());
        command
            .current_dir(&dir)
            .envs(key.map(|key| ("OPTIMUS_TOKEN", key)));
        CliOutput::from_output(command.output().unwrap())
    };
    // A cluster that has just started does not accept artifacts yet.
    let first = wait_for("the first deploy", || {
        Some(attempt(None, "deploy")).filter(|output| output.code == 0)
    })
    .all();
    assert!(
        first.contains("git tracks .env") && !first.contains("refused"),
        "{first}"
    );
    let files = attempt(None, "exec shop-0 -- ls").expect(0).stdout;
    assert!(
        files.contains("tracked.txt")
            && !files.contains("ignored.txt")
            && !files.contains("editor.swp"),
        "{files}"
    );

    attempt(None, "access users add ana --no-password --role developer").expect(0);
    let key = attempt(None, "access keys add laptop --user ana")
        .expect(0)
        .stdout;
    let run = |line: &str, expected: &[&str]| {
        let output = attempt(Some(key.trim()), line).expect(0).all();
        assert!(
            expected.iter().all(|text| output.contains(text)) && !output.contains("zebra"),
            "{line}: {output}"
        );
    };
    run("secret import .env", &["TOKEN"]);
    run("scale shop 1", &[]);
    run("set shop LEVEL=debug", &[]);
    std::fs::write(dir.join("index.html"), "new").unwrap();
    run(
        "deploy",
        &[
            "scales from 1 back to",
            ".env.local is deployed",
            ".slugignore is not read",
        ],
    );
    run(
        "vars",
        &["MODE", "live", "KEY", "TOKEN", "(hidden)", "debug", "ana"],
    );
    run(
        "history",
        &[
            "First deploy",
            "Changed env.LEVEL",
            "New code",
            "ana",
            "live",
        ],
    );
    run("history shop --diff", &["env.LEVEL: unset -> \"debug\""]);

    // A default from app.json yields to an imported value.
    run("init", &[]);
    std::fs::write(dir.join("imported.txt"), "MODE=zebra\n").unwrap();
    run("secret import imported.txt", &["MODE"]);
    run("deploy", &[]);
    assert_eq!(
        attempt(None, "exec shop-0 -- printenv MODE")
            .expect(0)
            .stdout
            .trim(),
        "zebra"
    );
}

/// Refuses every host name but those in `HOSTS`, with the page that Starlette sends.
const PICKY_SERVER: &str = r#"
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_allowed = self.headers["Host"].split(":")[0].endswith(os.environ.get("HOSTS", "example.com"))
        self.send_response(200 if is_allowed else 400)
        self.end_headers()
        self.wfile.write(b"ok" if is_allowed else b"Invalid host header")
    do_HEAD = do_GET
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"#;

#[test]
fn deploy_fails_if_the_site_refuses_its_own_host_name() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "name = \"web\"\nrun = \"python3 app.py\"\nport = \"auto\"\n";
    let dir = sandbox.project("shop", &[("optimus.toml", file), ("app.py", PICKY_SERVER)]);
    let deploy = || sandbox.run(&["deploy", dir.to_str().unwrap()]);
    for _ in 0..2 {
        let output = deploy().expect(6).all();
        assert!(
            output.contains("answers 400") && output.contains("ALLOWED_HOSTS"),
            "{output}"
        );
    }
    let output = sandbox
        .run(&["set", "shop/dev/web", "HOSTS=localhost"])
        .expect(0)
        .all();
    assert!(!output.contains("answers 400"), "{output}");
}
