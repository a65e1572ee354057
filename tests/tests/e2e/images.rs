//! Tests of image builds and releases with a real container engine. A running replica is never touched before its
//! successor can run.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use optimus_tests::harness::{Sandbox, http_get, port_of, wait_for};
use serde_json::Value;

use crate::engine::{Engine, IMAGE};
use crate::support::host_address;

/// The agent's index among the sandbox's processes.
const AGENT: usize = 1;

/// Starts or restarts the agent with the given engine.
fn start_agent(sandbox: &mut Sandbox, engine: &Engine, ports: u16) {
    let from = sandbox.workload_ports;
    let (ports, data) = (format!("{from}-{}", from + ports - 1), sandbox.path("agent").display().to_string());
    let mut agent = sandbox.command(&["agent", "--data-dir", &data, "--ports", &ports]);
    if !sandbox.path("agent").join("identity").exists() {
        agent.args(["--join", &sandbox.join_token()]);
    }
    agent.env("OPTIMUS_CONTAINER_ENGINE", engine.socket());
    sandbox.start_command("agent", agent);
}

/// Starts a single-node cluster and waits until the node has detected the engine.
fn cluster(engine: &Engine, ports: u16) -> Sandbox {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    start_agent(&mut sandbox, engine, ports);
    wait_for("the node to know its engine", || {
        let nodes = sandbox.run(&["nodes", "--json"]).json();
        nodes["items"][0]["attributes"].as_object()?.keys().any(|key| key.contains("docker")).then_some(())
    });
    sandbox
}

/// The newest build's id.
fn newest_build_id(sandbox: &Sandbox) -> String {
    wait_for("a build", || Some(sandbox.run(&["builds", "--json"]).json()["items"][0]["id"].as_str()?.to_owned()))
}

/// The command lines of a build's processes.
fn processes(id: &str) -> Vec<String> {
    let group = format!("build.{id}");
    let all = fs::read_dir("/proc").unwrap().flatten().map(|pid| pid.path());
    let build_processes = all.filter(|pid| fs::read_to_string(pid.join("cgroup")).is_ok_and(|groups| groups.contains(&group)));
    build_processes.filter_map(|pid| fs::read_to_string(pid.join("cmdline")).ok()).map(|line| line.replace('\0', " ")).collect()
}

/// Lists the cgroups, mounts, processes and files that a build has left behind.
fn leftovers(sandbox: &Sandbox, id: &str) -> Vec<String> {
    let groups = Command::new("find").args(["/sys/fs/cgroup", "-name", &format!("build.{id}*")]).output().unwrap();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mounts = mounts.lines().filter(|mount| mount.contains("/run/optimus/"));
    let mut found: Vec<String> = String::from_utf8(groups.stdout).unwrap().lines().chain(mounts).map(str::to_owned).collect();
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
    assert_eq!(http_get(port_of(replica), "/index.html").unwrap(), (200, "built\n".to_owned()));
    let redeploy = sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
    assert!(redeploy.stderr.contains("already up to date"), "{}", redeploy.all());
    // The build steps ran as root in their container, mapped to an unprivileged host uid.
    let who = http_get(port_of(replica), "/who").unwrap().1;
    let words: Vec<&str> = who.split_whitespace().collect();
    assert!(words[..3] == ["0", "0", "2013265920"] && words[5..].contains(&"1000"), "{who}");
    let id = newest_build_id(&sandbox);
    wait_for("nothing to be left of it", || leftovers(&sandbox, &id).is_empty().then_some(()));
    let ours = fs::read_to_string(sandbox.path("agent").join("images.json")).unwrap();
    assert!(ours.contains("optimus-build:"), "a built image must be tracked for garbage collection: {ours}");

    // Deploy the same image by name, without a directory.
    let images = engine.docker(&["images", "--format", "{{.Repository}}:{{.Tag}}"]);
    engine.docker(&["tag", images.lines().find(|image| image.starts_with("optimus-build:")).unwrap(), "optimus-test/boxed:1"]);
    sandbox.run(&["deploy", "--image", "optimus-test/boxed:1", "--name", "plain", "--port", "8080"]).expect(0);
    assert_eq!(http_get(port_of(&sandbox.ready_replicas("plain", 1)[0]), "/index.html").unwrap().1, "built\n");
}

/// A build step that tries to exceed the process limit and records whether it could.
const LIMITED: &str =
    "RUN (n=0; while test $n -lt 1100; do sleep 60 & n=$((n + 1)); done; echo free > /processes) || echo limited > /processes\n";

/// Dials only this test's own listener, at two addresses of the host. The unit test of the egress proxy covers the
/// metadata addresses.
#[test]
fn the_steps_of_a_dockerfile_are_limited_and_do_not_reach_the_host() {
    let engine = Engine::new();
    let sandbox = cluster(&engine, 50);
    let host = TcpListener::bind("0.0.0.0:0").unwrap();
    host.set_nonblocking(true).unwrap();
    let port = host.local_addr().unwrap().port();
    let host_ip = host_address();
    for (name, network, expected) in [("curious", "internet", "was not established"), ("alone", "none", "unreachable")] {
        let file = format!(
            "name = \"{name}\"\nbuild = {{ dockerfile = \"Dockerfile\", network = \"{network}\" }}\nport = \"auto\"\ncontainer.ports.http = 8080\n"
        );
        let probe_step = |to: &str, port: u16| format!("RUN nc -w 3 {to} {port} < /dev/null || true\n");
        let text = format!(
            "FROM {IMAGE}\nRUN : {name} # no layer of another build\n{}{}{LIMITED}CMD [\"httpd\", \"-f\", \"-p\", \"8080\", \"-h\", \"/\"]\n",
            probe_step(&host_ip.to_string(), port),
            probe_step(&engine.bridge_ip, port)
        );
        let dir = sandbox.project(name, &[("optimus.toml", &file), ("Dockerfile", &text)]);
        sandbox.run(&["deploy", dir.to_str().unwrap()]).expect(0);
        let replica = &sandbox.ready_replicas(name, 1)[0];
        let log = sandbox.run(&["builds", name]).expect(0).all();
        assert_eq!(http_get(port_of(replica), "/processes").unwrap(), (200, "limited\n".to_owned()), "{log}");
        assert_eq!(log.matches(expected).count(), 2, "{log}");
        assert!(host.accept().is_err(), "the build must not connect to the host");
    }
    // The builder itself cannot fetch from the host either.
    let dir = sandbox.project("thief", &[("Dockerfile", &format!("FROM {IMAGE}\nADD http://{host_ip}:{port}/x /x\n"))]);
    let out = sandbox.run(&["deploy", dir.to_str().unwrap()]);
    assert!(out.code != 0 && out.all().contains("ADD failed"), "{}", out.all());
    assert!(host.accept().is_err(), "the builder must not connect to the host");
}

#[test]
fn image_build_is_cleaned_up_after_its_agent_is_killed() {
    let engine = Engine::new();
    let mut sandbox = cluster(&engine, 50);
    let dir = sandbox.project("endless", &[("Dockerfile", &format!("FROM {IMAGE}\nRUN exec sleep 1234\n"))]);
    sandbox.run(&["deploy", "--no-wait", dir.to_str().unwrap()]).expect(0);
    let id = newest_build_id(&sandbox);
    let runs = |command: &str| processes(&id).iter().any(|line| line.starts_with(command));
    wait_for("its step to run", || runs("sleep 1234").then_some(()));
    sandbox.process(AGENT).kill();
    assert!(runs("dockerd"), "the build daemon must outlive the agent");
    sandbox.run(&["builds", "endless", "--cancel"]).expect(0);
    start_agent(&mut sandbox, &engine, 50);
    wait_for("nothing to be left of it", || leftovers(&sandbox, &id).is_empty().then_some(()));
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
    let same = |replica: &Value| (replica["id"].clone(), replica["started_at"].clone(), replica["restarts"].clone());
    assert_eq!(after.iter().map(same).collect::<Vec<_>>(), before.iter().map(same).collect::<Vec<_>>(), "{said}");

    engine.import_with("optimus-test/busybox:2", "two");
    deploy("optimus-test/busybox:2", &[]).expect(0);
    assert_ne!(sandbox.ready_replicas("web", 1)[0]["id"], before[0]["id"]);
}
