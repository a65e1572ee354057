//! Tests of the container driver against a private, real engine. Needs root; `scripts/setup test` installs the rest.

mod engine;
pub mod exclusive;
mod image_config;
mod images;
mod kept_files;
mod options;
mod podman;
pub mod survival;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use optimus_common::AllocId;
use optimus_common::attach::{AttachExit, AttachRequest, Terminal, TerminalSize};
use optimus_common::protocol::{DesiredAlloc, Phase};
use optimus_common::reason::Reason;
use optimus_common::spec::{
    Check, CommandLine, Container, ContainerNetwork, Driver, Io, Mount, MountSource, Port, Probe,
    SandboxProfile, Sidecar, WorkloadSpec,
};
use optimus_common::time::Span;
use optimus_common::units::{Bytes, Millicores};
use optimus_test_support::wait_for;
use optimus_test_support::{desired, probe};

use self::engine::{Engine, IMAGE};
use crate::conformance::Suite;
use crate::support::{Node, shell};

/// A container of [`IMAGE`] with this shell line.
fn container_spec(line: &str) -> WorkloadSpec {
    container_spec_with(line, |_| {})
}

fn container_spec_with(line: &str, change: impl FnOnce(&mut Container)) -> WorkloadSpec {
    let mut container = Container::from_image(IMAGE);
    change(&mut container);
    WorkloadSpec {
        driver: Driver::Container(Box::new(container)),
        ..shell(line)
    }
}

fn replica(n: u128, spec: &WorkloadSpec, port: Option<u16>) -> DesiredAlloc {
    let ports = port.map(|p| ("http".to_owned(), p)).into_iter().collect();
    DesiredAlloc {
        index: n as u32,
        ports,
        ..desired(n, spec)
    }
}

/// An agent that uses this engine.
fn node(engine: &Engine) -> Node {
    let socket = engine.socket();
    Node::with(|config| config.container_engine = Some(socket))
}

fn container_name(id: AllocId, attempt: u32) -> String {
    format!("optimus-{id}-{attempt}")
}

/// A tiny web server on `$PORT`, ready when it answers.
fn web() -> WorkloadSpec {
    let mut spec = container_spec("exec httpd -f -p $PORT -h /");
    spec.ports = vec![Port {
        name: "http".parse().unwrap(),
        fixed: None,
    }];
    spec.health.readiness = Some(probe(Check::Http {
        path: "/mark".into(),
    }));
    spec
}

fn get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text
}

/// Runs the cases that all drivers share, and checks that they leave nothing behind.
fn check_conformance(engine: &Engine, reports_oom: impl FnOnce(&Node) -> bool) {
    let mut node = node(engine);
    wait_for("the container driver is available", || {
        node.handlers()
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
            .then_some(())
    });
    Suite {
        reports_oom: reports_oom(&node),
        node: &mut node,
        spec: container_spec,
    }
    .run();
    wait_for("all containers are removed", || {
        let left = engine.docker(&[
            "ps",
            "--all",
            "--no-trunc",
            "--format",
            "{{.Names}} {{.Status}} {{.Command}}",
        ]);
        eprintln!("{left}");
        left.is_empty().then_some(())
    });
    assert!(node.stop_all());
    assert!(
        leftover_cgroups(&node.owner).is_empty(),
        "{:?}",
        leftover_cgroups(&node.owner)
    );
}

#[test]
fn docker_driver_conforms() {
    check_conformance(&Engine::new(), |_| true);
}

#[test]
fn ten_replicas_start_together_serve_their_ports_and_leave_nothing() {
    let engine = Engine::new();
    engine.docker(&[
        "run",
        "--detach",
        "--name",
        "stranger",
        "--label",
        "optimus.alloc=not-ours",
        IMAGE,
        "sleep",
        "1000",
    ]);
    let mut node = node(&engine);
    wait_for("the container driver is available", || {
        node.handlers()
            .facts
            .facts()
            .drivers
            .contains(&"container".to_owned())
            .then_some(())
    });
    let plain = web();
    let mut inner = web();
    if let Driver::Container(container) = &mut inner.driver {
        container.ports.insert("http".into(), 8080);
    }
    let allocs: Vec<_> = (0..10)
        .map(|n| {
            replica(
                n + 1,
                if n == 0 { &inner } else { &plain },
                Some(node.ports.0 + n as u16),
            )
        })
        .collect();
    let started = Instant::now();
    node.add_desired(allocs.clone());
    let statuses: Vec<_> = allocs.iter().map(|c| node.ready(c.id)).collect();
    println!("10 containers ready after {:?}", started.elapsed());
    let started = Instant::now();
    for n in 0..10 {
        engine.docker(&[
            "run",
            "--detach",
            "--name",
            &format!("peer-{n}"),
            IMAGE,
            "sleep",
            "1000",
        ]);
    }
    println!(
        "10 times `docker run --detach` took {:?}",
        started.elapsed()
    );
    for alloc in &allocs {
        assert!(get(alloc.ports[0].1, "/mark").contains(" 200 "));
    }
    // The container's process is under the agent's cgroup, which holds its limits.
    let status = &statuses[3];
    let cgroup = std::fs::read_to_string(format!("/proc/{}/cgroup", status.pid.unwrap())).unwrap();
    assert!(
        cgroup.contains(&format!("/{}-containers/{}.1/", node.owner, status.id)),
        "{cgroup}"
    );
    let label = engine.docker(&[
        "inspect",
        "--format",
        "{{index .Config.Labels \"optimus.workload\"}}",
        &container_name(status.id, 1),
    ]);
    assert_eq!(label, "web");
    node.drop_all();
    wait_for("only the unmanaged containers remain", || {
        (engine.containers().len() == 11).then_some(())
    });
    assert!(engine.containers().contains(&"stranger".to_owned()));
    assert_eq!(
        engine.docker(&["inspect", "--format", "{{.State.Running}}", "stranger"]),
        "true"
    );
    assert!(node.stop_all());
    assert!(
        leftover_cgroups(&node.owner).is_empty(),
        "{:?}",
        leftover_cgroups(&node.owner)
    );
}

/// An engine accepts connections on a published port as soon as the container starts.
#[test]
fn container_is_ready_only_when_its_program_is_reachable() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let line = "until [ -e /tmp/local ]; do usleep 50000; done; httpd -f -p 127.0.0.1:$PORT & \
                until [ -e /tmp/go ]; do usleep 50000; done; kill $!; wait; exec httpd -f -p $PORT -h /";
    let mut spec = WorkloadSpec {
        run: shell(line).run,
        ..web()
    };
    if let Driver::Container(container) = &mut spec.driver {
        container.ports.insert("http".into(), 8080);
    }
    spec.health.readiness = Some(probe(Check::Tcp));
    let alloc = replica(1, &spec, Some(node.ports.0));
    node.add_desired([alloc.clone()]);
    // On a busy host, the first check can time out instead.
    let early = node.until(alloc.id, "a result for the closed port", |s| {
        s.ready
            || matches!(&s.reason, Some(Reason::NotReady { last, .. }) if last.contains("nothing"))
    });
    let Some(Reason::NotReady { last, port, .. }) = early.reason else {
        panic!()
    };
    assert_eq!(
        (last.as_str(), port),
        (
            "nothing is listening on port 8080 in the container",
            Some(8080)
        )
    );
    let touch = |path: &str| AttachRequest::Exec {
        argv: vec!["touch".into(), path.into()],
        terminal: None,
    };
    assert_eq!(
        node.attach(alloc.id, touch("/tmp/local"), b"").0,
        AttachExit::Code(0)
    );
    let is_unreached = |reason: &Option<Reason>| matches!(reason, Some(Reason::NotReady { last, .. }) if last.contains("did not reach"));
    assert!(
        !node
            .until(alloc.id, "a result for the loopback listener", |s| s.ready
                || is_unreached(&s.reason))
            .ready
    );
    assert_eq!(
        node.attach(alloc.id, touch("/tmp/go"), b"").0,
        AttachExit::Code(0)
    );
    node.ready(alloc.id);
    assert!(get(alloc.ports[0].1, "/mark").contains(" 200 "));
}

#[test]
fn exec_file_copy_and_port_forwarding_work_in_a_container() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let mut spec = web();
    if let Driver::Container(container) = &mut spec.driver {
        container.ports.insert("http".into(), 8080);
    }
    let alloc = replica(1, &spec, Some(node.ports.0));
    node.add_desired([alloc.clone()]);
    node.ready(alloc.id);
    let exec = |line: &str, terminal| AttachRequest::Exec {
        argv: ["/bin/sh", "-c", line].map(str::to_owned).to_vec(),
        terminal,
    };
    let terminal = Terminal {
        size: TerminalSize {
            columns: 77,
            rows: 22,
        },
        name: "vt100".into(),
    };
    // The engine sets the terminal size just after the start, and `stty` reports none until then.
    let line = "while ! size=$(stty size 2>&1 | grep '^[1-9]') && [ $((n += 1)) -lt 600 ]; do usleep 50000; done; echo $size; echo $TERM";
    let (end, output) = node.attach(alloc.id, exec(line, Some(terminal)), b"");
    assert_eq!(
        (end, String::from_utf8(output).unwrap().replace('\r', "")),
        (AttachExit::Code(0), "22 77\nvt100\n".into())
    );

    // File copy and port forwarding need no helper program in the container.
    let (end, archive) = node.attach(
        alloc.id,
        AttachRequest::Download {
            path: "/mark".into(),
        },
        b"",
    );
    assert_eq!(end, AttachExit::Code(0));
    let (end, _) = node.attach(
        alloc.id,
        AttachRequest::Upload {
            path: "/copied".into(),
        },
        &archive,
    );
    assert_eq!(end, AttachExit::Code(0));
    let (end, _) = node.attach(alloc.id, exec("cmp /mark /copied", None), b"");
    assert_eq!(end, AttachExit::Code(0));
    // This port is only reachable inside the container.
    let (end, output) = node.attach(
        alloc.id,
        AttachRequest::Forward { port: 8080 },
        b"GET /mark HTTP/1.0\r\n\r\n",
    );
    assert!(
        end == AttachExit::Code(0) && String::from_utf8_lossy(&output).contains(" 200 "),
        "{end:?}"
    );
    let (end, _) = node.attach(alloc.id, AttachRequest::Forward { port: 8081 }, b"");
    assert_eq!(
        end,
        AttachExit::Error("the replica is not listening on port 8081; it listens on 8080".into())
    );
}

/// Returns the leftover container cgroup directories of a node, in any hierarchy.
fn leftover_cgroups(owner: &str) -> Vec<std::path::PathBuf> {
    optimus_test_support::cgroup::dirs_named(&format!("{owner}-containers"))
}

#[test]
fn exit_reasons_are_exact_and_neighbour_is_unaffected() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let neighbour = replica(1, &web(), Some(node.ports.0));
    node.add_desired([neighbour.clone()]);
    let before = node.ready(neighbour.id);

    let exits_137 = replica(3, &container_spec("exit 137"), None);
    node.add_desired([exits_137.clone()]);
    let ended = |status: &optimus_common::protocol::AllocStatus| status.last_exit.is_some();
    let exit = node.until(exits_137.id, "ended", ended).last_exit.unwrap();
    assert_eq!(
        (exit.code, exit.oom),
        (Some(137), None),
        "exit code 137 must not be reported as an OOM kill"
    );

    let mut child = container_spec(
        "dd if=/dev/zero of=/dev/null bs=300M count=1; echo child ended with $?; exit 0",
    );
    child.resources.memory_limit = Bytes::mib(64);
    child.resources.memory_request = Bytes::mib(64);
    let child = replica(5, &child, None);
    node.add_desired([child.clone()]);
    let exit = node.until(child.id, "ended", ended).last_exit.unwrap();
    assert_eq!(exit.code, Some(0));
    assert!(
        exit.oom.is_some(),
        "the OOM kill of a child process must be reported: {exit:?}"
    );

    let mut survivor =
        container_spec("dd if=/dev/zero of=/dev/null bs=300M count=1; exec sleep 1000");
    survivor.resources.memory_limit = Bytes::mib(64);
    survivor.resources.memory_request = Bytes::mib(64);
    let survivor = replica(6, &survivor, None);
    node.add_desired([survivor.clone()]);
    assert_eq!(
        node.until(survivor.id, "a child was killed", |status| status
            .child_oom_kills
            .is_some())
            .restarts,
        0
    );

    let after = node.ready(neighbour.id);
    assert_eq!((after.pid, after.restarts), (before.pid, 0));
}

#[test]
fn cpu_and_process_limits_hold_and_are_read_without_the_engine() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let mut spec = container_spec("for i in 1 2 3 4; do (while :; do :; done) & done; wait");
    spec.resources.cpu = Millicores(200);
    spec.resources.pids = 32; // runc itself needs a dozen threads to start a container
    spec.resources.io = Io {
        write: Some(Bytes::mib(8)),
        ..Io::default()
    };
    let burner = replica(1, &spec, None);
    node.add_desired([burner.clone()]);
    let pid = node
        .until(burner.id, "running", |s| {
            s.phase == Phase::Running && s.pid.is_some()
        })
        .pid
        .unwrap();
    let group = optimus_agent::isolation::cgroup_of(pid).unwrap();
    wait_for("all child processes are running", || {
        (group.pids().len() == 5).then_some(())
    });
    assert_eq!(group.read_back().pids, Some(32));
    let disk = optimus_agent::isolation::Disk::from_path(engine.dir.path()).unwrap();
    assert_eq!(group.io_limits(&disk).write, Some(Bytes::mib(8)));
    let from = group.usage().unwrap().cpu_usec;
    let started = Instant::now();
    let used = || group.usage().unwrap().cpu_usec - from;
    wait_for("it ran and was throttled for a while", || {
        (started.elapsed() > Duration::from_secs(2) && used() > 40_000).then_some(())
    });
    let used = used() as f64 / started.elapsed().as_micros() as f64;
    assert!(used < 0.3, "{used} of a core, 0.2 allowed");
}

#[test]
fn command_checks_run_in_container_and_are_killed_on_timeout() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let mut spec = container_spec("sleep 1; touch /tmp/ready; exec sleep 1000");
    let argv = |words: &[&str]| words.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>();
    // An engine may take seconds for a command on a busy machine.
    let command_probe = |words: &[&str]| Probe {
        timeout: Span::secs(20),
        ..probe(Check::Command { argv: argv(words) })
    };
    spec.health.readiness = Some(command_probe(&["test", "-e", "/tmp/ready"]));
    let good = replica(1, &spec, None);
    spec.health.readiness = Some(command_probe(&["sh", "-c", "echo no database; exit 7"]));
    let bad = replica(2, &spec, None);
    spec.health.readiness = Some(Probe {
        timeout: Span::millis(300),
        ..command_probe(&["sleep", "777"])
    });
    let slow = replica(3, &spec, None);
    node.add_desired([good.clone(), bad.clone(), slow.clone()]);
    node.ready(good.id);
    let not_ready_with = |status: &optimus_common::protocol::AllocStatus, expected: &str| matches!(&status.reason, Some(Reason::NotReady { last, .. }) if last.contains(expected));
    node.until(bad.id, "not ready with its reason", |s| {
        not_ready_with(s, "exit status 7: no database")
    });
    let status = node.until(slow.id, "not ready for being late", |s| {
        not_ready_with(s, "timed out after 300ms")
    });
    let group = optimus_agent::isolation::cgroup_of(status.pid.unwrap()).unwrap();
    // At most two commands: the current check and one being killed.
    wait_for("timed-out check commands are killed", || {
        (group.pids().len() <= 3).then_some(())
    });
}

#[test]
fn mounts_users_networks_and_commands_follow_the_spec() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("given"), "from the host\n").unwrap();
    let mount = |source, target: &str, read_only| Mount {
        source,
        target: target.into(),
        read_only,
    };
    let path = MountSource::Path(data.path().display().to_string());
    let line = "cat /data/given; echo x > /data/new || echo read-only; id; echo kept > /cache/kept; ls /sys/class/net; pwd; sleep 1000";
    let mut spec = container_spec_with(line, |c| {
        c.mounts = vec![
            mount(path, "/data", true),
            mount(MountSource::Volume("cache".into()), "/cache", false),
        ];
        c.network = ContainerNetwork::None;
    });
    spec.user = None;
    spec.dir = Some("/tmp".into());
    let a = replica(1, &spec, None);
    let mut with_entrypoint = container_spec_with("", |c| {
        c.entrypoint = Some(vec!["/bin/echo".into(), "entry".into()])
    });
    with_entrypoint.run = CommandLine::Argv(vec!["and".into(), "$HOME".into()]);
    with_entrypoint.user = Some("1234:5678".into());
    let b = replica(2, &with_entrypoint, None);
    node.add_desired([a.clone(), b.clone()]);
    let lines = wait_for("the replica has logged its output", || {
        Some(node.logs(a.id, None)).filter(|l| l.iter().any(|l| l == "/tmp"))
    });
    assert!(
        lines.contains(&"from the host".to_owned()) && lines.contains(&"read-only".to_owned()),
        "{lines:?}"
    );
    assert!(
        lines.contains(&"lo".to_owned()) && !lines.contains(&"eth0".to_owned()),
        "{lines:?}"
    );
    wait_for("the arguments are passed without shell expansion", || {
        node.logs(b.id, None)
            .contains(&"entry and $HOME".to_owned())
            .then_some(())
    });
    // The volume is scoped to the project and outlives the allocation.
    assert!(
        engine
            .docker(&["volume", "ls", "--quiet"])
            .contains("optimus.p.dev.cache")
    );
    node.drop_all();
    wait_for("containers are gone", || {
        engine.containers().is_empty().then_some(())
    });
    assert!(
        engine
            .docker(&["volume", "ls", "--quiet"])
            .contains("optimus.p.dev.cache")
    );
    engine.docker(&["volume", "rm", "optimus.p.dev.cache"]);

    // Mounts that expose the agent's secrets or the engine's socket are rejected.
    let agent_dir = node.config.data_dir.display().to_string();
    let sock = engine.socket().display().to_string();
    for (n, source) in [agent_dir, sock, "/".to_owned(), "/nonexistent".to_owned()]
        .into_iter()
        .enumerate()
    {
        let spec = container_spec_with("sleep 1000", |c| {
            c.mounts = vec![mount(MountSource::Path(source), "/data", false)]
        });
        let alloc = replica(10 + n as u128, &spec, None);
        node.add_desired([alloc.clone()]);
        let status = node.until(alloc.id, "refused", |s| s.phase == Phase::Backoff);
        assert!(
            matches!(status.reason.unwrap().root_cause(), Reason::StartFailed { step, .. } if step.starts_with("mount "))
        );
    }
}

#[test]
fn before_commands_and_sidecars_run_in_the_container() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let run = |line: &str| shell(line).run;
    let mut spec =
        container_spec("echo main; [ -e /tmp/made ] && echo it is there; exec sleep 1000");
    spec.runtime.before = vec![run("echo first; touch /tmp/made")];
    let ready = Some(run("[ -e /tmp/up ]"));
    spec.runtime.sidecars = vec![Sidecar {
        name: "side".parse().unwrap(),
        run: run("echo side; touch /tmp/up; exec sleep 1000"),
        ready,
    }];
    spec.health.readiness = Some(probe(Check::Command {
        argv: vec!["true".into()],
    }));
    spec.runtime.after_stop = Some(run(
        "echo cleans up; [ -e /tmp/made ] || echo in a container of its own",
    ));
    let good = replica(1, &spec, None);
    spec.runtime.after_stop = None;
    spec.runtime.before = vec![run("echo no luck; exit 9")];
    let failing = replica(2, &spec, None);
    spec.runtime.before = vec![run("echo waits; exec sleep 1000")];
    spec.stop.grace = Span::secs(90);
    let waiting = replica(3, &spec, None);
    node.add_desired([good.clone(), failing.clone(), waiting.clone()]);
    wait_for(
        "the sidecar, the before command and the main program have run in order",
        || (node.logs(good.id, None) == ["side", "first", "main", "it is there"]).then_some(()),
    );
    let failed = node.until(failing.id, "ended", |s| s.last_exit.is_some());
    assert_eq!(failed.last_exit.unwrap().code, Some(9));
    assert!(
        failed
            .last_lines
            .iter()
            .map(|line| line.reveal())
            .any(|line| line.contains("`before` command `") && line.ends_with("` failed")),
        "{:?}",
        failed.last_lines
    );
    wait_for("the blocking before command has started", || {
        node.logs(waiting.id, None)
            .contains(&"waits".to_owned())
            .then_some(())
    });
    // A running `before` command does not delay a stop.
    let started = Instant::now();
    node.stop(waiting.id);
    node.until(waiting.id, "stopped", |s| s.phase == Phase::Stopped);
    assert!(
        started.elapsed() < Duration::from_secs(60),
        "{:?}",
        started.elapsed()
    );
    node.stop(good.id);
    node.until(good.id, "stopped", |s| s.phase == Phase::Stopped);
    assert_eq!(
        node.logs(good.id, Some(2)),
        ["cleans up", "in a container of its own"]
    );
}

#[test]
fn strict_sandbox_allows_only_tmp_writes_and_drops_capabilities() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let line = "touch /tmp/mine && echo wrote its own; touch /new 2>&1; grep CapBnd /proc/self/status; exec sleep 1000";
    let allocs = [
        None,
        Some(SandboxProfile::Strict),
        Some(SandboxProfile::None),
    ]
    .into_iter()
    .zip(1..)
    .map(|(sandbox, n)| {
        let mut spec = container_spec(line);
        spec.runtime.sandbox = sandbox;
        replica(n, &spec, None)
    });
    let allocs: Vec<_> = allocs.collect();
    node.add_desired(allocs.clone());
    let output_of = |n: usize| {
        wait_for("the replica has logged its capabilities", || {
            Some(node.logs(allocs[n].id, None))
                .filter(|l| l.iter().any(|l| l.starts_with("CapBnd")))
        })
    };
    let strict = output_of(1);
    assert!(
        strict[0] == "wrote its own"
            && strict[1].contains("Read-only")
            && strict[2].ends_with("\t0000000000000000"),
        "{strict:?}"
    );
    for other in [output_of(0), output_of(2)] {
        assert!(
            other.len() == 2 && !other[1].ends_with("\t0000000000000000"),
            "{other:?}"
        );
    }
}

#[test]
fn container_keeps_exclusive_volume_across_agent_restart() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let on_volume = |mut spec: WorkloadSpec| {
        spec.placement.volumes = vec!["data".parse().unwrap()];
        spec.stop.grace = Span::millis(100);
        spec.restart.delay = Span::millis(100);
        spec
    };
    let first = replica(1, &on_volume(container_spec("sleep 1000")), None);
    let next = replica(2, &on_volume(shell("sleep 1000")), None);
    node.add_desired([first.clone()]);
    node.until(first.id, "running", |s| s.phase == Phase::Running);
    node.crash();
    node.start();
    node.until(first.id, "found", |s| s.phase == Phase::Running);
    // A server would place both only if it did not know about the first.
    node.add_desired([next.clone()]);
    node.until(next.id, "refused", |s| {
        s.reason
            .as_ref()
            .is_some_and(|reason| reason.root_cause().to_string().contains("data.lock"))
    });
    node.stop(first.id);
    node.until(next.id, "running", |s| s.phase == Phase::Running);
}

#[test]
fn failed_starts_report_reason_and_leave_nothing() {
    let engine = Engine::new();
    let mut node = node(&engine);
    let holder = std::net::TcpListener::bind(("0.0.0.0", node.ports.0)).unwrap();
    let mut missing = container_spec("");
    missing.run = CommandLine::Argv(vec!["no-such-program".into()]);
    let mut never =
        container_spec_with("true", |c| c.pull = optimus_common::spec::PullPolicy::Never);
    if let Driver::Container(container) = &mut never.driver {
        container.image = "no-such-image:1".into();
    }
    let taken = replica(1, &web(), Some(node.ports.0));
    let missing = replica(2, &missing, None);
    let never = replica(3, &never, None);
    let network = replica(
        4,
        &container_spec_with("sleep 1", |c| {
            c.network = ContainerNetwork::Named("no-such-network".into())
        }),
        None,
    );
    node.add_desired([
        taken.clone(),
        missing.clone(),
        never.clone(),
        network.clone(),
    ]);
    let status = node.until(taken.id, "moved on", |s| s.phase == Phase::Failed);
    assert!(
        matches!(status.reason, Some(Reason::PortTaken { port, .. }) if port == node.ports.0),
        "{status:?}"
    );
    let status = node.until(missing.id, "refused", |s| s.phase == Phase::Backoff);
    assert!(
        matches!(status.reason.unwrap().root_cause(), Reason::CommandNotFound { command } if command == "no-such-program")
    );
    let status = node.until(never.id, "refused", |s| s.phase == Phase::Backoff);
    let text = status.reason.unwrap().root_cause().to_string();
    assert!(
        text.contains("no-such-image:1") && text.contains("never"),
        "{text}"
    );
    let status = node.until(network.id, "refused", |s| s.phase == Phase::Backoff);
    assert!(
        status
            .reason
            .unwrap()
            .root_cause()
            .to_string()
            .contains("no-such-network")
    );
    drop(holder);
    node.drop_all();
    wait_for("all containers are removed", || {
        engine.containers().is_empty().then_some(())
    });
}
