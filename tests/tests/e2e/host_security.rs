//! Tests what a host exposes, as `nodes show`, `doctor` and `status` report it, with the real apt on files of its own.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use optimus_host::speedup::HOST_CHECK_SECONDS_ENV;
use optimus_tests::harness::*;
use serde_json::{Value, json};

const APT_CONFIG: &str = "host-root/etc/apt/apt.conf";
const DPKG_STATUS: &str = "host-root/var/lib/dpkg/status";
const SSHD_CONFIG: &str = "host-root/etc/ssh/sshd_config";

fn write(sandbox: &Sandbox, name: &str, text: &str) {
    let path = sandbox.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn install_demo(sandbox: &Sandbox, version: u32) {
    let status = format!(
        "Package: demo\nStatus: install ok installed\nVersion: {version}\nArchitecture: all\n"
    );
    write(sandbox, DPKG_STATUS, &status);
}

/// Creates a host with version 1 of the package `demo`, whose security repository has version 2.
fn create_host(sandbox: &Sandbox) {
    let root = sandbox.path("host-root").display().to_string();
    let config = sandbox.path(APT_CONFIG).display().to_string();
    let files = [
        (
            APT_CONFIG,
            format!("Dir \"{root}\";\nDir::State::status \"{root}/var/lib/dpkg/status\";\n"),
        ),
        (
            "host-root/etc/apt/sources.list",
            format!("deb [trusted=yes] copy:{root}/security ./\n"),
        ),
        (
            "host-root/security/Release",
            "Label: Test-Security\nSuite: stable-security\nDate: Thu, 01 Jan 2026 00:00:00 UTC\n"
                .into(),
        ),
        (
            "host-root/security/Packages",
            "Package: demo\nVersion: 2\nArchitecture: all\nFilename: demo.deb\nSize: 1\n".into(),
        ),
        (
            "host-root/usr/bin/apt-get",
            format!(
                "#!/bin/sh\necho \"$*\" >>{root}/calls\nAPT_CONFIG={config} exec /usr/bin/apt-get \"$@\"\n"
            ),
        ),
        ("host-root/usr/sbin/sshd", String::new()),
        (SSHD_CONFIG, String::new()),
    ];
    for (name, text) in files {
        write(sandbox, name, &text);
    }
    for dir in [
        "var/lib/apt/lists/partial",
        "var/cache/apt/archives/partial",
    ] {
        fs::create_dir_all(format!("{root}/{dir}")).unwrap();
    }
    install_demo(sandbox, 1);
    let update = Command::new(format!("{root}/usr/bin/apt-get"))
        .arg("update")
        .output();
    CliOutput::from_output(update.unwrap()).expect(0);
}

#[test]
fn ports_updates_and_ssh_are_reported_until_they_are_fixed() {
    let mut sandbox = Sandbox::new();
    create_host(&sandbox);
    let seen_long_ago = json!({"pending": {"demo": "2020-01-01T00:00:00Z"}});
    write(
        &sandbox,
        "agent/security-updates.json",
        &seen_long_ago.to_string(),
    );
    let mut server = sandbox.command(&[
        "server",
        &format!("--data-dir={}", sandbox.path("server").display()),
        &format!("--api-listen=127.0.0.1:{}", sandbox.api_port),
        &format!("--agent-listen=127.0.0.1:{}", sandbox.agent_port),
    ]);
    server.env(HOST_CHECK_SECONDS_ENV, "1");
    sandbox.start_command("server", server);
    wait_for("the server", || {
        (sandbox.run(&["status"]).code == 0).then_some(())
    });
    sandbox.agent();

    let tcp = TcpListener::bind("0.0.0.0:0").unwrap();
    let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
    let nodes = sandbox.run(&["nodes", "--json"]).expect(0).json();
    let node = nodes["items"][0]["name"].as_str().unwrap();
    let shown = sandbox.run(&["nodes", "show", node]).expect(0).stdout;
    let program = fs::read_to_string("/proc/self/comm").unwrap();
    let owner = format!("{} on 0.0.0.0", program.trim());
    let data_dir = format!("--agent-data-dir={}", sandbox.path("agent").display());
    let doctor = sandbox.run(&["doctor", &data_dir]).stdout;
    for port in [
        format!("{}/tcp", tcp.local_addr().unwrap().port()),
        format!("{}/udp", udp.local_addr().unwrap().port()),
    ] {
        for output in [&shown, &doctor] {
            let mut lines = output.lines();
            assert!(
                lines.any(|line| line.contains(&port) && line.contains(&owner)),
                "{output}"
            );
        }
    }
    assert!(doctor.contains("PasswordAuthentication no"), "{doctor}");

    let notices = || {
        let status = sandbox.run(&["status", "--json"]).expect(0).json();
        let notices = status["notices"].as_array().unwrap().clone();
        ["updates_overdue", "ssh_password_login"]
            .map(|code| notices.iter().any(|notice: &Value| notice["code"] == code))
    };
    wait_for("both notices", || (notices() == [true, true]).then_some(()));
    let calls = fs::read_to_string(sandbox.path("host-root/calls")).unwrap();
    assert_eq!(calls.matches("--simulate").count(), 1, "{calls}");

    install_demo(&sandbox, 2);
    write(&sandbox, SSHD_CONFIG, "PasswordAuthentication no\n");
    wait_for("no notice", || (notices() == [false, false]).then_some(()));
}
