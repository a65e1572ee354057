//! `optimus backup setup` and `optimus setup --restore`. The scenarios are in `tests/clients/lost_host.sh`.

use std::process::{Command, Stdio};

use optimus_tests::harness::{CliOutput, bin_dir, repo_root};

#[test]
fn restore_refuses_bad_input_survives_an_interruption_and_fences_the_old_host() {
    lose_host("files");
}

#[test]
fn django_application_survives_the_loss_of_its_host_twice() {
    lose_host("django");
}

fn lose_host(scenario: &str) {
    let output = Command::new(repo_root().join("tests/clients/lost_host.sh"))
        .arg(bin_dir())
        .arg(scenario)
        .stdin(Stdio::null())
        .output();
    CliOutput::from_output(output.unwrap()).expect(0);
}
