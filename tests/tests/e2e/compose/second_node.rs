//! Runs one stack under Docker Compose and on two nodes, and compares what its containers observe.
//!
//! Each node has an engine of its own, so engine volumes and networks differ between them as on two hosts.

use std::fs;
use std::path::Path;

use optimus_tests::harness::{Sandbox, wait_for};

use super::differential::Control;
use super::{deploy, exec};
use crate::engine::{Engine, IMAGE};

/// A script for each of several services, with the output that it has once the stack has settled.
const OBSERVATIONS: [(&str, &str, &str); 5] = [
    ("socket", "cat /run/app/mark", "written\n"),
    ("reader", "cat /public/mark", "written\n"),
    ("a", "wget -qO- http://b:8000/run/peer", "b\n"),
    ("a", "wget -qO- http://vpn:9000/run/peer", "client\n"),
    ("client", "wget -qO- http://a:8000/run/peer", "a\n"),
];

fn stack(host: &Path) -> String {
    let host = host.display();
    let serve = |name: &str, port: u16| {
        format!(
            "sh -c 'busybox mkdir -p /run; echo {name} > /run/peer; exec httpd -f -p {port} -h /'"
        )
    };
    let check = |peer: &str| {
        format!("{{ test: 'wget -qO- http://{peer}:8000/run/peer', interval: 1s, retries: 100 }}")
    };
    format!(
        r#"
x-base: &base {{ image: "{IMAGE}", init: true, restart: always, command: sleep 100000 }}
services:
  writer:
    <<: *base
    command: sh -c 'echo written > /run/app/mark; echo written > /data/public/mark; exec sleep 100000'
    volumes: ["socket:/run/app", "{host}:/data"]
  socket: {{ <<: *base, volumes: ["socket:/run/app"] }}
  reader: {{ <<: *base, volumes: ["{host}/public:/public:ro"] }}
  a: {{ <<: *base, command: "{}", healthcheck: {} }}
  b: {{ <<: *base, command: "{}", healthcheck: {} }}
  vpn: {{ <<: *base, cap_add: [NET_ADMIN] }}
  client: {{ <<: *base, command: "{}", network_mode: "service:vpn" }}
volumes: {{ socket: }}
"#,
        serve("a", 8000),
        check("b"),
        serve("b", 8000),
        check("a"),
        serve("client", 9000),
    )
}

fn observe(exec: impl Fn(&str, &str) -> String) {
    for (service, script, expected) in OBSERVATIONS {
        wait_for(&format!("`{script}` in {service}"), || {
            (exec(service, &format!("{script} || true")) == expected).then_some(())
        });
    }
}

/// Starts the agent of the `n`th node, counted from 1, and returns its index among the sandbox's processes.
fn start_node(sandbox: &mut Sandbox, engine: &Engine, n: u16) -> usize {
    let name = format!("node-{n}");
    let data = sandbox.path(&name);
    fs::create_dir_all(&data).unwrap();
    let settings = "[container]\ncapabilities = [\"NET_ADMIN\"]\nallow = [\"host-root\"]\n";
    fs::write(data.join("node.toml"), settings).unwrap();
    let first = sandbox.workload_ports + 10 * n;
    let ports = format!("{first}-{}", first + 9);
    let mut agent = sandbox.command(&[
        "agent",
        "--name",
        &name,
        "--ports",
        &ports,
        "--join",
        &sandbox.join_token(),
    ]);
    agent
        .arg("--data-dir")
        .arg(&data)
        .env("OPTIMUS_CONTAINER_ENGINE", engine.socket());
    let index = sandbox.start_command(&name, agent);
    wait_for("the node to know its engine and its builder", || {
        let nodes = sandbox.run(&["nodes", "--json"]).stdout;
        let has =
            |attribute: &str| nodes.matches(&format!("\"{attribute}\"")).count() == usize::from(n);
        (has("driver.container") && has("toolchain.dockerd")).then_some(())
    });
    index
}

fn node_of(sandbox: &Sandbox, service: &str) -> String {
    let replicas = sandbox.ready_replicas(service, 1);
    replicas[0]["node_name"].as_str().unwrap().to_owned()
}

#[test]
fn stack_on_two_nodes_observes_the_same_as_under_docker_compose() {
    let engines = [Engine::new(), Engine::new()];
    let mut sandbox = Sandbox::new();
    sandbox.server();
    // An image from no registry must be identical on every node.
    let archive = sandbox.path("image.tar");
    engines[0].docker(&["save", "--output", archive.to_str().unwrap(), IMAGE]);
    engines[1].docker(&["load", "--input", archive.to_str().unwrap()]);
    let agents = [1, 2].map(|n| start_node(&mut sandbox, &engines[usize::from(n) - 1], n));
    let host = sandbox.path("host");
    fs::create_dir_all(host.join("public")).unwrap();
    let dir = sandbox.project("stack", &[("compose.yaml", &stack(&host))]);

    let control = Control {
        engine: &engines[0],
        dir: dir.clone(),
    };
    control.run(&["up", "--detach"]).expect(0);
    observe(|service, script| control.exec(service, script));
    drop(control);
    fs::remove_file(host.join("public/mark")).unwrap();

    deploy(&sandbox, &dir).expect(0);
    observe(|service, script| exec(&sandbox, service, script));
    // Both nodes see the same host path here, so only the placement shows that the reader is with the writer.
    let home = node_of(&sandbox, "writer");
    assert_eq!(node_of(&sandbox, "reader"), home);

    // The client joins the network of the VPN's replacement.
    let changed = stack(&host).replace("[NET_ADMIN]", "[NET_ADMIN], environment: [A=1]");
    assert_ne!(changed, stack(&host));
    fs::write(dir.join("compose.yaml"), changed).unwrap();
    deploy(&sandbox, &dir).expect(0);
    wait_for("the client to rejoin", || {
        (exec(
            &sandbox,
            "a",
            "wget -qO- http://client:9000/run/peer || true",
        ) == "client\n")
            .then_some(())
    });

    // The writer waits for its node, and the printed command moves it.
    let (lost, other) = if home == "node-1" {
        (0, "node-2")
    } else {
        (1, "node-1")
    };
    sandbox.process(agents[lost]).signal(libc::SIGSTOP);
    let command = "optimus set stack/dev/writer 'constraints=[\"node.name = NODE\"]'";
    wait_for("the way out", || {
        let status = sandbox.run(&["status"]).all();
        status.contains(command).then_some(())
    });
    let pin = format!("constraints=[\"node.name = {other}\"]");
    let moved = sandbox
        .run(&["set", "stack/dev/writer", &pin])
        .expect(0)
        .all();
    assert!(moved.contains("leaves the data of"), "{moved}");
    sandbox.process(agents[lost]).signal(libc::SIGCONT);
    wait_for("the reader to follow", || {
        let replicas = sandbox.replicas("reader");
        replicas
            .iter()
            .any(|replica| replica["node_name"] == other && replica["ready"] == true)
            .then_some(())
    });
}

#[test]
fn monitoring_agent_from_an_inline_dockerfile_reads_the_host_without_its_secrets() {
    let engine = Engine::new();
    let mut sandbox = Sandbox::new();
    sandbox.server();
    start_node(&mut sandbox, &engine, 1);
    let file = format!(
        "services:\n  exporter:\n    build: {{ dockerfile_inline: \"FROM {IMAGE}\\nCOPY mark /mark\" }}\n    init: true\n    \
         command: sleep 100000\n    volumes: ['/:/host:ro,rslave']\n"
    );
    let dir = sandbox.project("monitor", &[("compose.yaml", &file), ("mark", "built\n")]);
    deploy(&sandbox, &dir).expect(0);
    let script = format!(
        "cat /mark; test -s /host/etc/passwd && echo reads; test -d /host/sys/kernel && echo mounts; \
         for dir in {} {} {}/containers /run /proc; do ls -A /host$dir 2>/dev/null; done; test -S /host{} && echo socket; \
         busybox grep -E ' /host(/sys)? [^ ]+ rw' /proc/mounts; true",
        sandbox.path("server").display(),
        sandbox.path("node-1").display(),
        engine
            .docker(&["info", "--format", "{{.DockerRootDir}}"])
            .trim(),
        engine.socket().display(),
    );
    assert_eq!(
        exec(&sandbox, "exporter", &script),
        "built\nreads\nmounts\n"
    );
}
