//! Joining without an operator (shared secrets and reusable tokens), and the offline commands on another user's data.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use age::secrecy::ExposeSecret as _;
use optimus_control_plane::identity::{joining, record};
use optimus_core::state::{LEVEL, ServerFacts};
use optimus_host::env::HostEnv;
use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, free_udp_port, wait_for};
use serde_json::Value;

const CREATED: &str = "created a new cluster";

/// A server on loopback, with its own data directory and CLI configuration.
struct Server {
    name: &'static str,
    api: String,
    peers: String,
}

impl Server {
    fn new(name: &'static str) -> Self {
        Server {
            name,
            api: format!("127.0.0.1:{}", free_tcp_port()),
            peers: format!("127.0.0.1:{}", free_udp_port()),
        }
    }

    fn command(&self, sandbox: &Sandbox, args: &[&str]) -> Command {
        let mut command = sandbox.command(args);
        command
            .env(
                "XDG_CONFIG_HOME",
                sandbox.path(&format!("{}-config", self.name)),
            )
            .current_dir(sandbox.dir.path());
        command
    }

    fn run(&self, sandbox: &Sandbox, args: &[&str]) -> CliOutput {
        CliOutput::from_output(self.command(sandbox, args).output().unwrap())
    }

    /// Starts the server with the secrets in the files `secrets`: the server secret, then the agent secret.
    fn start_with(&self, sandbox: &mut Sandbox, via: &[&Server], secrets: [&str; 2]) -> usize {
        let mut command = self.command(
            sandbox,
            &[
                "server",
                "--api-listen",
                &self.api,
                "--agent-listen",
                &self.peers,
            ],
        );
        command
            .args(["--advertise", &self.peers, "--data-dir"])
            .arg(sandbox.path(self.name));
        command.args([
            "--server-secret-file",
            secrets[0],
            "--agent-secret-file",
            secrets[1],
        ]);
        command.args(
            via.iter()
                .map(|server| format!("--join-via={}", server.api)),
        );
        sandbox.start_command(self.name, command)
    }

    fn start(&self, sandbox: &mut Sandbox, via: &[&Server]) -> usize {
        self.start_with(sandbox, via, ["server.secret", "agent.secret"])
    }

    /// Waits until this server sees a leader and `count` live voters, and returns its view of the cluster.
    fn wait_voters(&self, sandbox: &Sandbox, count: usize) -> Value {
        wait_for(&format!("{count} live voters on {}", self.name), || {
            let view = Some(self.run(sandbox, &["cluster", "--json"]))
                .filter(|output| output.code == 0)?
                .json();
            let votes = |server: &&Value| {
                server["alive"] == true && (server["role"] == "leader" || server["role"] == "voter")
            };
            (!view["leader"].is_null()
                && view["servers"].as_array()?.iter().filter(votes).count() == count)
                .then_some(view)
        })
    }

    fn wait_nodes(&self, sandbox: &Sandbox, count: usize) {
        wait_for(&format!("{count} nodes to be up"), || {
            let nodes = Some(self.run(sandbox, &["nodes", "--json"]))
                .filter(|output| output.code == 0)?
                .json();
            (nodes["items"]
                .as_array()?
                .iter()
                .filter(|node| node["phase"] == "up")
                .count()
                == count)
                .then_some(())
        });
    }
}

fn sandbox_with_secrets() -> Sandbox {
    let sandbox = Sandbox::new();
    for name in ["server", "agent", "other"] {
        fs::write(
            sandbox.path(&format!("{name}.secret")),
            format!("{}\n", name.repeat(8)),
        )
        .unwrap();
    }
    sandbox
}

fn start_agent(sandbox: &mut Sandbox, name: &str, args: &[&str]) -> usize {
    let mut command = sandbox.command(&[&["agent", "--mock", "--name", name], args].concat());
    command
        .arg("--data-dir")
        .arg(sandbox.path(name))
        .current_dir(sandbox.dir.path());
    sandbox.start_command(name, command)
}

fn wait_log(sandbox: &mut Sandbox, process: usize, text: &str) {
    wait_for(&format!("`{text}` in the log"), || {
        sandbox
            .process(process)
            .output()
            .contains(text)
            .then_some(())
    });
}

#[test]
fn simultaneous_servers_form_one_cluster_that_a_wiped_first_server_rejoins() {
    let mut sandbox = sandbox_with_secrets();
    let [a, b, c] = ["a", "b", "c"].map(Server::new);
    let all = [&a, &b, &c];
    let agent = start_agent(
        &mut sandbox,
        "node",
        &["--join-via", &c.api, "--agent-secret-file", "agent.secret"],
    );
    let processes = all.map(|server| server.start(&mut sandbox, &all));
    let views = all.map(|server| server.wait_voters(&sandbox, 3));
    let cluster = &views[0]["cluster"];
    assert!(
        views
            .iter()
            .all(|view| view["cluster"] == *cluster
                && view["servers"].as_array().unwrap().len() == 3),
        "{views:?}"
    );
    assert_eq!(
        processes.map(|process| sandbox.process(process).output().contains(CREATED)),
        [true, false, false]
    );
    a.wait_nodes(&sandbox, 1);
    let audit = a.run(&sandbox, &["audit", "--json"]).expect(0).stdout;
    assert!(
        audit.contains("agent secret") && audit.contains("exchange_join_secret"),
        "{audit}"
    );

    sandbox.process(processes[0]).kill();
    fs::remove_dir_all(sandbox.path("a")).unwrap();
    let wiped = a.start(&mut sandbox, &all);
    wait_log(&mut sandbox, wiped, "Optimus server");
    assert_eq!(a.wait_voters(&sandbox, 3)["cluster"], *cluster);
    assert!(!sandbox.process(wiped).output().contains(CREATED));

    // Members need neither a reachable entry nor, for an agent, the secret.
    let unreachable = Server::new("unreachable");
    sandbox.process(processes[1]).kill();
    sandbox.process(agent).kill();
    let restarted = b.start(&mut sandbox, &[&unreachable]);
    wait_log(&mut sandbox, restarted, "Optimus server");
    let agent = start_agent(
        &mut sandbox,
        "node",
        &[
            "--join-via",
            &unreachable.api,
            "--agent-secret-file",
            "deleted.secret",
        ],
    );
    wait_log(&mut sandbox, agent, "Optimus agent");
}

/// Has the cluster admit `joiner` with the pending key in `dir`, without starting a server.
fn admit(sandbox: &Sandbox, member: &Server, joiner: &Server, dir: &str, version: &str) {
    let token = member.run(sandbox, &["cluster", "join-token"]).expect(0);
    assert!(
        token.stderr.contains("to add the server")
            && token.stderr.contains("sudo optimus setup --join TOKEN"),
        "{}",
        token.stderr
    );
    let address = joiner.peers.clone();
    let api = joiner.api.clone();
    let facts = ServerFacts {
        name: joiner.name.into(),
        address,
        api,
        version: version.into(),
        level: LEVEL,
    };
    let dir = sandbox.project(dir, &[]);
    let env = HostEnv::new();
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(Box::pin(joining::join(&token.stdout, &facts, &dir, &env)))
        .unwrap();
}

#[test]
fn interrupted_join_is_resumed_and_never_creates_a_cluster() {
    let mut sandbox = sandbox_with_secrets();
    let [a, b] = ["a", "b"].map(Server::new);
    let data = sandbox.project("a", &[]);
    record::pending_key(&data).unwrap();
    let waiting = a.start(&mut sandbox, &[&a, &b]);
    wait_log(
        &mut sandbox,
        waiting,
        &format!("waiting to join: {}: no response", b.api),
    );
    sandbox.process(waiting).kill();

    // The cluster admits the key, but the response never reaches the data directory.
    b.start(&mut sandbox, &[]);
    b.wait_voters(&sandbox, 1);
    fs::copy(
        data.join(record::PENDING),
        sandbox.project("lost", &[]).join(record::PENDING),
    )
    .unwrap();
    admit(&sandbox, &b, &a, "lost", env!("CARGO_PKG_VERSION"));
    a.start(&mut sandbox, &[&a, &b]);
    assert_eq!(
        b.wait_voters(&sandbox, 2)["servers"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}

#[test]
fn wrong_secret_is_explained_and_neither_joins_nor_creates_a_cluster() {
    let mut sandbox = sandbox_with_secrets();
    let [a, b] = ["a", "b"].map(Server::new);
    b.start(&mut sandbox, &[&b]);
    b.wait_voters(&sandbox, 1);
    let server = a.start_with(&mut sandbox, &[&a, &b], ["agent.secret", "other.secret"]);
    let agent = start_agent(
        &mut sandbox,
        "node",
        &["--join-via", &b.api, "--agent-secret-file", "server.secret"],
    );
    wait_log(
        &mut sandbox,
        server,
        "--server-secret-file must have the same content",
    );
    wait_log(
        &mut sandbox,
        agent,
        "--agent-secret-file must have the same content",
    );
    assert!(!sandbox.path("a/raft").exists());
    assert_eq!(
        b.run(&sandbox, &["nodes", "join-token", "ls", "--json"])
            .expect(0)
            .json()["items"],
        Value::Array(vec![])
    );
    wait_for("the denial to be audited", || {
        b.run(&sandbox, &["audit", "--json"])
            .stdout
            .contains("secret does not match")
            .then_some(())
    });
}

#[test]
fn unusable_secrets_stop_the_server_before_it_writes_anything() {
    let mut sandbox = sandbox_with_secrets();
    fs::write(sandbox.path("short.secret"), "too short\n").unwrap();
    let server = Server::new("a");
    for (file, message) in [
        ("server.secret", "identical"),
        ("short.secret", "at least 32 characters"),
        ("missing.secret", "missing.secret"),
    ] {
        let process = server.start_with(&mut sandbox, &[&server], ["server.secret", file]);
        assert_eq!(sandbox.process(process).wait(), Some(1));
        assert!(
            sandbox.process(process).output().contains(message),
            "{}",
            sandbox.process(process).output()
        );
        assert!(!sandbox.path("a").exists());
    }
}

#[test]
fn reusable_token_works_until_revoked() {
    let mut sandbox = sandbox_with_secrets();
    let server = Server::new("a");
    server.start(&mut sandbox, &[]);
    server.wait_voters(&sandbox, 1);
    let created = server
        .run(&sandbox, &["nodes", "join-token", "--reusable"])
        .expect(0);
    let token = created.stdout.trim();
    assert!(
        created.stderr.contains("sudo optimus setup --join TOKEN")
            && !created.stderr.contains(token),
        "{}",
        created.stderr
    );
    start_agent(&mut sandbox, "first", &["--join", token]);
    server.wait_nodes(&sandbox, 1);
    start_agent(&mut sandbox, "second", &["--join", token]);
    server.wait_nodes(&sandbox, 2);

    let listed = server
        .run(&sandbox, &["nodes", "join-token", "ls"])
        .expect(0)
        .stdout;
    let row = listed
        .lines()
        .find(|row| row.contains("unlimited") && row.contains("never"))
        .unwrap_or_else(|| panic!("{listed}"));
    server
        .run(
            &sandbox,
            &[
                "nodes",
                "join-token",
                "rm",
                row.split_whitespace().next().unwrap(),
                "--yes",
            ],
        )
        .expect(0);
    let late = start_agent(&mut sandbox, "late", &["--join", token]);
    wait_log(&mut sandbox, late, "unknown join token");
}

#[test]
fn cluster_and_nodes_show_what_is_left_to_upgrade() {
    let mut sandbox = sandbox_with_secrets();
    let server = Server::new("a");
    server.start(&mut sandbox, &[]);
    start_agent(
        &mut sandbox,
        "node",
        &[
            "--join-via",
            &server.api,
            "--agent-secret-file",
            "agent.secret",
        ],
    );
    server.wait_nodes(&sandbox, 1);
    assert!(
        !server
            .run(&sandbox, &["cluster"])
            .expect(0)
            .stderr
            .contains("Left to upgrade")
    );
    admit(&sandbox, &server, &Server::new("newer"), "newer", "99.0.0");
    for command in ["cluster", "nodes"] {
        // The report is left out if its request times out.
        wait_for(&format!("the report of `optimus {command}`"), || {
            let report = server.run(&sandbox, &[command]).expect(0).stderr;
            (report.contains("Left to upgrade to 99.0.0: server ")
                && report.contains(", then node node."))
            .then_some(())
        });
    }
}

#[test]
fn offline_commands_run_by_root_leave_the_data_to_its_owner() {
    let mut sandbox = sandbox_with_secrets();
    fs::set_permissions(sandbox.dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
    #[expect(deprecated, reason = "stored keys are X25519")]
    let identity = age::x25519::Identity::generate();
    optimus_host::files::write_private(
        &sandbox.path("key"),
        identity.to_string().expose_secret().as_bytes(),
    )
    .unwrap();
    let recipient = identity.to_public().to_string();
    let server = Server::new("a");
    let process = server.start(&mut sandbox, &[]);
    server.wait_voters(&sandbox, 1);
    server
        .run(
            &sandbox,
            &[
                "cluster",
                "snapshot",
                "--to",
                "state.age",
                "--recipient",
                &recipient,
            ],
        )
        .expect(0);
    let refused = server
        .run(
            &sandbox,
            &["cluster", "recover", "--data-dir", "a", "--yes"],
        )
        .expect(1);
    assert!(
        refused.stderr.contains("stop the server first"),
        "{}",
        refused.stderr
    );
    // Recovery needs a second voter that is lost.
    let lost = Server::new("b");
    let lost_process = lost.start(&mut sandbox, &[&server]);
    server.wait_voters(&sandbox, 2);
    sandbox.process(lost_process).kill();
    sandbox.process(process).kill();

    let dirs = [sandbox.path("a"), sandbox.project("restored", &[])];
    assert!(
        Command::new("chown")
            .args(["-R", "nobody:"])
            .args(&dirs)
            .status()
            .unwrap()
            .success()
    );
    for command in [
        format!("root-key export --data-dir a --to root.age --recipient {recipient}"),
        "recover --data-dir a --yes --root-key root.age --identity key".to_owned(),
        "restore state.age --data-dir restored --root-key root.age --identity key".to_owned(),
    ] {
        server
            .run(
                &sandbox,
                &["cluster"]
                    .into_iter()
                    .chain(command.split(' '))
                    .collect::<Vec<_>>(),
            )
            .expect(0);
    }
    assert!(dirs[1].join("root.key").exists());
    let foreign = Command::new("find")
        .args(&dirs)
        .args(["!", "-user", "nobody"])
        .output()
        .unwrap();
    assert_eq!(CliOutput::from_output(foreign).expect(0).stdout, "");
}
