//! The daemons as system services: readiness, host shutdown and `optimus teardown`. A socket and a script stand in for
//! systemd.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use optimus_tests::harness::*;

/// A service that records how it is stopped in `stop.log`.
fn deploy_service(sandbox: &Sandbox) -> i32 {
    let log = sandbox.path("stop.log").display().to_string();
    let project = format!(
        r#"project = "host"
[service.db]
run = ["sh", "-c", "trap 'echo INT >> {log}; exit 1' INT; echo started >> {log}; while :; do sleep 0.1; done"]
before_stop = ["sh", "-c", "echo before_stop >> {log}"]
stop = {{ signal = "INT", grace = "30s" }}
sandbox = "none"
"#
    );
    let dir = sandbox.project("host", &[("optimus.toml", &project)]);
    sandbox
        .run(&["deploy", &dir.display().to_string()])
        .expect(0);
    wait_for("the replica to set its trap", || {
        (stop_log(sandbox) == "started\n").then_some(())
    });
    pid_of(&sandbox.ready_replicas("db", 1)[0])
}

fn stop_log(sandbox: &Sandbox) -> String {
    fs::read_to_string(sandbox.path("stop.log")).unwrap_or_default()
}

fn terminate(sandbox: &mut Sandbox, index: usize) {
    sandbox.process(index).signal(libc::SIGTERM);
    assert_eq!(
        sandbox.process(index).wait(),
        Some(0),
        "{}",
        sandbox.process(index).output()
    );
}

/// Starts a daemon as systemd would, and returns its notification socket. Its `systemctl` prints the file `jobs`.
fn start_unit(sandbox: &mut Sandbox, name: &str, mut command: Command) -> (usize, UnixDatagram) {
    let bin = sandbox.project(
        "systemd",
        &[(
            "systemctl",
            &format!("#!/bin/sh\ncat {}\n", sandbox.path("jobs").display()),
        )],
    );
    fs::set_permissions(bin.join("systemctl"), fs::Permissions::from_mode(0o755)).unwrap();
    let path = sandbox.path(&format!("{name}.notify"));
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    command
        .env("NOTIFY_SOCKET", path)
        .env("INVOCATION_ID", "1")
        .env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
    (sandbox.start_command(name, command), socket)
}

fn start_agent_unit(sandbox: &mut Sandbox, name: &str) -> (usize, UnixDatagram) {
    let data = sandbox.path("agent").display().to_string();
    let ports = format!("{0}-{0}", sandbox.workload_ports);
    let command = sandbox.command(&[
        "agent",
        "--data-dir",
        &data,
        "--ports",
        &ports,
        "--workload-user",
        "root",
    ]);
    let (index, socket) = start_unit(sandbox, name, command);
    wait_for_notification(&socket, "READY=1");
    (index, socket)
}

fn wait_for_notification(socket: &UnixDatagram, text: &str) {
    let mut message = [0; 1024];
    wait_for(text, || {
        socket
            .recv(&mut message)
            .ok()
            .filter(|len| String::from_utf8_lossy(&message[..*len]).contains(text))
    });
}

#[test]
fn rejoined_host_keeps_its_cgroups() {
    let parent_cgroup = |pid: i32| {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        let parent = groups.split('/').rfind(|name| name.starts_with("optimus-"));
        parent.expect(&groups).to_owned()
    };
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let agent = sandbox.agent();
    let old = deploy_service(&sandbox);
    let before = parent_cgroup(old);
    terminate(&mut sandbox, agent);
    fs::remove_dir_all(sandbox.path("agent/identity")).unwrap();
    sandbox.restart_agent();
    let new = wait_for("a replica on the new node", || {
        let replicas = sandbox.replicas("db");
        let ready = replicas.iter().filter(|replica| replica["ready"] == true);
        ready.map(pid_of).find(|pid| *pid != old)
    });
    assert_eq!(parent_cgroup(new), before);
}

#[test]
fn replicas_stop_with_the_host_but_not_with_the_agent() {
    let mut sandbox = Sandbox::new();
    let server = sandbox.server();
    let agent = sandbox.agent();
    let pid = deploy_service(&sandbox);
    terminate(&mut sandbox, server);
    terminate(&mut sandbox, agent);

    fs::write(
        sandbox.path("jobs"),
        "4 optimus-agent.service restart running\n",
    )
    .unwrap();
    let (agent, _socket) = start_agent_unit(&mut sandbox, "restarted");
    terminate(&mut sandbox, agent);
    assert!(
        alive(pid),
        "a restart of the agent must not stop the replica"
    );

    fs::write(sandbox.path("jobs"), "9 shutdown.target start waiting\n").unwrap();
    let (agent, socket) = start_agent_unit(&mut sandbox, "shut-down");
    terminate(&mut sandbox, agent);
    wait_for_notification(&socket, "EXTEND_TIMEOUT_USEC=");
    assert!(!alive(pid));
    assert_eq!(stop_log(&sandbox), "started\nbefore_stop\nINT\n");

    let _booted = start_agent_unit(&mut sandbox, "booted");
    wait_for("the replica to start without a server", || {
        stop_log(&sandbox).ends_with("INT\nstarted\n").then_some(())
    });
    sandbox.server();
    let replica = wait_for("the new run to be reported", || {
        sandbox.replicas("db").into_iter().find(|replica| {
            replica["ready"] == true && replica["pid"].is_number() && replica["pid"] != pid
        })
    });
    assert_eq!(replica["restarts"], 0, "{replica}");
    let environment = process_environment(pid_of(&replica));
    assert!(!environment.is_empty() && !environment.contains_key("NOTIFY_SOCKET"));
}

#[test]
fn server_is_ready_although_its_context_cannot_be_written() {
    let mut sandbox = Sandbox::new();
    let api = format!("127.0.0.1:{}", sandbox.api_port);
    let agents = format!("127.0.0.1:{}", sandbox.agent_port);
    let data = sandbox.path("optimus/server").display().to_string();
    let mut command = sandbox.command(&[
        "server",
        "--data-dir",
        &data,
        "--api-listen",
        &api,
        "--agent-listen",
        &agents,
    ]);
    command
        .env_remove("HOME")
        .env("XDG_CONFIG_HOME", "/dev/null/config");
    let (server, socket) = start_unit(&mut sandbox, "server", command);
    wait_for_notification(&socket, "READY=1");
    assert!(
        sandbox
            .process(server)
            .output()
            .contains("failed to write the CLI context")
    );
    let mode = |name: &str| {
        fs::metadata(sandbox.path(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(
        (mode("optimus"), mode("optimus/server")),
        (0o711, 0o700),
        "replicas must be able to reach the agent's directory"
    );
    terminate(&mut sandbox, server);
}

#[test]
fn agent_that_waits_to_join_reports_its_status_and_exits_on_sigterm() {
    let mut sandbox = Sandbox::new();
    let secret = sandbox.path("secret");
    fs::write(&secret, "0123456789abcdef0123456789abcdef").unwrap();
    let data = sandbox.path("agent").display().to_string();
    let secret = secret.display().to_string();
    let server = format!("127.0.0.1:{}", sandbox.api_port);
    let command = sandbox.command(&[
        "agent",
        "--data-dir",
        &data,
        "--join-via",
        &server,
        "--agent-secret-file",
        &secret,
    ]);
    let (agent, socket) = start_unit(&mut sandbox, "agent", command);
    wait_for_notification(
        &socket,
        "STATUS=waiting to join the cluster\nEXTEND_TIMEOUT_USEC=",
    );
    terminate(&mut sandbox, agent);
}

#[test]
fn teardown_removes_what_the_agent_left_running_and_purges_on_request() {
    let mut sandbox = Sandbox::new();
    sandbox.server();
    let agent = sandbox.agent();
    let pid = deploy_service(&sandbox);
    let parent_cgroup = Cgroup::of(pid).dir("memory").parent().unwrap().to_owned();
    let data = sandbox.path("agent").display().to_string();

    let refused = sandbox
        .run(&["teardown", "--yes", "--data-dir", &data])
        .expect(1);
    assert!(
        refused.all().contains("stop that agent first"),
        "{}",
        refused.all()
    );
    terminate(&mut sandbox, agent);
    sandbox.run(&["teardown", "--data-dir", &data]).expect(2);
    assert!(alive(pid) && !pids_with(&data).is_empty());

    sandbox
        .run(&["teardown", "--yes", "--data-dir", &data])
        .expect(0);
    assert!(!alive(pid) && !parent_cgroup.exists());
    assert_eq!(
        pids_with(&data),
        Vec::<i32>::new(),
        "a runner or the proxy is left"
    );
    assert!(sandbox.path("agent/identity").exists());

    let server_data = sandbox.path("server").display().to_string();
    sandbox
        .run(&["teardown", "--yes", "--purge", "--data-dir", &server_data])
        .expect(1);
    assert!(sandbox.path("server/raft").exists());
    for _ in 0..2 {
        sandbox
            .run(&["teardown", "--yes", "--purge", "--data-dir", &data])
            .expect(0);
        assert!(!sandbox.path("agent").exists());
    }
}
