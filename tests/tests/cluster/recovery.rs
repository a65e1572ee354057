//! Disaster recovery tests with the real binary. The first test needs root and cgroups, like the e2e tests. The admin
//! socket test needs root.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret as _;
use optimus_tests::harness::*;

/// Generates an age identity. Returns its recipient and the path of its key file.
fn identity(sandbox: &Sandbox, name: &str) -> (String, String) {
    #[expect(deprecated, reason = "stored keys are X25519")]
    let identity = age::x25519::Identity::generate();
    let path = sandbox.path(name);
    fs::write(&path, identity.to_string().expose_secret()).unwrap();
    (identity.to_public().to_string(), path.display().to_string())
}

fn text(path: PathBuf) -> String {
    path.display().to_string()
}

/// Starts `optimus server` with extra flags and waits until it is ready.
fn server_with(sandbox: &mut Sandbox, extra_args: &[&str]) -> usize {
    let api = format!("127.0.0.1:{}", sandbox.api_port);
    let agent = format!("127.0.0.1:{}", sandbox.agent_port);
    let data = text(sandbox.path("server"));
    let mut args = vec![
        "server",
        "--data-dir",
        &data,
        "--api-listen",
        &api,
        "--agent-listen",
        &agent,
    ];
    args.extend_from_slice(extra_args);
    let index = sandbox.start("server", &args);
    wait_for("the server to be ready", || {
        assert!(
            sandbox.process(index).is_running(),
            "the server exited:\n{}",
            sandbox.process(index).output()
        );
        (sandbox.run(&["status", "--json"]).code == 0).then_some(())
    });
    index
}

fn stop_gracefully(sandbox: &mut Sandbox, process: usize) {
    sandbox.process(process).signal(libc::SIGTERM);
    assert_eq!(
        sandbox.process(process).wait(),
        Some(0),
        "{}",
        sandbox.process(process).output()
    );
}

/// Deploys a workload without waiting for a node, and returns the state index.
fn deploy(sandbox: &Sandbox, name: &str) -> u64 {
    let toml = format!("name = \"{name}\"\nrun = \"/bin/sleep 1000\"\n");
    let dir = text(sandbox.project(name, &[("optimus.toml", &toml)]));
    sandbox
        .run(&["deploy", &dir, "--no-wait", "--json"])
        .expect(0);
    sandbox.run(&["status", "--json"]).expect(0).json()["status"]["index"]
        .as_u64()
        .unwrap()
}

fn workloads(sandbox: &Sandbox) -> Vec<String> {
    let status = sandbox.run(&["events", "--json"]).expect(0).stdout;
    let mut names: Vec<String> = ["one", "two", "three", "four"]
        .iter()
        .filter(|n| status.contains(&format!("/{n}\"")))
        .map(|n| n.to_string())
        .collect();
    names.sort();
    names
}

#[test]
fn lost_server_is_restored_from_an_export_and_its_agent_reconnects() {
    let mut sandbox = Sandbox::new();
    let (recipient, key) = identity(&sandbox, "key.txt");
    let server = sandbox.server();
    sandbox.agent();
    let example = text(repo_root().join("examples/python-web"));
    sandbox.run(&["deploy", &example]).expect(0);
    let before = sandbox.ready_replicas("web", 3);

    let data = text(sandbox.path("server"));
    let root = text(sandbox.path("root.key.age"));
    let export = text(sandbox.path("state.age"));
    sandbox
        .run(&[
            "cluster",
            "root-key",
            "export",
            "--data-dir",
            &data,
            "--to",
            &root,
            "--recipient",
            &recipient,
        ])
        .expect(0);
    sandbox
        .run(&[
            "cluster",
            "snapshot",
            "--to",
            &export,
            "--recipient",
            &recipient,
        ])
        .expect(0);
    let verified = sandbox
        .run(&[
            "cluster",
            "snapshot",
            "verify",
            &export,
            "--identity",
            &key,
            "--root-key",
            &root,
            "--json",
        ])
        .expect(0)
        .json();
    assert_eq!(
        (verified["workloads"].as_u64(), verified["nodes"].as_u64()),
        (Some(1), Some(1)),
        "{verified}"
    );
    assert_eq!(
        (
            verified["copies"].as_u64(),
            verified["root_key_fits"].as_bool()
        ),
        (Some(3), Some(true)),
        "{verified}"
    );

    // Changes after the export are lost with the server, although the agent has seen them.
    sandbox.run(&["scale", "web", "2"]).expect(0);
    deploy(&sandbox, "one");
    let later = format!("/proc/{}", pid_of(&sandbox.ready_replicas("one", 1)[0]));
    sandbox.process(server).kill();
    fs::remove_dir_all(sandbox.path("server")).unwrap();

    let out = sandbox
        .run(&[
            "cluster",
            "restore",
            &export,
            "--data-dir",
            &data,
            "--identity",
            &key,
            "--root-key",
            &root,
        ])
        .expect(0);
    assert!(
        out.stdout.contains("1 workload, 1 node") && out.stdout.contains("lost"),
        "{}",
        out.all()
    );
    let server = sandbox.server();
    // The agent reconnects automatically. Its replicas keep running, including unknown ones, until an operator resumes
    // the cluster.
    wait_for("the cluster to hear of what it does not know", || {
        sandbox
            .run(&["cluster"])
            .expect(0)
            .all()
            .contains("will stop unknown replicas (1 in total)")
            .then_some(())
    });
    assert!(Path::new(&later).exists());
    wait_for("a warning about the lost log history", || {
        let out = sandbox.run(&["logs", "web", "--search", "x", "--since", "1h"]);
        out.all().contains("removed or restored").then_some(())
    });
    sandbox.run(&["cluster", "resume"]).expect(0);
    wait_for("what nobody knows to be stopped", || {
        (!Path::new(&later).exists()).then_some(())
    });
    // The restored desired state replaces the agent's newer one: three replicas, two of them untouched.
    let after = sandbox.ready_replicas("web", 3);
    let before: Vec<i32> = before.iter().map(pid_of).collect();
    let after: Vec<i32> = after.iter().map(pid_of).collect();
    assert_eq!(
        after[..2],
        before[..2],
        "a restore must not restart running replicas"
    );
    // The restored cluster accepts writes.
    sandbox.run(&["scale", "web", "1"]).expect(0);
    sandbox.ready_replicas("web", 1);
    sandbox.process(server).kill();
    sandbox.server();
    assert_eq!(sandbox.ready_replicas("web", 1).len(), 1);
    sandbox.run(&["rm", "web", "--yes"]).expect(0);
    wait_for("the copies to end", || {
        sandbox.run(&["ps", "--json"]).json()["items"]
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(())
    });
}

/// Sends a request to the admin socket as user `uid` and returns the response.
fn request_as(uid: libc::uid_t, socket: PathBuf) -> String {
    let request_thread = std::thread::spawn(move || {
        // SAFETY: the arguments are plain integers. Unlike the libc wrapper, the raw system call affects only this
        // thread, which ends with the closure.
        assert_eq!(
            unsafe { libc::syscall(libc::SYS_setresuid, uid, uid, uid) },
            0
        );
        let mut stream = UnixStream::connect(socket).unwrap();
        let mut response = String::new();
        // The server may close a rejected connection before the write completes.
        let _ = stream
            .write_all(b"GET /v1/me HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        let _ = stream.read_to_string(&mut response);
        response
    });
    request_thread.join().unwrap()
}

#[test]
fn admin_socket_admits_only_root_and_needs_no_token() {
    const NOBODY: libc::uid_t = 65534;
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let dir = sandbox.path("server");
    let socket = sandbox.path("server/admin.sock");
    assert_eq!(
        fs::metadata(&socket).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let out = sandbox.run(&["whoami"]).expect(0);
    assert!(
        out.stdout.contains("root on the server's host"),
        "{}",
        out.all()
    );
    assert!(request_as(0, socket.clone()).starts_with("HTTP/1.1 200"));
    // The server must reject other users even if the file modes allow access.
    for (path, mode) in [
        (sandbox.dir.path(), 0o755),
        (dir.as_path(), 0o755),
        (socket.as_path(), 0o666),
    ] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    assert_eq!(request_as(NOBODY, socket), "");
}

#[test]
fn root_on_the_socket_prints_a_login_command_that_works() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    // As on a packaged host, root has the socket, but neither the address nor the CA.
    let context = serde_json::json!({ "url": "https://placeholder.invalid", "ca_pem": "", "token": "", "socket": sandbox.path("server/admin.sock") });
    fs::write(
        sandbox.path("config/optimus/contexts/server.json"),
        context.to_string(),
    )
    .unwrap();
    fs::write(sandbox.path("password"), "a long and secret phrase\n").unwrap();
    let run = |line: &str| {
        let mut command = sandbox.command(&line.split_whitespace().collect::<Vec<_>>());
        command.stdin(fs::File::open(sandbox.path("password")).unwrap());
        optimus_tests::harness::CliOutput::from_output(command.output().unwrap())
    };
    let added = wait_for("the cluster to accept users", || {
        Some(run("access users add ana --role admin").stderr)
            .filter(|text| text.contains("added user"))
    });
    let login = added
        .lines()
        .find_map(|line| line.split_once("log in with: optimus "))
        .unwrap()
        .1;
    let words: Vec<&str> = login.split(' ').collect();
    assert!(run("console").expect(0).stdout.starts_with(words[1]));
    assert!(run("cluster").expect(0).stderr.contains(words[3]));
    let refused = run(&login.replace(words[3], &"0".repeat(64))).expect(8);
    assert!(
        refused.stderr.contains("cannot verify the server"),
        "{}",
        refused.stderr
    );
    run(login).expect(0);
    assert!(run("whoami").expect(0).stdout.contains("ana"));
}

#[test]
fn export_requires_encryption_and_opens_with_its_passphrase() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    deploy(&sandbox, "one");
    let export = text(sandbox.path("state.age"));
    let pass = text(sandbox.path("pass"));
    let bad = text(sandbox.path("bad"));
    fs::write(&pass, "a long and secret phrase\n").unwrap();
    fs::write(&bad, "a long and other phrase\n").unwrap();

    let refused = sandbox
        .run(&["cluster", "snapshot", "--to", &export])
        .expect(2);
    assert!(
        refused
            .stderr
            .contains("a recipient or a passphrase is required"),
        "{}",
        refused.stderr
    );
    let refused = sandbox
        .run(&[
            "cluster",
            "snapshot",
            "--to",
            &export,
            "--recipient",
            "age1nonsense",
        ])
        .expect(2);
    assert!(
        refused.stderr.contains("not a valid age recipient"),
        "{}",
        refused.stderr
    );
    assert!(!Path::new(&export).exists());
    sandbox
        .run(&[
            "cluster",
            "snapshot",
            "--to",
            &export,
            "--passphrase-file",
            &pass,
        ])
        .expect(0);
    let leftovers: Vec<_> = fs::read_dir(sandbox.dir.path())
        .unwrap()
        .flatten()
        .filter(|e| e.file_name().to_string_lossy().contains(".tmp"))
        .collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
    sandbox
        .run(&[
            "cluster",
            "snapshot",
            "verify",
            &export,
            "--passphrase-file",
            &pass,
        ])
        .expect(0);
    let wrong = sandbox
        .run(&[
            "cluster",
            "snapshot",
            "verify",
            &export,
            "--passphrase-file",
            &bad,
        ])
        .expect(1);
    assert!(
        wrong.stderr.contains("passphrase is incorrect"),
        "{}",
        wrong.stderr
    );
    // There is no terminal for a passphrase prompt.
    sandbox
        .run(&["cluster", "snapshot", "verify", &export])
        .expect(2);
}

#[test]
fn failed_restore_names_the_problem_and_writes_nothing() {
    let mut sandbox = Sandbox::new();
    let (recipient, key) = identity(&sandbox, "key.txt");
    let (_, other_key) = identity(&sandbox, "other.txt");
    let server = sandbox.server();
    deploy(&sandbox, "one");
    let data = text(sandbox.path("server"));
    let target = text(sandbox.path("target"));
    let root = text(sandbox.path("server/root.key"));
    let export = text(sandbox.path("state.age"));
    let bad = text(sandbox.path("bad.age"));
    sandbox
        .run(&["cluster", "snapshot", "--to", &export, "-r", &recipient])
        .expect(0);
    let restore = |sandbox: &Sandbox, file: &str, key: &str, root: &str, dir: &str| {
        sandbox.run(&[
            "cluster",
            "restore",
            file,
            "--data-dir",
            dir,
            "--identity",
            key,
            "--root-key",
            root,
        ])
    };
    let refused = |sandbox: &Sandbox, out: CliOutput, words: &str| {
        assert!(
            out.code != 0 && out.stderr.contains(words),
            "{words}: {}",
            out.all()
        );
        assert!(
            !sandbox.path("target").exists(),
            "{words}: a failed restore must write nothing"
        );
    };

    let whole = fs::read(&export).unwrap();
    refused(
        &sandbox,
        restore(&sandbox, &export, &other_key, &root, &target),
        "none of the given age identities can decrypt the file",
    );
    for cut in [0, 10, whole.len() / 2, whole.len() - 1] {
        fs::write(&bad, &whole[..cut]).unwrap();
        refused(
            &sandbox,
            restore(&sandbox, &bad, &key, &root, &target),
            "cannot restore the cluster",
        );
    }
    for at in [0, 60, 150, whole.len() / 2, whole.len() - 1] {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        fs::write(&bad, &flipped).unwrap();
        refused(
            &sandbox,
            restore(&sandbox, &bad, &key, &root, &target),
            "corrupt",
        );
    }
    fs::write(&bad, format!("optimus-root-key-1:{}\n", "5a".repeat(32))).unwrap();
    refused(
        &sandbox,
        restore(&sandbox, &export, &key, &bad, &target),
        "root key cannot decrypt",
    );
    sandbox
        .run(&[
            "cluster",
            "snapshot",
            "verify",
            &export,
            "-i",
            &key,
            "--root-key",
            &bad,
        ])
        .expect(1);

    // A restore never overwrites a server's data, whether it is running or stopped.
    let out = restore(&sandbox, &export, &key, &root, &data);
    assert!(
        out.code != 0 && out.stderr.contains("is not empty"),
        "{}",
        out.all()
    );
    // `recover` refuses a running server, and a single-server cluster, which cannot lose quorum.
    let out = sandbox.run(&["cluster", "recover", "--data-dir", &data, "--yes"]);
    assert!(
        out.code != 0 && out.stderr.contains("is already using"),
        "{}",
        out.all()
    );
    stop_gracefully(&mut sandbox, server);
    let out = sandbox.run(&["cluster", "recover", "--data-dir", &data, "--yes"]);
    assert!(
        out.code != 0 && out.stderr.contains("the only voter"),
        "{}",
        out.all()
    );
    let out = restore(&sandbox, &export, &key, &root, &target).expect(0);
    assert!(out.stdout.contains("1 workload,"), "{}", out.all());
}

#[test]
fn log_archive_restores_any_point_and_detects_a_missing_segment() {
    let mut sandbox = Sandbox::new();
    let (recipient, key) = identity(&sandbox, "key.txt");
    let archive = text(sandbox.path("archive"));
    let exports = text(sandbox.path("exports"));
    let flags = [
        "--archive-dir",
        &archive,
        "--archive-recipient",
        &recipient,
        "--snapshot-dir",
        &exports,
        "--snapshot-every",
        "10s",
        "--snapshot-keep",
        "2",
        "--snapshot-recipient",
        &recipient,
    ];
    // Each shutdown closes a segment.
    let mut indexes = Vec::new();
    for name in ["one", "two", "three"] {
        let server = server_with(&mut sandbox, &flags);
        indexes.push(deploy(&sandbox, name));
        wait_for("a scheduled export", || {
            (!files(&sandbox.path("exports/server-1"), "export-").is_empty()).then_some(())
        });
        stop_gracefully(&mut sandbox, server);
    }
    let segments = files(&sandbox.path("archive/server-1"), "segment-");
    let bases = files(&sandbox.path("archive/server-1"), "base-");
    assert!(
        segments.len() >= 3 && bases.len() == 1,
        "{segments:?} {bases:?}"
    );
    assert!(files(&sandbox.path("exports/server-1"), "export-").len() <= 2);

    let root = text(sandbox.path("server/root.key"));
    let base = text(bases[0].clone());
    let out = sandbox
        .run(&["cluster", "archive", &archive, "--from", &base, "-i", &key])
        .expect(0);
    assert!(
        out.stdout.contains("complete and in order"),
        "{}",
        out.all()
    );
    let restore = |sandbox: &Sandbox, dir: &str, extra_args: &[&str]| {
        let dir = text(sandbox.path(dir));
        let mut args = vec![
            "cluster",
            "restore",
            &base,
            "--data-dir",
            &dir,
            "-i",
            &key,
            "--root-key",
            &root,
            "--archive",
            &archive,
            "--json",
        ];
        args.extend_from_slice(extra_args);
        sandbox.run(&args)
    };
    let all = restore(&sandbox, "all", &[]).expect(0).json();
    assert_eq!(all["workloads"], 3, "{all}");
    let second = restore(&sandbox, "second", &["--index", &indexes[1].to_string()])
        .expect(0)
        .json();
    assert_eq!(
        (
            second["workloads"].as_u64(),
            second["restored_index"].as_u64()
        ),
        (Some(2), Some(indexes[1])),
        "{second}"
    );
    assert!(second["left_out"].as_u64().unwrap() > 0);
    let restored_to = second["restored_to"].as_str().unwrap().to_owned();
    let timed = restore(&sandbox, "timed", &["--at", &restored_to])
        .expect(0)
        .json();
    assert_eq!(timed["workloads"], 2, "{timed}");
    let beyond = restore(&sandbox, "beyond", &["--index", "99999999"]);
    assert!(
        beyond.code != 0 && beyond.stderr.contains("the archive ends at index"),
        "{}",
        beyond.all()
    );
    assert!(!sandbox.path("beyond").exists());

    // A restored server serves the restored state under a new id, and archives beside the old chain.
    fs::rename(sandbox.path("server"), sandbox.path("lost")).unwrap();
    fs::rename(sandbox.path("second"), sandbox.path("server")).unwrap();
    let server = server_with(&mut sandbox, &flags);
    assert_eq!(workloads(&sandbox), ["one", "two"]);
    stop_gracefully(&mut sandbox, server);
    let dirs = fs::read_dir(sandbox.path("archive")).unwrap().count();
    assert_eq!(dirs, 2, "a directory for each server");
    fs::rename(sandbox.path("archive"), sandbox.path("both")).unwrap();
    fs::create_dir(sandbox.path("archive")).unwrap();
    fs::rename(
        sandbox.path("both/server-1"),
        sandbox.path("archive/server-1"),
    )
    .unwrap();

    // One segment in the middle is missing, then damaged, then replaced by another.
    let middle = &segments[1];
    let original = fs::read(middle).unwrap();
    fs::remove_file(middle).unwrap();
    let gap = restore(&sandbox, "gap", &[]);
    assert!(
        gap.code != 0 && gap.stderr.contains("has a gap: entries"),
        "{}",
        gap.all()
    );
    let mut flipped = original.clone();
    flipped[original.len() - 20] ^= 1;
    fs::write(middle, &flipped).unwrap();
    let damaged = restore(&sandbox, "gap", &[]);
    assert!(
        damaged.code != 0 && damaged.stderr.contains("corrupt or truncated"),
        "{}",
        damaged.all()
    );
    fs::write(middle, fs::read(&segments[0]).unwrap()).unwrap();
    let swapped = restore(&sandbox, "gap", &[]);
    assert!(
        swapped.code != 0
            && swapped
                .stderr
                .contains("which does not match the file name"),
        "{}",
        swapped.all()
    );
    assert!(
        !sandbox.path("gap").exists(),
        "a failed restore must write nothing"
    );
    fs::write(middle, &original).unwrap();
    restore(&sandbox, "gap", &[]).expect(0);
}

/// Lists the `.age` files in a directory that start with `prefix`, sorted.
fn files(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    let mut found: Vec<PathBuf> = entries
        .flatten()
        .filter(|e| {
            e.file_name().to_string_lossy().starts_with(prefix)
                && e.file_name().to_string_lossy().ends_with(".age")
        })
        .map(|e| e.path())
        .collect();
    found.sort();
    found
}
