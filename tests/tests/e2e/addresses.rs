//! Servers that come back under new addresses, and join tokens given to hosts that have already joined.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use optimus_tests::harness::{CliOutput, Sandbox, free_tcp_port, free_udp_port, wait_for};
use serde_json::Value;

const CREATED: &str = "this server has just created it";

/// A server on loopback, with its own data directory and CLI configuration.
struct Server {
    name: &'static str,
    api: String,
    address: String,
    process: usize,
}

impl Server {
    fn new(name: &'static str) -> Self {
        Server {
            name,
            api: format!("127.0.0.1:{}", free_tcp_port()),
            address: format!("127.0.0.1:{}", free_udp_port()),
            process: 0,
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

    /// Repeats a CLI command until it succeeds and `extract` returns a value from its JSON output.
    fn wait<T>(&self, sandbox: &Sandbox, args: &[&str], extract: impl Fn(Value) -> Option<T>) -> T {
        wait_for(
            &format!("the expected output of {args:?} on {}", self.name),
            || {
                let output = CliOutput::from_output(
                    self.command(sandbox, args).arg("--json").output().unwrap(),
                );
                extract(Some(output).filter(|output| output.code == 0)?.json())
            },
        )
    }

    fn start(&mut self, sandbox: &mut Sandbox, args: &[&str]) {
        let mut command = self.command(
            sandbox,
            &[
                "server",
                "--api-listen",
                &self.api,
                "--agent-listen",
                &self.address,
            ],
        );
        command
            .args(args)
            .arg("--data-dir")
            .arg(sandbox.path(self.name));
        self.process = sandbox.start_command(self.name, command);
    }

    /// Kills the server and gives it another IP address and port.
    fn kill_and_move(&mut self, sandbox: &mut Sandbox, ip: &str) {
        sandbox.process(self.process).kill();
        self.address = format!("{ip}:{}", free_udp_port());
    }

    /// Creates a join token with `optimus COMMAND join-token`.
    fn token(&self, sandbox: &Sandbox, command: &str) -> String {
        self.wait(sandbox, &[command, "join-token"], |response| {
            response["token"].as_str().map(str::to_owned)
        })
    }

    /// Waits until this server sees a leader, and exactly `servers` as live voters at their current addresses.
    fn wait_voters(&self, sandbox: &Sandbox, servers: &[&Server]) -> Value {
        self.wait(sandbox, &["cluster"], |view| {
            let votes = |row: &&Value| {
                row["alive"] == true && (row["role"] == "leader" || row["role"] == "voter")
            };
            let voters: Vec<&str> = view["servers"]
                .as_array()?
                .iter()
                .filter(votes)
                .filter_map(|row| row["address"].as_str())
                .collect();
            let is_complete = voters.len() == servers.len()
                && servers
                    .iter()
                    .all(|server| voters.contains(&server.address.as_str()));
            (is_complete && !view["leader"].is_null()).then_some(view)
        })
    }

    /// Waits until the cluster has exactly one node and that node is up. Returns its id.
    fn wait_node(&self, sandbox: &Sandbox) -> Value {
        self.wait(sandbox, &["nodes"], |list| {
            match list["items"].as_array()?.as_slice() {
                [node] if node["phase"] == "up" => Some(node["id"].clone()),
                _ => None,
            }
        })
    }
}

fn wait_log(sandbox: &mut Sandbox, process: usize, text: &str) -> String {
    wait_for(&format!("`{text}` in the log"), || {
        Some(sandbox.process(process).output()).filter(|log| log.contains(text))
    })
}

/// Starts the agent and waits until it has a session.
fn connect_agent(sandbox: &mut Sandbox, args: &[&str]) -> usize {
    let mut command = sandbox.command(&["agent", "--mock", "--name", "node"]);
    command
        .args(args)
        .arg("--data-dir")
        .arg(sandbox.path("node"));
    let process = sandbox.start_command("node", command);
    wait_log(sandbox, process, "connected to the control plane");
    process
}

fn three_servers(sandbox: &mut Sandbox) -> [Server; 3] {
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(Server::new);
    a.start(sandbox, &[]);
    a.wait_voters(sandbox, &[&a]);
    for server in [&mut b, &mut c] {
        let token = a.token(sandbox, "cluster");
        server.start(sandbox, &["--join", &token]);
        wait_log(sandbox, server.process, "Optimus server");
    }
    for server in [&a, &b, &c] {
        server.wait_voters(sandbox, &[&a, &b, &c]);
    }
    [a, b, c]
}

#[test]
fn all_servers_move_at_once() {
    let mut sandbox = Sandbox::new();
    let mut servers = three_servers(&mut sandbox);
    let before = servers[0].wait_voters(&sandbox, &servers.each_ref());
    for server in &mut servers {
        server.kill_and_move(&mut sandbox, "127.0.1.1");
    }
    let peers = servers
        .each_ref()
        .map(|server| format!("--peer={}", server.address));
    for server in &mut servers {
        server.start(&mut sandbox, &peers.each_ref().map(String::as_str));
    }
    for server in &servers {
        assert_eq!(
            server.wait_voters(&sandbox, &servers.each_ref())["cluster"],
            before["cluster"]
        );
    }

    // The new addresses are stored, so the flag is needed only once.
    for server in &servers {
        sandbox.process(server.process).signal(libc::SIGTERM);
        sandbox.process(server.process).wait();
    }
    for server in &mut servers {
        server.start(&mut sandbox, &[]);
    }
    servers[0].wait_voters(&sandbox, &servers.each_ref());
}

#[test]
fn moved_server_rejoins_after_a_leader_change() {
    let mut sandbox = Sandbox::new();
    let [mut a, b, c] = three_servers(&mut sandbox);
    a.kill_and_move(&mut sandbox, "127.0.1.1");
    b.wait_voters(&sandbox, &[&b, &c]);
    a.start(&mut sandbox, &[]);
    b.wait_voters(&sandbox, &[&a, &b, &c]);
}

#[test]
fn agent_follows_its_server_as_the_same_node() {
    let mut sandbox = Sandbox::new();
    let mut server = Server::new("a");
    server.start(&mut sandbox, &[]);
    let first_token = server.token(&sandbox, "nodes");
    let mut agent = connect_agent(&mut sandbox, &["--join", &first_token]);
    let node = server.wait_node(&sandbox);
    for (ip, flag) in [("127.0.0.2", "--join"), ("127.0.0.3", "--server")] {
        sandbox.process(agent).kill();
        server.kill_and_move(&mut sandbox, ip);
        server.start(&mut sandbox, &[]);
        let value = if flag == "--join" {
            server.token(&sandbox, "nodes")
        } else {
            server.address.clone()
        };
        agent = connect_agent(&mut sandbox, &[flag, &value]);
        assert_eq!(server.wait_node(&sandbox), node);
    }

    // A token that is left in the configuration does not undo the move.
    sandbox.process(agent).kill();
    agent = connect_agent(&mut sandbox, &["--join", &first_token]);
    assert!(
        sandbox
            .process(agent)
            .output()
            .contains("this node has already joined")
    );

    // The flag also helps a new node whose token has only outdated addresses.
    let mut command = sandbox.command(&[
        "agent",
        "--mock",
        "--join",
        &server.token(&sandbox, "nodes"),
    ]);
    server.kill_and_move(&mut sandbox, "127.0.0.4");
    server.start(&mut sandbox, &[]);
    command
        .args(["--name", "late", "--server", &server.address, "--data-dir"])
        .arg(sandbox.path("late"));
    let late = sandbox.start_command("late", command);
    wait_log(&mut sandbox, late, "connected to the control plane");
}

#[test]
fn server_refuses_a_token_of_another_cluster_but_starts_with_its_own() {
    let mut sandbox = Sandbox::new();
    let [mut real, mut stray] = ["real", "stray"].map(Server::new);
    real.start(&mut sandbox, &[]);
    stray.start(&mut sandbox, &[]);
    wait_log(&mut sandbox, stray.process, CREATED);
    let foreign = real.token(&sandbox, "cluster");
    let own = stray.token(&sandbox, "cluster");
    sandbox.process(stray.process).kill();
    for (token, message) in [
        (
            foreign.as_str(),
            "the token is for another cluster; to stay",
        ),
        ("nonsense", "not a join token"),
    ] {
        stray.start(&mut sandbox, &["--join", token]);
        assert_eq!(sandbox.process(stray.process).wait(), Some(1));
        wait_log(&mut sandbox, stray.process, message);
    }
    stray.start(&mut sandbox, &["--join", &own]);
    let log = wait_log(&mut sandbox, stray.process, "credentials");
    assert!(
        log.contains("only the addresses in the join token are used") && !log.contains(CREATED),
        "{log}"
    );
}

#[test]
fn cluster_shows_the_api_where_it_listens() {
    let mut sandbox = Sandbox::new();
    let mut server = Server {
        address: format!("127.0.0.2:{}", free_udp_port()),
        ..Server::new("a")
    };
    server.start(&mut sandbox, &[]);
    let view = server.wait_voters(&sandbox, &[&server]);
    TcpStream::connect(view["servers"][0]["api"].as_str().unwrap()).unwrap();
}

#[test]
fn first_server_without_data_warns_or_waits() {
    let mut sandbox = Sandbox::new();
    let [mut first, absent] = ["first", "absent"].map(Server::new);
    first.start(&mut sandbox, &["--join-only"]);
    assert_eq!(sandbox.process(first.process).wait(), Some(1));
    wait_log(
        &mut sandbox,
        first.process,
        "--join-only forbids creating one",
    );

    fs::write(sandbox.path("secret"), "secret".repeat(8)).unwrap();
    let via = [&first, &absent].map(|server| format!("--join-via={}", server.api));
    first.start(
        &mut sandbox,
        &[
            "--server-secret-file=secret",
            &via[0],
            &via[1],
            "--join-only",
        ],
    );
    wait_log(&mut sandbox, first.process, "waiting to join");
    sandbox.process(first.process).kill();
    assert!(!sandbox.path("first/raft").exists());

    first.start(
        &mut sandbox,
        &["--server-secret-file=secret", &via[0], &via[1]],
    );
    assert!(
        wait_log(&mut sandbox, first.process, CREATED).contains("creating a NEW, empty cluster")
    );
}
