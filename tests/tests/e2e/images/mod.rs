//! Tests of image builds and releases with a real container engine. A running replica is never touched before its
//! successor can run.

mod build_secrets;
mod non_root;
mod seeded_layers;

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use optimus_tests::harness::{Sandbox, http_get, port_of, wait_for};
use serde_json::Value;

use crate::builds::layers::stored_bytes;
use crate::engine::{Engine, IMAGE, Registry};
use crate::support::host_address;

/// The agent's index among the sandbox's processes.
pub(crate) const AGENT: usize = 1;
/// A `dockerd` that is new enough to build with BuildKit, which the system's may not be.
const NEW_DOCKERD: &str = "/opt/optimus-test/dockerd";
/// The end of a Dockerfile whose image serves its own files.
const SERVE: &str = "CMD [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/\"]\n";

/// Starts or restarts the agent with the given engine.
pub(crate) fn start_agent(sandbox: &mut Sandbox, engine: &Engine, ports: u16) {
    let from = sandbox.workload_ports;
    let ports = format!("{from}-{}", from + ports - 1);
    let data = sandbox.path("agent").display().to_string();
    let mut agent = sandbox.command(&["agent", "--data-dir", &data, "--ports", &ports]);
    if !sandbox.path("agent").join("identity").exists() {
        agent.args(["--join", &sandbox.join_token()]);
    }
    agent.env("OPTIMUS_CONTAINER_ENGINE", engine.socket());
    sandbox.start_command("agent", agent);
}

pub(crate) fn cluster(engine: &Engine, ports: u16) -> Sandbox {
    cluster_with_config(engine, ports, "")
}

/// Returns the node configuration that selects [`NEW_DOCKERD`].
fn buildkit_config() -> String {
    assert!(
        Path::new(NEW_DOCKERD).exists(),
        "{NEW_DOCKERD} is missing; run scripts/setup languages to install it"
    );
    format!("[build]\ndockerd = {NEW_DOCKERD:?}\n")
}

/// Starts a single-node cluster with the given `node.toml` and waits until the node has detected the engine.
fn cluster_with_config(engine: &Engine, ports: u16, config: &str) -> Sandbox {
    start_cluster(Sandbox::new(), engine, ports, config)
}

/// Like [`cluster_with_config`], in a sandbox with other settings.
pub(crate) fn start_cluster(
    mut sandbox: Sandbox,
    engine: &Engine,
    ports: u16,
    config: &str,
) -> Sandbox {
    sandbox.server();
    fs::create_dir_all(sandbox.path("agent")).unwrap();
    fs::write(sandbox.path("agent").join("node.toml"), config).unwrap();
    start_agent(&mut sandbox, engine, ports);
    wait_for("the node to know its engine", || {
        let nodes = sandbox.run(&["nodes", "--json"]).json();
        let attributes = nodes["items"][0]["attributes"].as_object()?;
        ["driver.container", "toolchain.dockerd"]
            .iter()
            .all(|key| attributes.contains_key(*key))
            .then_some(())
    });
    sandbox
}

/// Deploys a directory whose image serves HTTP on port 8080. `settings` are further lines of its project file.
fn deploy_image(sandbox: &Sandbox, name: &str, settings: &str, files: &[(&str, &str)]) {
    let file =
        format!("name = \"{name}\"\nport = \"auto\"\ncontainer.ports.http = 8080\n{settings}\n");
    let dir = sandbox.project(name, &[files, &[("optimus.toml", file.as_str())]].concat());
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
}

/// Returns a file of the image that a service runs, or `None` if the image has no such file.
fn served_file(sandbox: &Sandbox, name: &str, path: &str) -> Option<String> {
    let (status, body) = http_get(port_of(&sandbox.ready_replicas(name, 1)[0]), path).unwrap();
    assert!(matches!(status, 200 | 404), "{path}: {status}");
    (status == 200).then_some(body)
}

/// The newest build's id.
fn newest_build_id(sandbox: &Sandbox) -> String {
    wait_for("a build", || {
        Some(
            sandbox.run(&["builds", "--json"]).json()["items"][0]["id"]
                .as_str()?
                .to_owned(),
        )
    })
}

/// The command lines of a build's processes.
fn processes(id: &str) -> Vec<String> {
    let group = format!("build.{id}");
    let all = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|pid| pid.path());
    let build_processes = all.filter(|pid| {
        fs::read_to_string(pid.join("cgroup")).is_ok_and(|groups| groups.contains(&group))
    });
    build_processes
        .filter_map(|pid| fs::read_to_string(pid.join("cmdline")).ok())
        .map(|line| line.replace('\0', " "))
        .collect()
}

/// Lists the cgroups, mounts, processes and files that a build has left behind.
fn leftovers(sandbox: &Sandbox, id: &str) -> Vec<String> {
    let groups = Command::new("find")
        .args(["/sys/fs/cgroup", "-name", &format!("build.{id}*")])
        .output()
        .unwrap();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mounts = mounts
        .lines()
        .filter(|mount| mount.contains("/run/optimus/"));
    let mut found: Vec<String> = String::from_utf8(groups.stdout)
        .unwrap()
        .lines()
        .chain(mounts)
        .map(str::to_owned)
        .collect();
    found.extend(processes(id));
    let files = sandbox.path("agent").join("builds").join(id).join("engine");
    found.extend(files.exists().then(|| files.display().to_string()));
    found
}

#[test]
fn directory_with_a_dockerfile_is_built_and_serves_requests() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 50);
    let text = format!(
        "FROM {IMAGE}\nRUN echo built > /index.html\n\
         RUN touch /its && busybox chown 1000 /its\n\
         RUN id -u > /who && cat /proc/self/uid_map >> /who && ls -ln /its >> /who\n\
         EXPOSE 8080\nCMD [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/\"]\n"
    );
    let dir = sandbox.project("boxed", &[("Dockerfile", &text)]);
    sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    let replica = &sandbox.ready_replicas("boxed", 1)[0];
    assert_eq!(
        http_get(port_of(replica), "/index.html").unwrap(),
        (200, "built\n".to_owned())
    );
    let redeploy = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    assert!(
        redeploy.stderr.contains("already up to date"),
        "{}",
        redeploy.all()
    );
    // The build steps ran as root in their container, mapped to an unprivileged host uid.
    let who = http_get(port_of(replica), "/who").unwrap().1;
    let words: Vec<&str> = who.split_whitespace().collect();
    assert!(
        words[..3] == ["0", "0", "2013265920"] && words[5..].contains(&"1000"),
        "{who}"
    );
    let id = newest_build_id(&sandbox);
    wait_for("nothing to be left of it", || {
        leftovers(&sandbox, &id).is_empty().then_some(())
    });
    let ours = fs::read_to_string(sandbox.path("agent").join("images.json")).unwrap();
    assert!(
        ours.contains("optimus-build:"),
        "a built image must be tracked for garbage collection: {ours}"
    );

    // Deploy the same image by name, without a directory.
    let images = engine.docker(&["images", "--format", "{{.Repository}}:{{.Tag}}"]);
    engine.docker(&[
        "tag",
        images
            .lines()
            .find(|image| image.starts_with("optimus-build:"))
            .unwrap(),
        "optimus-test/boxed:1",
    ]);
    sandbox
        .run(&[
            "deploy",
            "--image",
            "optimus-test/boxed:1",
            "--name",
            "plain",
            "--port",
            "8080",
        ])
        .expect(0);
    assert_eq!(
        http_get(
            port_of(&sandbox.ready_replicas("plain", 1)[0]),
            "/index.html"
        )
        .unwrap()
        .1,
        "built\n"
    );
}

#[test]
fn dockerfile_gets_its_arguments_target_and_context() {
    check_arguments_target_and_context("");
}

#[test]
fn buildkit_gets_the_arguments_target_and_context() {
    check_arguments_target_and_context(&buildkit_config());
}

fn check_arguments_target_and_context(config: &str) {
    let engine = Engine::new();
    let sandbox = cluster_with_config(
        &engine,
        50,
        &format!("{config}[build.env]\nMIRROR = \"node\"\nFLAVOUR = \"node\"\n"),
    );
    let text = format!(
        "# syntax=docker/dockerfile:1\nARG BASE=missing\nFROM --platform=$BUILDPLATFORM $BASE AS runtime\n\
         ARG MIRROR\nARG FLAVOUR=default\nARG TARGETPLATFORM\nRUN echo $MIRROR $FLAVOUR $TARGETPLATFORM > /args\nCOPY . /app\n{SERVE}\
         FROM runtime\nRUN false\n"
    );
    let build = |file: &str| {
        format!(
            "build = {{ dockerfile = \"{file}\", target = \"runtime\", args = {{ BASE = \"{IMAGE}\", FLAVOUR = \"a b\" }} }}"
        )
    };
    let files = [
        ("Dockerfile", text.as_str()),
        (".dockerignore", "*.key\n!public.key\n"),
        ("other.Dockerfile", text.as_str()),
        ("other.Dockerfile.dockerignore", "public.key\n"),
        ("secret.key", "secret"),
        ("public.key", "public"),
    ];
    deploy_image(&sandbox, "web", &build("Dockerfile"), &files);
    let platform = engine.docker(&["version", "--format", "{{.Server.Os}}/{{.Server.Arch}}"]);
    assert_eq!(
        served_file(&sandbox, "web", "/args"),
        Some(format!("node a b {platform}\n"))
    );
    let keys = |name: &str| {
        ["/app/secret.key", "/app/public.key"].map(|path| served_file(&sandbox, name, path))
    };
    assert_eq!(keys("web"), [None, Some("public".to_owned())]);
    deploy_image(&sandbox, "other", &build("other.Dockerfile"), &files);
    assert_eq!(keys("other"), [Some("secret".to_owned()), None]);
}

#[test]
fn ten_images_store_their_common_layers_once_and_all_roll_back() {
    let engine = Engine::new();
    let sandbox = cluster_with_config(&engine, 50, "");
    let text = format!("FROM {IMAGE}\nCOPY edition /\n{SERVE}");
    let settings =
        "build.dockerfile = \"Dockerfile\"\ncontainer.init = true\nupdate.min_ready = \"100ms\"";
    let mut first = 0;
    for n in 1..=10 {
        let files = [("Dockerfile", text.as_str()), ("edition", &n.to_string())];
        deploy_image(&sandbox, "web", settings, &files);
        if n == 1 {
            first = stored_bytes(&sandbox);
        }
    }
    let all = stored_bytes(&sandbox);
    assert!(all < first + first / 2, "{first} bytes grew to {all}");
    for n in (1..=10).map(|n| n.to_string()) {
        sandbox
            .run(&["rollback", "web", "--to", &n, "--yes"])
            .expect(0);
        assert_eq!(served_file(&sandbox, "web", "/edition"), Some(n));
    }
}

#[test]
fn changed_variable_rebuilds_the_image() {
    let engine = Engine::new();
    let sandbox = cluster_with_config(&engine, 50, "");
    let text = format!("FROM {IMAGE}\nARG VITE_URL\nRUN echo $VITE_URL > /url\n{SERVE}");
    deploy_image(
        &sandbox,
        "web",
        "build = { dockerfile = \"Dockerfile\" }",
        &[("Dockerfile", &text)],
    );
    sandbox.run(&["set", "web", "VITE_URL=changed"]).expect(0);
    assert_eq!(
        served_file(&sandbox, "web", "/url").as_deref(),
        Some("changed\n")
    );
}

#[test]
fn buildkit_builds_mounts_heredocs_and_links() {
    let engine = Engine::new();
    let sandbox = cluster_with_config(&engine, 50, &buildkit_config());
    let text = format!(
        "# syntax=docker/dockerfile:1\nFROM {IMAGE}\nCOPY --link --chmod=750 x /www/x\n\
         RUN --mount=type=cache,target=/cache --mount=type=bind,target=/src --mount=type=tmpfs,target=/scratch <<EOF\n\
         cat /src/x >> /cache/seen\ncat /cache/seen > /seen\ntouch /scratch/file\n\
         cat /proc/self/uid_map > /who\nls -ln /www/x >> /who\nprintf 'step %s\\n' output\nEOF\n{SERVE}"
    );
    let deploy = |name: &str, x: &str| {
        deploy_image(
            &sandbox,
            name,
            "build = { dockerfile = \"Dockerfile\" }",
            &[("Dockerfile", text.as_str()), ("x", x)],
        );
    };
    let seen = |name: &str| served_file(&sandbox, name, "/seen").unwrap();
    deploy("web", "1");
    assert_eq!(served_file(&sandbox, "web", "/www/x").as_deref(), Some("1"));
    let who = served_file(&sandbox, "web", "/who").unwrap();
    let words: Vec<&str> = who.split_whitespace().collect();
    assert_eq!(
        (words[1], words[3], words[5]),
        ("2013265920", "-rwxr-x---", "0"),
        "{who}"
    );
    assert_eq!(served_file(&sandbox, "web", "/scratch/file"), None);
    let log = sandbox.run(&["builds", "web"]).expect(0).all();
    assert!(
        ["BuildKit", "COPY --link", " step output", " DONE "]
            .iter()
            .all(|part| log.contains(part)),
        "{log}"
    );
    let id = newest_build_id(&sandbox);
    wait_for("the build to be cleaned up", || {
        leftovers(&sandbox, &id).is_empty().then_some(())
    });

    // A cache mount is kept between the builds of one workload, and hidden from other workloads.
    deploy("other", "2");
    assert_eq!(seen("other"), "2");
    deploy("web", "3");
    wait_for("the release that was built from the cache", || {
        let replicas = sandbox.ready_replicas("web", 1);
        (http_get(port_of(&replicas[0]), "/seen").ok()?.1 == "13").then_some(())
    });
}

#[test]
fn buildkit_failures_name_their_cause() {
    let engine = Engine::new();
    let sandbox = cluster_with_config(&engine, 50, &buildkit_config());
    for (name, instruction, expected) in [
        ("step", "RUN printf 'last %s' words; exit 3", "last words"),
        (
            "git",
            "ADD http://127.0.0.1:9/x.git /x",
            "Git repository is not supported",
        ),
        (
            "host",
            "RUN --network=host true",
            "cannot use the host's network",
        ),
        (
            "secret",
            "RUN --mount=type=secret,id=a,required=true true",
            "is not in `build.secrets`",
        ),
    ] {
        let dir = sandbox.project(
            name,
            &[("Dockerfile", &format!("FROM {IMAGE}\n{instruction}\n"))],
        );
        let output = sandbox
            .run(&["deploy", dir.to_str().unwrap()])
            .expect(6)
            .all();
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn private_base_image_is_pulled_with_the_secret() {
    let mut engine = Engine::new();
    let registry = Registry::new(&engine.bridge_ip);
    engine.stop();
    engine.trust = Some(registry.ca.clone());
    engine.start();
    let base = registry.push(&engine, "shop/base:1", "current");
    engine.import_with(&base, "outdated");
    let sandbox = cluster(&engine, 50);
    let login = sandbox.path("login");
    fs::write(&login, format!("{}:{}", Registry::USER, Registry::PASSWORD)).unwrap();
    sandbox
        .run(&[
            "secret",
            "set",
            "shop/dev/LOGIN",
            "--file",
            login.to_str().unwrap(),
        ])
        .expect(0);
    let settings = "project = \"shop\"\nbuild = { dockerfile = \"Dockerfile\" }\ncontainer.pull = \"always\"\ncontainer.auth_secret = \"LOGIN\"";
    deploy_image(
        &sandbox,
        "web",
        settings,
        &[("Dockerfile", &format!("FROM {base}\n{SERVE}"))],
    );
    assert_eq!(
        served_file(&sandbox, "web", "/mark").as_deref(),
        Some("current")
    );
    assert!(
        !sandbox
            .run(&["builds", "web"])
            .expect(0)
            .all()
            .contains(Registry::PASSWORD)
    );
}

/// A build step that tries to exceed the process limit and records whether it could.
const LIMITED: &str = "RUN (n=0; while test $n -lt 1100; do sleep 60 & n=$((n + 1)); done; echo free > /processes) || echo limited > /processes\n";

#[test]
fn the_steps_of_a_dockerfile_are_limited_and_do_not_reach_the_host() {
    check_step_isolation("");
}

#[test]
fn buildkit_steps_are_limited_and_do_not_reach_the_host() {
    check_step_isolation(&buildkit_config());
}

/// Dials only this test's own listener, at two addresses of the host. The unit test of the egress proxy covers the
/// metadata addresses.
fn check_step_isolation(config: &str) {
    let engine = Engine::new();
    let sandbox = cluster_with_config(&engine, 50, config);
    let host = TcpListener::bind("0.0.0.0:0").unwrap();
    host.set_nonblocking(true).unwrap();
    let port = host.local_addr().unwrap().port();
    let host_ip = host_address();
    for (name, network, expected) in [
        ("curious", "internet", "was not established"),
        ("alone", "none", "unreachable"),
    ] {
        let file = format!(
            "name = \"{name}\"\nbuild = {{ dockerfile = \"Dockerfile\", network = \"{network}\" }}\nport = \"auto\"\ncontainer.ports.http = 8080\n"
        );
        let probe_step =
            |to: &str, port: u16| format!("RUN nc -w 3 {to} {port} < /dev/null || true\n");
        let text = format!(
            "FROM {IMAGE}\nRUN : {name} # no layer of another build\n{}{}{LIMITED}CMD [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/\"]\n",
            probe_step(&host_ip.to_string(), port),
            probe_step(&engine.bridge_ip, port)
        );
        let dir = sandbox.project(name, &[("optimus.toml", &file), ("Dockerfile", &text)]);
        sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
        let replica = &sandbox.ready_replicas(name, 1)[0];
        let log = sandbox.run(&["builds", name]).expect(0).all();
        assert_eq!(
            http_get(port_of(replica), "/processes").unwrap(),
            (200, "limited\n".to_owned()),
            "{log}"
        );
        assert_eq!(log.matches(expected).count(), 2, "{log}");
        assert!(
            host.accept().is_err(),
            "the build must not connect to the host"
        );
    }
    // The builder itself cannot fetch from the host either.
    let dir = sandbox.project(
        "thief",
        &[(
            "Dockerfile",
            &format!("FROM {IMAGE}\nADD http://{host_ip}:{port}/x /x\n"),
        )],
    );
    let out = sandbox.run(&["deploy", dir.to_str().unwrap()]);
    assert!(
        out.code != 0
            && out
                .all()
                .contains(&format!("Get \"http://{host_ip}:{port}/x\"")),
        "{}",
        out.all()
    );
    assert!(
        host.accept().is_err(),
        "the builder must not connect to the host"
    );
}

#[test]
fn image_build_is_cleaned_up_after_its_agent_is_killed() {
    let engine = Engine::new();
    let mut sandbox = cluster(&engine, 50);
    let dir = sandbox.project(
        "endless",
        &[(
            "Dockerfile",
            &format!("FROM {IMAGE}\nRUN exec sleep 1234\n"),
        )],
    );
    sandbox
        .run(&["deploy", "--no-wait", dir.to_str().unwrap()])
        .expect(0);
    let id = newest_build_id(&sandbox);
    let runs = |command: &str| processes(&id).iter().any(|line| line.starts_with(command));
    wait_for("its step to run", || runs("sleep 1234").then_some(()));
    sandbox.process(AGENT).kill();
    assert!(runs("dockerd"), "the build daemon must outlive the agent");
    sandbox.run(&["builds", "endless", "--cancel"]).expect(0);
    start_agent(&mut sandbox, &engine, 50);
    wait_for("nothing to be left of it", || {
        leftovers(&sandbox, &id).is_empty().then_some(())
    });
}

#[test]
fn unavailable_image_fails_the_deployment_while_the_old_replica_keeps_running() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 1);
    let deploy = |image: &str, extra_args: &[&str]| {
        // With a fixed port, the old replica must stop before the new one can start.
        let file = format!(
            "name = \"web\"\nproject = \"shop\"\nimage = \"{image}\"\nrun = [\"httpd\", \"-f\", \"-p\", \"{port}\"]\nports = {{ http = {port} }}\n",
            port = sandbox.workload_ports
        );
        let dir = sandbox.project("web", &[("optimus.toml", &file)]);
        let mut args = vec!["deploy", dir.to_str().unwrap()];
        args.extend_from_slice(extra_args);
        sandbox.run(&args)
    };
    deploy(IMAGE, &[]).expect(0);
    let before = sandbox.ready_replicas("web", 1);

    // Nothing listens on this port, so the pull fails immediately.
    let said = deploy("127.0.0.1:9/shop/web:2", &[]).expect(6).all();
    assert!(said.contains("127.0.0.1:9/shop/web:2"), "{said}");
    let after = sandbox.ready_replicas("web", 1);
    let same = |replica: &Value| {
        (
            replica["id"].clone(),
            replica["started_at"].clone(),
            replica["restarts"].clone(),
        )
    };
    assert_eq!(
        after.iter().map(same).collect::<Vec<_>>(),
        before.iter().map(same).collect::<Vec<_>>(),
        "{said}"
    );

    engine.import_with("optimus-test/busybox:2", "two");
    deploy("optimus-test/busybox:2", &[]).expect(0);
    assert_ne!(sandbox.ready_replicas("web", 1)[0]["id"], before[0]["id"]);
}
