//! End-to-end tests of config files and file-mounted secrets, with the real binary and real processes. They need root
//! and cgroups.

use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use optimus_tests::harness::*;
use serde_json::Value;

/// `web` logs each reload signal. `old` reads its file only at startup.
const WEB: &str = "[service.db]\nrun = \"exec sleep 600\"\nport = \"auto\"\nhealth = \"none\"\nmemory = \"16M\"\ncpu = 0.05\n\n\
    [service.web]\nrun = \"trap 'echo reloaded' HUP; while :; do sleep 0.05; done\"\nuser = \"nobody\"\nmemory = \"16M\"\ncpu = 0.1\n\
    [service.web.identity]\nvault = \"https://vault.example\"\n\
    [service.web.files.key]\nsecret = \"TLS_KEY\"\non_change = \"HUP\"\n\
    [service.web.files.\"app.conf\"]\ntemplate = \"conf/app.conf\"\non_change = \"HUP\"\nat = \"/etc/optimus-test-app.conf\"\n\n\
    [service.old]\nrun = \"cat $OPTIMUS_FILES/db; exec sleep 600\"\nmemory = \"16M\"\ncpu = 0.05\n\
    files.db = \"db at {% for db in services.db %}{{ db.port }}{% endfor %}.\\n\"\n";
const TEMPLATE: &str = "{% for db in services.db %}\ndb = {{ db.address }}:{{ db.port }}\n{% endfor %}\npassword = {{ secret.DB_PASSWORD }}\n";

fn project(sandbox: &Sandbox) -> PathBuf {
    let dir = sandbox.project("shop", &[("optimus.toml", WEB)]);
    std::fs::create_dir_all(dir.join("conf")).unwrap();
    std::fs::write(dir.join("conf/app.conf"), TEMPLATE).unwrap();
    dir
}

fn secret(sandbox: &Sandbox, subcommand: &str, name: &str, value: &str) -> String {
    let args = ["secret", subcommand, &format!("shop/dev/{name}")].map(str::to_owned);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    // Retry, because a cluster that has just started does not accept secrets yet.
    wait_for(&format!("secret {name}"), || {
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
        out.status.success().then_some(text)
    })
}

/// The uid of `nobody` on Debian.
const NOBODY: u32 = 65_534;

/// Reads an environment variable of a process.
fn variable(pid: i32, name: &str) -> Option<String> {
    process_environment(pid).remove(name)
}

/// Returns the workload's running replica and the directory of its config files.
fn running(sandbox: &Sandbox, workload: &str) -> (Value, PathBuf) {
    let replica = sandbox.ready_replicas(workload, 1).remove(0);
    let files = wait_for("the variable of its files", || {
        variable(pid_of(&replica), "OPTIMUS_FILES")
    });
    (replica, PathBuf::from(files))
}

fn reloads(sandbox: &Sandbox) -> usize {
    sandbox
        .run(&["logs", "web"])
        .stdout
        .matches("reloaded")
        .count()
}

/// Collects the files under `dir` that contain `text`.
fn find_files_containing(dir: &Path, text: &str, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => find_files_containing(&path, text, found),
            // A server's disk reserve is large and holds no data.
            Ok(kind) if kind.is_file() && entry.file_name() != "reserve" => {
                let bytes = std::fs::read(&path).unwrap_or_default();
                if bytes.windows(text.len()).any(|w| w == text.as_bytes()) {
                    found.push(path.display().to_string());
                }
            }
            _ => {}
        }
    }
}

#[test]
fn config_files_and_secrets_are_updated_while_the_replica_runs() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = project(&sandbox).display().to_string();
    // Other users must be able to traverse the sandbox to reach their files.
    std::fs::set_permissions(sandbox.dir.path(), std::fs::Permissions::from_mode(0o711)).unwrap();
    secret(&sandbox, "set", "TLS_KEY", "okapi-one");
    secret(&sandbox, "set", "DB_PASSWORD", "okapi-two");
    wait_for("the cluster takes files", || {
        (sandbox.run(&["deploy", &dir, "--no-wait"]).code == 0).then_some(())
    });
    sandbox.ready_replicas("db", 1);
    sandbox.ready_replicas("old", 1);
    let (replica, files) = running(&sandbox, "web");
    let pid = pid_of(&replica);
    let read = |name: &str| std::fs::read_to_string(files.join(name)).unwrap_or_default();
    assert_eq!(read("key"), "okapi-one");
    assert_eq!(variable(pid, "TLS_KEY"), None);
    assert_eq!(
        variable(pid, "OPTIMUS_IDENTITY_VAULT"),
        Some(files.join("identity/vault").display().to_string())
    );
    assert_eq!(
        read("identity/vault").split('.').count(),
        3,
        "a signed token"
    );
    let meta = std::fs::metadata(files.join("key")).unwrap();
    assert_eq!((meta.mode() & 0o777, meta.uid()), (0o400, NOBODY));
    let kind = Command::new("stat")
        .args(["-f", "-c", "%T"])
        .arg(&files)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&kind.stdout).trim(), "tmpfs");

    // When a service moves or a secret is rotated, the same process reloads its files.
    let port = |sandbox: &Sandbox| port_of(&sandbox.ready_replicas("db", 1)[0]);
    let before = port(&sandbox);
    wait_for("the address of the database", || {
        read("app.conf")
            .contains(&format!(":{before}\npassword = okapi-two\n"))
            .then_some(())
    });
    sandbox.run(&["restart", "db"]).expect(0);
    let after = port(&sandbox);
    assert_ne!(before, after);
    wait_for("its new address", || {
        read("app.conf")
            .contains(&format!(":{after}\n"))
            .then_some(())
    });
    wait_for("a signal", || (reloads(&sandbox) > 0).then_some(()));
    let reloads_before = reloads(&sandbox);
    let said = secret(&sandbox, "rotate", "TLS_KEY", "okapi-three");
    assert!(said.contains("updating web without a restart"), "{said}");
    wait_for("the new key", || {
        (read("key") == "okapi-three").then_some(())
    });
    wait_for("another signal", || {
        (reloads(&sandbox) > reloads_before).then_some(())
    });
    assert!(alive(pid) && pid_of(&sandbox.ready_replicas("web", 1)[0]) == pid);
    let seen =
        std::fs::read_to_string(format!("/proc/{pid}/root/etc/optimus-test-app.conf")).unwrap();
    assert!(seen.contains(&format!(":{after}\n")), "{seen}");
    // A rollback also updates the files without a restart.
    sandbox.run(&["rollback", "web", "--to", "1"]).expect(0);
    wait_for("the key of before", || {
        (read("key") == "okapi-one").then_some(())
    });

    let shown = sandbox
        .run(&["config", "render", &dir, "--file", "app.conf"])
        .expect(0)
        .stdout;
    assert!(
        shown.contains(&format!(":{after}\npassword = ***\n")),
        "{shown}"
    );

    // A workload that reads its file only at startup is eventually restarted.
    wait_for("a start with the new address", || {
        sandbox
            .run(&["logs", "old"])
            .stdout
            .contains(&format!("db at {after}."))
            .then_some(())
    });

    // The secrets must not appear on disk, in process arguments, in CLI output or in the support bundle.
    let bundle = sandbox.path("bundle.json").display().to_string();
    sandbox.run(&["support-bundle", "--out", &bundle]).expect(0);
    assert!(
        std::fs::read_to_string(&bundle)
            .unwrap()
            .contains("\"web-0\"")
    );
    let mut found = Vec::new();
    find_files_containing(sandbox.dir.path(), "okapi-", &mut found);
    assert!(
        found.is_empty(),
        "secrets are stored in plain text: {found:?}"
    );
    let has_secret_in_args = |pid: &i32| {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default())
            .contains("okapi-")
    };
    assert!(
        !pids_with("okapi-").iter().any(has_secret_in_args),
        "a secret appears in the arguments of a process"
    );
    for args in [
        &["secret", "--json"][..],
        &["explain", "web", "--json"],
        &["releases", "web", "--json"],
        &["events", "--json"],
        &["logs", "web"],
    ] {
        let said = sandbox.run(args).all();
        assert!(!said.contains("okapi-"), "{args:?}: {said}");
    }
    sandbox.run(&["stop", "web"]).expect(0);
    wait_for("its files to be gone", || (!files.exists()).then_some(()));
    let _ = std::fs::remove_file("/etc/optimus-test-app.conf"); // the mount point
}

#[test]
fn a_repository_and_an_image_are_deployed_without_a_directory() {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let file = "name = \"app\"\nrun = \"sh -c 'cat said; exec sleep 600'\"\nmemory = \"16M\"\ncpu = 0.05\n";
    let repository = sandbox.project("depot", &[("optimus.toml", file), ("said", "first\n")]);
    let git = |args: &[&str]| {
        let git_config = [
            "-c",
            "user.name=t",
            "-c",
            "user.email=t@example.org",
            "-c",
            "init.defaultBranch=main",
        ];
        let output = Command::new("git")
            .current_dir(&repository)
            .args(git_config)
            .args(args)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    git(&["init", "--quiet"]);
    git(&["add", "."]);
    git(&["commit", "--quiet", "-m", "first"]);
    git(&["tag", "v1"]);
    std::fs::write(repository.join("said"), "second\n").unwrap();
    git(&["commit", "--quiet", "-a", "-m", "second"]);
    let url = repository.display().to_string();
    wait_for("the cluster takes artifacts", || {
        (sandbox.run(&["deploy", "--git", &url]).code == 0).then_some(())
    });
    wait_for("what the newest commit says", || {
        sandbox
            .run(&["logs", "app"])
            .stdout
            .contains("second")
            .then_some(())
    });
    sandbox
        .run(&["deploy", "--git", &url, "--ref", "v1"])
        .expect(0);
    wait_for("what the tag says", || {
        sandbox
            .run(&["logs", "app"])
            .stdout
            .contains("first")
            .then_some(())
    });
    let commit = git(&["rev-parse", "v1"]);
    assert!(
        sandbox
            .run(&["releases", "app", "--json"])
            .all()
            .contains(&commit),
        "the release must record its commit"
    );
    let out = sandbox.run(&["deploy", "--git", &url, "--ref", "nowhere"]);
    assert!(
        out.code == 1 && out.stderr.contains("nowhere"),
        "{}",
        out.stderr
    );
    let out = sandbox.run(&["deploy", "--git", &url, "--ref=--upload-pack=touch x"]);
    assert!(
        out.code == 2 && out.stderr.contains("is not a valid branch, tag or commit"),
        "{}",
        out.stderr
    );
    // A dry run shows the plan even if no node has a container engine.
    let planned = sandbox.run(&[
        "deploy",
        "--image",
        "registry.example/team/Nginx:1.27",
        "--port",
        "80",
        "--project",
        "edge",
        "--dry-run",
    ]);
    assert!(
        planned.all().contains("edge/dev/nginx"),
        "{}",
        planned.all()
    );
}

#[test]
fn locked_root_key_opens_only_with_its_passphrase() {
    let mut sandbox = Sandbox::new();
    let plain = sandbox.server();
    let path = sandbox.path("server").join("root.key");
    let before = std::fs::read_to_string(&path).unwrap();
    sandbox.process(plain).kill();
    let start = |sandbox: &mut Sandbox, command: Option<&str>| {
        let api = format!("127.0.0.1:{}", sandbox.api_port);
        let agent = format!("127.0.0.1:{}", sandbox.agent_port);
        let data = sandbox.path("server").display().to_string();
        let mut args = vec![
            "server",
            "--data-dir",
            &data,
            "--api-listen",
            &api,
            "--agent-listen",
            &agent,
        ];
        args.extend(
            command
                .iter()
                .flat_map(|command| ["--root-key-command", command]),
        );
        sandbox.start("locked", &args)
    };
    let ready = |sandbox: &Sandbox| {
        wait_for("the server", || {
            (sandbox.run(&["status", "--json"]).code == 0).then_some(())
        })
    };
    let locked = start(&mut sandbox, Some("echo correct-horse-battery"));
    ready(&sandbox);
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(
        text.starts_with("optimus-root-key-locked-1:")
            && !text.contains(before.trim().rsplit(':').next().unwrap()),
        "{text}"
    );
    secret(&sandbox, "set", "TOKEN", "x");
    sandbox.process(locked).kill();
    for (command, expected) in [
        (None, "is encrypted; provide its passphrase"),
        (Some("echo another-passphrase"), "incorrect passphrase"),
    ] {
        let refused = start(&mut sandbox, command);
        assert_ne!(sandbox.process(refused).wait(), Some(0));
        let said = sandbox.process(refused).output();
        assert!(said.contains(expected), "{said}");
    }
    start(&mut sandbox, Some("echo correct-horse-battery"));
    ready(&sandbox);
    secret(&sandbox, "set", "TOKEN", "y");
}
