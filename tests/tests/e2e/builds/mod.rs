//! End-to-end tests of source builds on a node, using the real binary. These need only Python with pip; the tests that
//! need other toolchains are in [`languages`] and [`php`].

mod heroku;
mod languages;
pub(crate) mod layers;
mod php;
mod toolchains;
mod variables;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use optimus_host::bundle::compute_digest;
use optimus_host::net::namespace::NetworkNamespace;
use optimus_tests::harness::{CliOutput, Sandbox, http_get, port_of, wait_for};
use serde_json::Value;

use crate::support::host_address;

/// Prefixes of the environment variables that point package managers at their registries. Corporate nodes have such
/// settings too.
const REGISTRY_ENV_PREFIXES: [&str; 14] = [
    "PIP_",
    "UV_",
    "NPM_",
    "npm_config_",
    "COREPACK_",
    "CARGO_HTTP_",
    "CARGO_NET_",
    "CARGO_SOURCE_",
    "GOPROXY",
    "GOSUMDB",
    "SSL_CERT_",
    "NODE_EXTRA_CA_CERTS",
    "HTTP_PROXY",
    "HTTPS_PROXY",
];
const HOME_CONFIG_FILES: [&str; 5] = [
    ".npmrc",
    ".cargo/config.toml",
    ".config/pip/pip.conf",
    ".config/uv/uv.toml",
    ".m2/settings.xml",
];

/// Starts a single-node cluster whose builds get this machine's package manager settings.
fn cluster() -> Sandbox {
    cluster_with(|_| {})
}

/// Like [`cluster`], but `prepare_home` may first add files to the builds' home directory.
fn cluster_with(prepare_home: impl FnOnce(&Path)) -> Sandbox {
    let mut sandbox = Sandbox::new();
    let config = node_config(&sandbox, prepare_home);
    sandbox.project("dev/agent", &[("node.toml", &config)]);
    sandbox.dev(&[]);
    sandbox
}

/// Creates the builds' home directory, and returns a `node.toml` with this machine's package manager settings.
pub(crate) fn node_config(sandbox: &Sandbox, prepare_home: impl FnOnce(&Path)) -> String {
    let home = sandbox.path("build-home");
    fs::create_dir(&home).unwrap();
    let user_home = PathBuf::from(std::env::var_os("HOME").unwrap_or_default());
    for file in HOME_CONFIG_FILES
        .iter()
        .filter(|file| user_home.join(file).is_file())
    {
        fs::create_dir_all(home.join(file).parent().unwrap()).unwrap();
        fs::copy(user_home.join(file), home.join(file)).unwrap();
    }
    prepare_home(&home);
    let env = std::env::vars().filter(|(key, _)| {
        REGISTRY_ENV_PREFIXES
            .iter()
            .any(|prefix| key.starts_with(prefix))
    });
    let env: String = env
        .map(|(key, value)| format!("{key} = {value:?}\n"))
        .collect();
    format!("[build]\nhome = {home:?}\n[build.env]\n{env}")
}

fn write(dir: &Path, files: &[(&str, &str)]) {
    for (file, text) in files {
        let path = dir.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

fn builds(sandbox: &Sandbox) -> Vec<Value> {
    sandbox.run(&["builds", "--json"]).expect(0).json()["items"]
        .as_array()
        .unwrap()
        .clone()
}

/// Deploys a directory without an `optimus.toml` and returns the service's HTTP response body.
fn deploy_and_get(sandbox: &Sandbox, name: &str, files: &[(&str, &str)]) -> String {
    let dir = sandbox.path(name);
    fs::create_dir_all(&dir).unwrap();
    write(&dir, files);
    let out = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let replicas = sandbox.ready_replicas(name, 1);
    let (status, body) = wait_for("an answer", || {
        http_get(port_of(&replicas[0]), "/")
            .ok()
            .filter(|(status, _)| *status > 0)
    });
    assert_eq!(status, 200, "{body}\n{}", out.all());
    body
}

/// Returns the body of a successful response of a service's only replica.
pub(crate) fn fetch(sandbox: &Sandbox, service: &str, path: &str) -> String {
    let port = port_of(&sandbox.ready_replicas(service, 1)[0]);
    let (status, body) = wait_for("a response", || {
        http_get(port, path).ok().filter(|(status, _)| *status > 0)
    });
    assert_eq!(status, 200, "{body}");
    body
}

/// Runs `optimus LINE` in the directory `shop`, and returns its output. The command must succeed.
#[track_caller]
pub(crate) fn run_in_shop(sandbox: &Sandbox, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    let output = sandbox
        .command(&args)
        .current_dir(sandbox.path("shop"))
        .output()
        .unwrap();
    CliOutput::from_output(output).expect(0).all()
}

const FORBID_COMPILING: &str = "import sys
def audit(event, args):
    assert event != 'compile' or not str(args[1]).endswith(('/bottle.py', '/helper.py')), args[1]
sys.addaudithook(audit)
";
const BOTTLE: &str = "import os\nfrom bottle import route, run\n@route('/')\ndef hello(): return 'built'\n\
    run(host='0.0.0.0', port=int(os.environ['PORT']))\n";

#[test]
fn python_is_built_once_and_caches_its_dependencies() {
    let sandbox = cluster();
    let files = [("requirements.txt", "bottle==0.13.2\n"), ("app.py", BOTTLE)];
    assert_eq!(deploy_and_get(&sandbox, "snake", &files), "built");
    assert_eq!(builds(&sandbox).len(), 1);

    let dir = sandbox.path("snake");
    let redeploy = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    assert!(
        redeploy.stderr.contains("already up to date"),
        "{}",
        redeploy.all()
    );
    assert_eq!(
        builds(&sandbox).len(),
        1,
        "an unchanged source is not built again"
    );

    // Imports now fail unless they find valid bytecode, both for the cached dependency and for the project's module.
    let changed = format!(
        "{FORBID_COMPILING}import helper\n{}",
        BOTTLE.replace("'built'", "helper.TEXT")
    );
    write(
        &dir,
        &[
            ("helper.py", "TEXT = 'other'\n"),
            ("template.py", "{% not Python %}\n"),
        ],
    );
    assert_eq!(
        deploy_and_get(&sandbox, "snake", &[("app.py", &changed)]),
        "other"
    );
    let log = sandbox.run(&["builds", "snake"]).expect(0).stdout;
    assert!(
        log.contains("# pip install -r requirements.txt: cached, skipping"),
        "{log}"
    );
}

#[test]
fn sites_and_procfiles_need_no_build() {
    let sandbox = cluster();
    assert_eq!(
        deploy_and_get(&sandbox, "site", &[("index.html", "<p>hello")]),
        "<p>hello"
    );
    assert_eq!(
        deploy_and_get(
            &sandbox,
            "web",
            &[
                ("Procfile", "web: python3 -m http.server $PORT\n"),
                ("index.html", "x")
            ]
        ),
        "x"
    );
    assert!(builds(&sandbox).is_empty());
}

/// Deploys a project with custom build steps that must fail, and returns the CLI output.
fn deploy_failing_build(sandbox: &Sandbox, name: &str, build: &str) -> String {
    let text = format!("name = \"{name}\"\nrun = \"true\"\nbuild = {build}\n");
    let dir = sandbox.project(name, &[("optimus.toml", &text), ("file", "x")]);
    let out = sandbox.run(&["deploy", dir.to_str().unwrap()]);
    assert_ne!(out.code, 0, "{}", out.all());
    out.all()
}

#[test]
fn build_steps_can_run_optimus_from_an_inaccessible_directory() {
    let mut sandbox = Sandbox::new();
    // Put the binaries in the host's /tmp, which builds cannot see, in a directory closed to the build user.
    let hidden = sandbox.project("bin", &[]);
    fs::set_permissions(&hidden, fs::Permissions::from_mode(0o700)).unwrap();
    let programs = ["optimus", "optimus-runner"].map(|name| sandbox.bin.join(name));
    let copy_with = |flag: &str| {
        Command::new("cp")
            .arg(flag)
            .args(&programs)
            .arg(&hidden)
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!(copy_with("--link") || copy_with("--force"));
    sandbox.bin = hidden;
    sandbox.dev(&[]);
    let said = deploy_failing_build(&sandbox, "asking", r#"["optimus --version", "exit 3"]"#);
    assert!(said.contains("step 2 of 2 (exit 3)"), "{said}");
}

#[test]
fn misbehaving_build_is_contained_and_cleaned_up() {
    let sandbox = cluster();
    let said = deploy_failing_build(
        &sandbox,
        "failing",
        r#"["echo one", "echo the cause; exit 3"]"#,
    );
    assert!(
        said.contains("step 2 of 2 (echo the cause; exit 3): exited with status 3"),
        "{said}"
    );
    assert!(
        said.contains("the cause") && said.contains("OPT-2802"),
        "{said}"
    );

    let said = deploy_failing_build(
        &sandbox,
        "writing",
        r#"["id -u; echo x > /etc/optimus-was-here; exit 1"]"#,
    );
    let user = |line: &str| line.split_whitespace().last()?.parse::<u32>().ok();
    let users = 60_600..60_700;
    assert!(
        said.lines()
            .filter_map(user)
            .any(|user| users.contains(&user))
            && said.contains("Permission denied"),
        "{said}"
    );
    assert!(!Path::new("/etc/optimus-was-here").exists());

    let said = deploy_failing_build(
        &sandbox,
        "sleeping",
        r#"{ steps = ["sleep 1000"], timeout = "2s" }"#,
    );
    assert!(said.contains("exceeded `build.timeout` (2s)"), "{said}");

    let said = deploy_failing_build(
        &sandbox,
        "forking",
        r#"{ steps = ["f() { f | f & }; f; sleep 1000"], timeout = "3s" }"#,
    );
    // Either the process limit or the timeout stops the fork bomb.
    let ended = said.contains("exited with status") || said.contains("exceeded `build.timeout`");
    assert!(said.contains("step 1 of 1 (f()") && ended, "{said}");

    let line = "yes $(printf '%01000d' 7) | head -c 1000000000";
    let text = format!("name = \"printing\"\nrun = \"true\"\nbuild = [{line:?}, \"exit 1\"]\n");
    let dir = sandbox.project("printing", &[("optimus.toml", &text)]);
    sandbox
        .run(&["deploy", "--no-wait", dir.to_str().unwrap()])
        .expect(0);
    wait_for("the end of a build that prints a gigabyte", || {
        builds(&sandbox)
            .iter()
            .any(|build| build["workload"] == "printing" && build["phase"] == "failed")
            .then_some(())
    });
    let build_log = sandbox.run(&["builds", "printing"]).expect(0).stdout;
    assert!(
        (1 << 20..20 << 20).contains(&build_log.len()),
        "{} bytes were kept",
        build_log.len()
    );

    let said = deploy_failing_build(
        &sandbox,
        "greedy",
        r#"{ steps = ["head -c 200M /dev/zero | tail"], memory = "32M" }"#,
    );
    assert!(said.contains("out of memory"), "{said}");

    // A tool that no node has is reported, with the available version, while the build waits for it to be installed.
    let text = "name = \"newer\"\nrun = \"true\"\nbuild = { steps = [\"true\"], tools = [\"python >= 99\"] }\n";
    let dir = sandbox.project("newer", &[("optimus.toml", text)]);
    sandbox
        .run(&["deploy", "--no-wait", dir.to_str().unwrap()])
        .expect(0);
    wait_for("the name of what is missing", || {
        let build = builds(&sandbox)
            .into_iter()
            .find(|build| build["workload"] == "newer")?;
        build["reason"]["message"]
            .as_str()?
            .contains("newer needs Python 99 or later, but ")
            .then_some(())
    });

    // No process, cgroup or directory of any build remains.
    let dir = sandbox.path("dev").join("agent/builds");
    for build in builds(&sandbox) {
        let id = build["id"].as_str().unwrap();
        let is_build_process = |pid: fs::DirEntry| {
            fs::read_to_string(pid.path().join("cgroup"))
                .is_ok_and(|groups| groups.contains(&format!("build.{id}")))
        };
        wait_for("the directories and processes of a build to go", || {
            let is_running = fs::read_dir("/proc")
                .unwrap()
                .flatten()
                .any(is_build_process);
            (!is_running && !dir.join(id).join("app").exists()).then_some(())
        });
    }
}

/// Creates malicious archives that `optimus` never would: a path traversal, a symlink escape and a decompression bomb.
const MALICIOUS_PACKER: &str = r#"
import io, subprocess, sys, tarfile
def entry(name, size=1, link=None):
    info = tarfile.TarInfo(name)
    info.type, info.size, info.linkname = (tarfile.SYMTYPE, 0, link) if link else (tarfile.REGTYPE, size, "")
    return info
entries = {
    "slip": [entry("../../../../optimus-escaped")],
    "link": [entry("way", link="/run"), entry("way/optimus-escaped")],
    "bomb": [entry("zeros", 70 << 20)],
}[sys.argv[1]]
packed = io.BytesIO()
with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
    for info in entries:
        tar.addfile(info, io.BytesIO(bytes(info.size)))
subprocess.run(["zstd", "-qc"], input=packed.getvalue(), check=True)
"#;

#[test]
fn oversized_and_malicious_sources_are_rejected() {
    let sandbox = cluster();
    let large = sandbox.project("large", &[("Procfile", "worker: sleep 600\n")]);
    fs::File::create(large.join("data"))
        .unwrap()
        .set_len(2 << 30)
        .unwrap();
    let out = sandbox.run(&["deploy", large.to_str().unwrap()]);
    assert!(
        out.code != 0 && out.stderr.contains("; largest: data (2 GiB)"),
        "{}",
        out.all()
    );

    let kinds = [
        ("slip", "points outside the bundle"),
        ("link", "points outside the bundle"),
        ("bomb", "100 times its compressed size"),
    ];
    let file: String = kinds
        .iter()
        .map(|(kind, _)| format!("[service.{kind}]\nrun = \"exec sleep 600\"\n"))
        .collect();
    let file = file + "[service.built]\nrun = \"exec sleep 600\"\nbuild = \"true\"\n";
    let dir = sandbox.project("target", &[("optimus.toml", &file), ("file", "x")]);
    let plan = sandbox
        .run(&["plan", dir.to_str().unwrap(), "--json"])
        .expect(0)
        .json();
    // Deploy the same spec with the artifacts replaced.
    let mut spec = plan["spec"].clone();
    for (kind, _) in kinds {
        let packed = Command::new("python3")
            .args(["-c", MALICIOUS_PACKER, kind])
            .output()
            .unwrap();
        assert!(
            packed.status.success(),
            "{}",
            String::from_utf8_lossy(&packed.stderr)
        );
        let (digest, size) = compute_digest(packed.stdout.as_slice()).unwrap();
        let bundle = sandbox.path(&format!("{kind}.bundle"));
        fs::write(&bundle, &packed.stdout).unwrap();
        let path = format!("/v1/artifacts/{digest}?offset=0&size={}", size.0);
        let stored = sandbox
            .run(&["api", "PUT", &path, &format!("@{}", bundle.display())])
            .expect(0)
            .json();
        assert_eq!(stored["stored"], true, "{stored}");
        spec["workloads"][kind]["artifact"] = digest.to_string().into();
    }
    spec["workloads"]["built"]["artifact"] = spec["workloads"]["slip"]["artifact"].clone();
    sandbox
        .run(&["api", "POST", "/v1/deploy", &spec.to_string()])
        .expect(0);
    for (kind, expected) in kinds {
        let is_reported = || {
            sandbox
                .replicas(kind)
                .iter()
                .any(|replica| replica.to_string().contains(expected))
                .then_some(())
        };
        wait_for(
            &format!("what is wrong with the source of {kind}"),
            is_reported,
        );
    }
    wait_for("the end of the build", || {
        let build = builds(&sandbox)
            .into_iter()
            .find(|build| build["phase"] == "failed")?;
        assert!(
            build["reason"]["message"]
                .as_str()?
                .contains("points outside the bundle"),
            "{build}"
        );
        Some(())
    });
    let found = Command::new("find")
        .arg(sandbox.dir.path())
        .args(["/run", "-name", "optimus-escaped"])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "");
}

/// Waits for a running build and returns its id and node name.
fn wait_running_build(sandbox: &Sandbox) -> (String, String) {
    wait_for("a build that has begun", || {
        let build = builds(sandbox)
            .into_iter()
            .find(|build| build["phase"] == "working" && build["step"] == 1)?;
        Some((
            build["id"].as_str()?.to_owned(),
            build["node_name"].as_str()?.to_owned(),
        ))
    })
}

#[test]
fn build_moves_to_another_node_on_failure_and_can_be_cancelled() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let first = sandbox.workload_ports;
    let agents: Vec<(&str, usize)> = [("one", first), ("two", first + 50)]
        .into_iter()
        .enumerate()
        .map(|(n, (name, from)): (usize, (&str, u16))| {
            (
                name,
                sandbox.another_agent(name, n + 1, &format!("{from}-{}", from + 49)),
            )
        })
        .collect();
    // The first step blocks until this file exists. Builds see the host's world-readable files, except for /tmp.
    let gate = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o711))
        .tempdir_in("/run")
        .unwrap();
    let open = gate.path().join("open");
    let build = format!(
        "[\"echo begun; until [ -e {} ]; do sleep 0.1; done\", \"echo done > made\"]",
        open.display()
    );
    let file = format!(
        "name = \"slow\"\nrun = \"sh -c 'cat made; exec sleep 600'\"\nhealth = \"none\"\nbuild = {build}\n"
    );
    let dir = sandbox.project("slow", &[("optimus.toml", &file)]);
    let deploy = sandbox.start("deploy", &["deploy", dir.to_str().unwrap()]);
    let (id, node) = wait_running_build(&sandbox);
    wait_for("what it prints, while it builds", || {
        sandbox
            .process(deploy)
            .output()
            .contains("| begun")
            .then_some(())
    });
    let index = agents.iter().find(|(name, _)| *name == node).unwrap().1;
    sandbox.process(index).kill();
    fs::write(open, "").unwrap();
    sandbox.ready_replicas("slow", 1);
    assert_eq!(
        sandbox.process(deploy).wait(),
        Some(0),
        "the deploy command must wait for the retried build"
    );
    wait_for("what was made", || {
        sandbox
            .run(&["logs", "slow"])
            .stdout
            .contains("done")
            .then_some(())
    });
    let build = &builds(&sandbox)[0];
    assert_eq!(
        (build["id"].as_str(), build["phase"].as_str()),
        (Some(id.as_str()), Some("succeeded"))
    );
    assert_ne!(build["node_name"], node.as_str());

    let file = "name = \"endless\"\nrun = \"true\"\nbuild = \"sleep 1000\"\n";
    let dir = sandbox.project("endless", &[("optimus.toml", file)]);
    sandbox
        .run(&["deploy", "--no-wait", dir.to_str().unwrap()])
        .expect(0);
    let (id, node) = wait_running_build(&sandbox);
    sandbox.run(&["builds", "endless", "--cancel"]).expect(0);
    let app = sandbox.path(&node).join("builds").join(id).join("app");
    wait_for("its directories to go", || (!app.exists()).then_some(()));
    wait_for("its deployment to be called off", || {
        sandbox
            .run(&["deployments", "list", "endless"])
            .stdout
            .contains("cancelled")
            .then_some(())
    });
}

/// Dials only this test's own listeners. The unit test of the egress proxy covers the metadata addresses.
#[test]
fn a_build_reaches_neither_the_host_nor_the_control_plane() {
    let sandbox = cluster();
    let host = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = host.local_addr().unwrap().port();
    let host_ip = host_address();
    let script = format!(
        "import socket\nfor to in [('127.0.0.1', {port}), ('{host_ip}', {port}), ('127.0.0.1', {})]:\n    \
         try:\n        link = socket.create_connection(to, 3); link.sendall(b'x'); link.settimeout(3); print('reached', to, link.recv(1))\n    \
         except OSError as error: print('refused', to, error)\nraise SystemExit(1)\n",
        sandbox.api_port
    );
    for network in ["internet", "none"] {
        let text = format!(
            "name = \"curious\"\nrun = \"true\"\nbuild = {{ steps = [\"python3 look.py\"], network = \"{network}\" }}\n"
        );
        let dir = sandbox.project("curious", &[("optimus.toml", &text), ("look.py", &script)]);
        let said = sandbox.run(&["deploy", dir.to_str().unwrap()]).all();
        assert!(
            said.contains("refused ('127.0.0.1'")
                && said.contains(&format!("refused ('{host_ip}'")),
            "{said}"
        );
        assert!(!said.contains("reached ("), "{said}");
    }
    host.set_nonblocking(true).unwrap();
    assert!(
        host.accept().is_err(),
        "the build must not connect to the host"
    );
}

#[test]
fn intercepted_connections_keep_their_original_destination() {
    let (network, egress) = NetworkNamespace::new(true).unwrap();
    let egress = egress.unwrap();
    egress.connections.set_nonblocking(false).unwrap();
    let inside = std::thread::spawn(move || {
        network.enter().unwrap();
        let own = TcpListener::bind("127.0.0.1:0").unwrap();
        TcpStream::connect(own.local_addr().unwrap()).unwrap();
        own.accept().unwrap();
        assert!(
            TcpStream::connect("127.0.0.1:9").is_err(),
            "the namespace must have its own loopback"
        );
        let mut stream = TcpStream::connect_timeout(
            &"203.0.113.7:8443".parse().unwrap(),
            Duration::from_secs(5),
        )
        .unwrap();
        stream.write_all(b"x").unwrap();
    });
    let (mut stream, _) = egress.connections.accept().unwrap();
    assert_eq!(stream.local_addr().unwrap().to_string(), "203.0.113.7:8443");
    let mut byte = [0];
    stream.read_exact(&mut byte).unwrap();
    inside.join().unwrap();

    let (network, egress) = NetworkNamespace::new(false).unwrap();
    assert!(egress.is_none());
    let inside = std::thread::spawn(move || {
        network.enter().unwrap();
        TcpStream::connect("203.0.113.7:80").unwrap_err()
    });
    assert_eq!(
        inside.join().unwrap().raw_os_error(),
        Some(libc::ENETUNREACH)
    );
}
