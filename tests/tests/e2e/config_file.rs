//! Servers and agents that are configured with `--config`.

use std::fs;
use std::path::Path;

use optimus_tests::harness::{Sandbox, free_tcp_port, free_udp_port, wait_for};

fn start(sandbox: &mut Sandbox, role: &str, file: &Path) -> usize {
    sandbox.start(role, &[role, "--config", file.to_str().unwrap()])
}

fn wait_for_output(sandbox: &mut Sandbox, index: usize, text: &str) {
    wait_for(text, || {
        let process = sandbox.process(index);
        assert!(process.is_running(), "{}", process.output());
        process.output().contains(text).then_some(())
    });
}

/// Checks that `role` needs the token in `token.txt` for its first start, but not for the second.
fn joins_once(sandbox: &mut Sandbox, role: &str, config: &str, token: &str) {
    let dir = sandbox.project(
        "etc",
        &[(
            "c.toml",
            &format!("data_dir = '../joiner'\njoin_file = 'token.txt'\n{config}"),
        )],
    );
    let file = dir.join("c.toml");
    let started = format!("Optimus {role} ");
    let refused = start(sandbox, role, &file);
    assert_eq!(sandbox.process(refused).wait(), Some(2));
    assert!(sandbox.process(refused).output().contains("token.txt"));

    fs::write(dir.join("token.txt"), token).unwrap();
    let first = start(sandbox, role, &file);
    wait_for_output(sandbox, first, &started);
    sandbox.process(first).kill();

    fs::remove_file(dir.join("token.txt")).unwrap();
    let second = start(sandbox, role, &file);
    wait_for_output(sandbox, second, &started);
}

#[test]
fn agent_joins_with_a_config_file_and_restarts_without_its_token() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let token = sandbox.join_token();
    joins_once(
        &mut sandbox,
        "agent",
        "name = 'from-file'\nmock = true",
        &token,
    );
    assert_eq!(
        sandbox.run(&["nodes", "--json"]).expect(0).json()["items"][0]["name"],
        "from-file"
    );
}

#[test]
fn server_joins_with_a_config_file_and_restarts_without_its_token() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let token = sandbox
        .run(&["cluster", "join-token", "--json"])
        .expect(0)
        .json()["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let config = format!(
        "api_listen = '127.0.0.1:{}'\nagent_listen = '127.0.0.1:{}'",
        free_tcp_port(),
        free_udp_port()
    );
    joins_once(&mut sandbox, "server", &config, &token);
    wait_for("the cluster to have two servers", || {
        let members = sandbox.run(&["cluster", "members", "--json"]);
        (members.code == 0 && members.json()["servers"].as_array()?.len() == 2).then_some(())
    });
}

#[test]
fn environment_variable_overrides_the_file() {
    let sandbox = Sandbox::new();
    let file = sandbox
        .project(
            "etc",
            &[(
                "agent.toml",
                "data_dir = 'data'\njoin_file = 'missing.txt'\nmock = true",
            )],
        )
        .join("agent.toml");
    let mut command = sandbox.command(&["agent", "--config", file.to_str().unwrap()]);
    let errors = String::from_utf8(
        command
            .env("OPTIMUS_JOIN_TOKEN", "nonsense")
            .output()
            .unwrap()
            .stderr,
    )
    .unwrap();
    assert!(errors.contains("not a join token"), "{errors}");
}

#[test]
fn errors_name_the_file_and_the_key() {
    let sandbox = Sandbox::new();
    for (text, expected) in [
        ("api_lisen = 'x'", "did you mean `api_listen`?"),
        ("agent_listen = '0.0.0.0:7601'", "`agent_listen`"),
    ] {
        let file = sandbox
            .project(
                "etc",
                &[("server.toml", &format!("data_dir = 'data'\n{text}"))],
            )
            .join("server.toml");
        let errors = sandbox
            .run(&["server", "--config", file.to_str().unwrap()])
            .expect(2)
            .stderr;
        assert!(
            errors.contains(expected) && errors.contains(file.to_str().unwrap()),
            "{errors}"
        );
    }
}
