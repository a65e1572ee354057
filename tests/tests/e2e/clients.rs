//! End-to-end tests of the integrations that drive the CLI. Each runs a script in `tests/clients` against a cluster.

use std::path::Path;
use std::process::{Command, Stdio};

use optimus_tests::harness::{CliOutput, Sandbox, repo_root};

use crate::support::cache_dir;

fn run_script(python: &Path, script: &str) {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let optimus = sandbox.command(&[]);
    let environment = optimus
        .get_envs()
        .filter_map(|(name, value)| Some((name, value?)));
    let output = Command::new(python)
        .arg("-B")
        .arg(repo_root().join("tests/clients").join(script))
        .arg(optimus.get_program())
        .env_clear()
        .envs(environment)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    CliOutput::from_output(output).expect(0);
}

#[test]
fn mcp_client_diagnoses_a_crash_and_rolls_back_only_when_allowed() {
    let sdk = cache_dir().join("mcp/bin");
    assert!(
        sdk.join("mcp").exists(),
        "the MCP SDK is missing; run `scripts/setup test`"
    );
    run_script(&sdk.join("python"), "mcp_session.py");
}

#[test]
fn github_action_logs_in_with_oidc_and_deploys() {
    run_script(Path::new("python3"), "github_action.py");
}

#[test]
fn setup_over_ssh_leads_to_a_cluster_that_takes_a_deploy() {
    set_up_over_ssh("create");
}

#[test]
fn setup_over_ssh_joins_a_cluster() {
    set_up_over_ssh("join");
}

fn set_up_over_ssh(scenario: &str) {
    let optimus = optimus_tests::harness::bin_dir().join("optimus");
    let output = Command::new(repo_root().join("tests/clients/setup_ssh.sh"))
        .args([&optimus, &optimus])
        .arg(scenario)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    CliOutput::from_output(output).expect(0);
}
