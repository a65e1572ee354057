//! Tests of the runner with real processes: exits, killing, records and the program's initial state. See `output.rs`
//! for logs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use optimus_runner::{
    ExitRecord, GATE_FILE, Request, RunOutcome, SOCKET, StartFile, Status, Step, User, start_time,
};
use optimus_test_support::wait_for;

use crate::support::{
    Run, code_of, command, descendants, is_gone, leak_descriptors, proc_number, program,
    runner_command, shell, signal_of,
};

#[test]
fn program_ignoring_stop_is_killed_with_its_descendants_after_the_grace() {
    let mut run = Run::start(&program("stubborn 5"));
    run.wait_for_output("escaped");
    // The program, one child and five processes that left its session. Their intermediate parents are exiting.
    let pids = wait_for("all processes have started", || {
        let pids = descendants(run.runner.id());
        (pids.iter().filter(|&&pid| !is_gone(pid)).count() == 7).then_some(pids)
    });
    let started_at = Instant::now();
    run.stop(Duration::from_millis(300));
    let exit = run.wait();
    assert!(
        started_at.elapsed() >= Duration::from_millis(300),
        "the program must not be killed before the grace period ends"
    );
    assert_eq!(
        (signal_of(&exit), code_of(&exit)),
        (Some(libc::SIGKILL), None)
    );
    assert!(pids.iter().all(|&pid| is_gone(pid)), "{pids:?}");
}

#[test]
fn program_obeying_stop_exits_at_once_with_its_detached_children() {
    let mut run = Run::start(&program("escape 5"));
    run.wait_for_output("escaped");
    let pids = descendants(run.runner.id());
    let started_at = Instant::now();
    run.stop(Duration::from_secs(50));
    let exit = run.wait();
    assert!(started_at.elapsed() < Duration::from_secs(40));
    assert_eq!(signal_of(&exit), Some(libc::SIGTERM));
    assert!(
        pids.iter().all(|&pid| is_gone(pid)),
        "descendants must be killed even without cgroups"
    );
}

/// A program that reports signals, and takes a moment to shut down.
const SERVER: &str = "trap 'echo reloaded' HUP; trap 'echo interrupted' INT; trap 'sleep 0.2; echo drained; exit' TERM; \
                      echo up; while :; do sleep 0.05; done";

fn start_server(line: &str) -> Run {
    let mut start = shell(line);
    start.env.push(("SERVER".into(), SERVER.into()));
    let run = Run::start(&start);
    run.wait_for_output("up");
    run
}

#[test]
fn signals_reach_the_program_of_a_shell_line() {
    for line in [
        r#"cd / && sh -c "$SERVER" server"#,
        r#"(sh -c "$SERVER" server; true) | cat"#,
        SERVER,
    ] {
        let run = start_server(line);
        for (signal, output) in [(libc::SIGHUP, "reloaded"), (libc::SIGINT, "interrupted")] {
            run.request(Request::Signal { signal });
            run.wait_for_output(output);
        }
        assert!(!is_gone(run.pid()), "{line}");
    }
}

#[test]
fn program_of_a_shell_line_gets_its_grace_period() {
    let mut run = start_server(r#"sh -c "$SERVER" server; true"#);
    run.stop(Duration::from_secs(3600));
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGTERM));
    assert!(run.lines().iter().any(|(_, text)| text == "drained"));

    // The end of the grace period still kills a program that has outlived its shell.
    let mut run = start_server("sh -c 'trap : TERM; echo up; while :; do sleep 1; done'; true");
    let pids = descendants(run.runner.id());
    run.stop(Duration::from_millis(100));
    run.wait();
    assert!(pids.iter().all(|&pid| is_gone(pid)), "{pids:?}");
}

#[test]
fn program_of_any_launcher_gets_its_grace_period() {
    let launcher = r#"python3 -c 'import os, subprocess; subprocess.run(["sh", "-c", os.environ["SERVER"], "server"])'"#;
    let mut run = start_server(&format!("exec {launcher}"));
    run.stop(Duration::from_secs(3600));
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGTERM));
    assert!(run.lines().iter().any(|(_, text)| text == "drained"));
}

#[test]
fn later_stop_only_shortens_the_deadline() {
    let mut run = Run::start(&program("stubborn 0"));
    run.wait_for_output("escaped");
    // Send all at once, because the runner is gone after the first grace period.
    let stop = |grace_ms| {
        Request::Stop {
            signal: libc::SIGTERM,
            grace_ms,
        }
        .encode()
    };
    let mut client = run.connect();
    client.send(
        [stop(400), stop(3_600_000), stop(u64::MAX)]
            .concat()
            .as_bytes(),
    );
    for _ in 0..3 {
        assert_eq!(client.line(), "ok");
    }
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGKILL));
}

/// Milliseconds since boot, the unit of lease expiries.
fn since_boot() -> u64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap();
    (uptime.split(' ').next().unwrap().parse::<f64>().unwrap() * 1000.0) as u64
}

#[test]
fn run_is_killed_when_its_renewed_lease_expires() {
    let began = since_boot();
    let mut run = Run::start(&StartFile {
        lease_until_ms: Some(began + 5_000),
        ..program("stubborn 5")
    });
    run.wait_for_output("escaped");
    assert_eq!(
        run.request(Request::Lease {
            until_ms: began + 6_000
        }),
        "ok"
    );
    let pids = descendants(run.runner.id());
    let exit = run.wait();
    assert!(
        since_boot() >= began + 5_990,
        "the renewed lease must apply"
    );
    assert!(
        exit.lease_over && signal_of(&exit) == Some(libc::SIGKILL),
        "{exit:?}"
    );
    assert!(
        pids.iter().all(|&pid| is_gone(pid)),
        "all processes must be killed when the lease expires"
    );
    // A lease that has already expired kills the run at once.
    let mut late = Run::start(&StartFile {
        lease_until_ms: Some(1),
        ..program("stubborn 0")
    });
    assert!(late.wait().lease_over);
}

#[test]
fn container_lease_is_enforced_and_blocks_later_starts() {
    let began = since_boot();
    let watchdog = |until_ms| {
        let container = Some("0".repeat(64)); // no such container
        let run = Run::start(&StartFile {
            attempt: 1,
            container,
            lease_until_ms: Some(until_ms),
            ..StartFile::default()
        });
        fs::write(run.dir.join(GATE_FILE), "").unwrap();
        run
    };
    let mut run = watchdog(began + 5_000);
    assert_eq!(
        run.request(Request::Lease {
            until_ms: began + 6_000
        }),
        "ok"
    );
    assert!(run.wait().lease_over);
    assert!(
        since_boot() >= began + 5_990,
        "the renewed lease must apply"
    );
    assert!(!run.dir.join(GATE_FILE).exists());
    let mut killed = watchdog(began + 3_600_000);
    assert_eq!(killed.request(Request::Kill), "ok");
    assert!(!killed.wait().lease_over && !killed.dir.join(GATE_FILE).exists());
}

/// Simulates ten minutes of suspend: the boot clock is ahead of the monotonic clock.
#[test]
fn suspend_time_counts_towards_a_lease() {
    const SLEPT_SECONDS: u64 = 600;
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_owned();
    let start = StartFile {
        lease_until_ms: Some(since_boot() + SLEPT_SECONDS * 1000 / 2),
        ..program("stubborn 0")
    };
    let mut run = Run::spawn_in(&start, temporary, dir.clone(), |command| {
        let runner = command.get_program().to_owned();
        *command = std::process::Command::new("unshare");
        command
            .args(["--time", "--boottime", &SLEPT_SECONDS.to_string(), "--"])
            .arg(runner)
            .arg(&dir);
        command
            .stdin(std::process::Stdio::null())
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped());
    });
    assert_eq!(run.start_result(), "started");
    assert!(run.wait().lease_over);
}

#[test]
fn lock_files_are_held_until_all_processes_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let lock_paths = vec![dir.path().join("data.lock"), dir.path().join("more.lock")];
    let mut first = Run::start(&StartFile {
        lock_files: lock_paths.clone(),
        ..program("stubborn 5")
    });
    first.wait_for_output("escaped");
    let mut second = Run::spawn(&StartFile {
        lock_files: lock_paths[1..].to_vec(),
        ..program("sleep")
    });
    assert_eq!(second.start_result(), "failed");
    let RunOutcome::NotStarted {
        step: Step::Mount,
        errno: 0,
        detail,
    } = second.wait().end
    else {
        panic!("{:?}", second.exit())
    };
    assert!(
        detail.contains("another run") && detail.contains("more.lock"),
        "{detail}"
    );
    let pids = descendants(first.runner.id());
    first.request(Request::Kill);
    let third = wait_for("the lock files are released", || {
        let mut next = Run::spawn(&StartFile {
            lock_files: lock_paths.clone(),
            ..program("sleep")
        });
        (next.start_result() == "started").then_some(next)
    });
    assert!(pids.iter().all(|&pid| is_gone(pid)), "{pids:?}");
    third.request(Request::Kill);
    first.wait();
}

#[test]
fn program_whose_main_thread_exited_is_still_killed() {
    let mut run = Run::start(&program("headless"));
    run.wait_for_output("headless");
    let pid = run.pid();
    wait_for("the main thread has exited", || {
        start_time(pid).filter(|(_, state)| *state == 'Z')
    });
    assert_eq!(run.request(Request::Kill), "ok");
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGKILL));
    assert_eq!(start_time(pid), None);
}

#[test]
fn stop_during_startup_is_not_lost() {
    let mut run = Run::spawn(&program("stubborn 0"));
    let socket = run.dir.join(SOCKET);
    wait_for("the socket", || socket.exists().then_some(()));
    // The socket exists before the program does. The reply comes once there is something to stop.
    wait_for("the runner accepts connections", || {
        std::os::unix::net::UnixStream::connect(&socket).ok()
    });
    assert_eq!(run.request(Request::Kill), "ok");
    assert_eq!(run.start_result(), "started");
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGKILL));
}

#[test]
fn the_program_dies_with_its_runner_also_under_another_user() {
    for user in [
        None,
        Some(User {
            uid: 65534,
            gid: 65534,
            groups: vec![],
        }),
    ] {
        let mut run = Run::start(&StartFile {
            user,
            ..command(&["/bin/sleep", "1000"])
        });
        let pid = run.pid();
        assert!(!is_gone(pid));
        run.kill_runner();
        wait_for("the program has exited", || is_gone(pid).then_some(()));
        assert_eq!(ExitRecord::read(&run.dir).unwrap(), None);
    }
}

#[test]
fn exit_code_and_signal_are_recorded_without_a_client() {
    let mut run = Run::start(&shell("exit 7"));
    let exit = run.wait();
    assert_eq!((code_of(&exit), signal_of(&exit)), (Some(7), None));
    assert!(!run.dir.join(SOCKET).exists());
    // Exit code 137 is not interpreted as a signal.
    let mut run = Run::start(&shell("exit 137"));
    let exit = run.wait();
    assert!(
        matches!(
            exit.end,
            RunOutcome::Exited {
                code: Some(137),
                signal: None,
                oom_kills: 0,
                ..
            }
        ),
        "{exit:?}"
    );
    let mut run = Run::start(&shell("kill -SEGV $$"));
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGSEGV));
}

#[test]
fn oom_kills_are_counted_for_this_run_only() {
    let dir = tempfile::tempdir().unwrap();
    let events = dir.path().join("memory.events");
    let peak = dir.path().join("memory.peak");
    fs::write(&events, "low 0\noom_kill_group 9\noom_kill 3\n").unwrap();
    fs::write(&peak, "12345\n").unwrap();
    let counted = format!("echo 'oom_kill 5' > {}; kill -9 $$", events.display());
    let start = StartFile {
        oom_file: Some(events),
        peak_file: Some(peak),
        memory_limit: Some(99),
        ..shell(&counted)
    };
    let exit = Run::start(&start).wait();
    let RunOutcome::Exited {
        signal: Some(9),
        oom_kills: 2,
        peak: Some(12345),
        limit: Some(99),
        ..
    } = exit.end
    else {
        panic!("{exit:?}")
    };
}

#[test]
fn connected_client_is_notified_after_the_exit_record_is_written() {
    let mut run = Run::start(&program("sleep"));
    let mut client = run.connect();
    client.send(b"status\n");
    let status = Status::decode(&client.line()).unwrap();
    assert_eq!(
        status,
        Status {
            pid: run.pid(),
            attempt: 1,
            dropped_lines: 0
        }
    );
    run.request(Request::Signal {
        signal: libc::SIGTERM,
    });
    assert_eq!(client.line(), "exit");
    assert!(ExitRecord::read(&run.dir).unwrap().is_some());
    assert_eq!(client.line(), "");
    run.wait();
}

#[test]
fn a_second_runner_on_the_same_directory_is_refused() {
    let mut run = Run::start(&program("sleep"));
    let second = runner_command(&run.dir).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(second.stdout.is_empty());
    assert!(
        String::from_utf8_lossy(&second.stderr).contains("is locked by another runner"),
        "{second:?}"
    );
    assert!(!is_gone(run.pid()), "the first run must keep running");
    assert!(
        run.request(Request::Status).starts_with("status "),
        "the first runner must still own its socket"
    );
    run.request(Request::Kill);
    run.wait();
    let third = runner_command(&run.dir).output().unwrap();
    assert!(
        String::from_utf8_lossy(&third.stderr).contains("has already ended"),
        "{third:?}"
    );
}

/// The start file holds secrets, so the runner deletes it without relying on an agent.
#[test]
fn start_file_is_deleted_once_the_run_starts() {
    let run = Run::start(&program("sleep"));
    assert!(!run.dir.join("start").exists());
}

#[test]
fn stale_socket_does_not_block_a_runner() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_owned();
    drop(UnixListener::bind(dir.join(SOCKET)).unwrap());
    let mut run = Run::spawn_in(&program("sleep"), temporary, dir, |_| {});
    assert_eq!(run.start_result(), "started");
    assert!(run.request(Request::Status).starts_with("status "));
}

#[test]
fn setup_errors_are_printed_to_stderr() {
    let dir = tempfile::tempdir().unwrap();
    let assert_stderr = |expected: &str| {
        let out = runner_command(dir.path()).output().unwrap();
        assert_eq!(
            (out.status.code(), out.stdout.as_slice()),
            (Some(1), &b""[..])
        );
        let text = String::from_utf8_lossy(&out.stderr).into_owned();
        assert!(text.contains(expected), "{expected}: {text}");
    };
    assert_stderr("no start file");
    fs::write(dir.path().join("start"), "garbage").unwrap();
    assert_stderr("missing header");
    fs::write(dir.path().join("start"), StartFile::default().encode()).unwrap();
    assert_stderr("no command");
    command(&["true"]).write(dir.path()).unwrap();
    fs::create_dir_all(dir.path().join(SOCKET).join("in the way")).unwrap();
    assert_stderr("directory");
}

#[test]
fn every_failure_to_start_has_its_step_and_errno() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str, mode: u32| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let plain = file("plain", "#!/bin/sh\n", 0o644);
    let no_format = file("no-format", "echo I am no script\n", 0o755);
    let no_interpreter = file("no-interpreter", "#!/no/such/interpreter\n", 0o755);
    let path = |dirs: &str, name: &str| StartFile {
        env: vec![("PATH".into(), dirs.into())],
        ..command(&[name])
    };
    let here = dir.path().to_str().unwrap();
    for (start, step, errno, detail) in [
        (
            command(&["/no/such/program"]),
            Step::Exec,
            libc::ENOENT,
            "/no/such/program",
        ),
        (
            command(&["no-such-program"]),
            Step::Exec,
            libc::ENOENT,
            "no-such-program",
        ),
        (command(&[""]), Step::Exec, libc::ENOENT, ""),
        (command(&[&plain]), Step::Exec, libc::EACCES, &*plain),
        (command(&[here]), Step::Exec, libc::EACCES, here),
        (
            command(&[&no_format]),
            Step::Exec,
            libc::ENOEXEC,
            &*no_format,
        ),
        (
            command(&[&no_interpreter]),
            Step::Exec,
            libc::ENOENT,
            &*no_interpreter,
        ),
        // A non-executable match is reported as found, and does not stop the search through PATH.
        (
            path(&format!("/no:{here}:/nowhere"), "plain"),
            Step::Exec,
            libc::EACCES,
            "plain",
        ),
        (
            StartFile {
                cwd: "/no/such/dir".into(),
                ..command(&["true"])
            },
            Step::Directory,
            libc::ENOENT,
            "/no/such/dir",
        ),
        (
            StartFile {
                cwd: plain.clone(),
                ..command(&["true"])
            },
            Step::Directory,
            libc::ENOTDIR,
            &*plain,
        ),
        (
            StartFile {
                cgroup_procs: vec!["/no/cgroup.procs".into()],
                ..command(&["true"])
            },
            Step::Cgroup,
            libc::ENOENT,
            "/no/cgroup.procs",
        ),
        (
            StartFile {
                nofile: Some(u64::MAX - 1),
                ..command(&["true"])
            },
            Step::Limits,
            libc::EINVAL,
            "open files 18446744073709551614",
        ),
    ] {
        let mut run = Run::spawn(&start);
        assert_eq!(run.start_result(), "failed", "{detail}");
        let exit = run.wait();
        assert_eq!(
            exit.end,
            RunOutcome::NotStarted {
                step,
                errno,
                detail: detail.to_owned()
            }
        );
        assert_eq!(
            descendants(std::process::id())
                .iter()
                .filter(|&&p| p == run.runner.id())
                .count(),
            0
        );
    }
    let mut run = Run::spawn(&path(&format!("{here}:/usr/bin:/bin"), "true"));
    assert_eq!(run.start_result(), "started");
    run.wait();
}

#[test]
fn freshly_written_program_starts_once_its_writer_closes_it() {
    let dir = tempfile::tempdir().unwrap();
    let fresh = dir.path().join("echo");
    fs::copy("/bin/echo", &fresh).unwrap();
    let fresh = fresh.to_str().unwrap();
    // The `before` command leaves a process that keeps the file open for writing a moment longer.
    let open = format!("exec 9>>{fresh}; sleep 0.1 &");
    let before = vec![vec!["/bin/sh".to_owned(), "-c".to_owned(), open]];
    let mut run = Run::start(&StartFile {
        before,
        ..command(&[fresh, "hello"])
    });
    assert_eq!(code_of(&run.wait()), Some(0));
    assert_eq!(run.lines(), [('O', "hello".to_owned())]);
}

#[test]
fn program_starts_with_exactly_the_requested_state() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_owned();
    let mut start = program("print-state");
    start
        .argv
        .extend(["", "a b", "\u{e9}\u{1f600}", "x=\"y\nz", "--"].map(str::to_owned));
    start.env.extend(
        [
            ("EMPTY", ""),
            ("UNI\u{e9}", "\u{1f600} \"$x\""),
            ("EQ", "a=b=c"),
        ]
        .map(|(k, v)| (k.to_owned(), v.to_owned())),
    );
    start.umask = 0o27;
    start.nofile = Some(77);
    start.cwd = "/usr".into();
    let mut run = Run::spawn_in(&start, temporary, dir, |command| {
        // Descriptors that an agent might leak, both next to the lock and the starter's pipe and far from them.
        leak_descriptors(command, 3, 9);
        leak_descriptors(command, 200, 203);
        // SAFETY: signal(2) and sigprocmask(2) in the child before exec. They set state that must not be inherited.
        unsafe {
            use std::os::unix::process::CommandExt;
            command.pre_exec(|| {
                libc::signal(libc::SIGUSR1, libc::SIG_IGN);
                libc::signal(libc::SIGCHLD, libc::SIG_IGN);
                // A signal that libc reserves, so it needs the raw system call. SIG_IGN is 1.
                let ignore = [1u64, 0, 0, 0, 0, 0, 0, 0];
                libc::syscall(
                    libc::SYS_rt_sigaction,
                    32,
                    ignore.as_ptr(),
                    std::ptr::null_mut::<u64>(),
                    8usize,
                );
                let mut set: libc::sigset_t = std::mem::zeroed();
                libc::sigemptyset(&mut set);
                libc::sigaddset(&mut set, libc::SIGTERM);
                libc::sigprocmask(libc::SIG_BLOCK, &set, std::ptr::null_mut());
                Ok(())
            });
        }
    });
    assert_eq!(run.start_result(), "started");
    assert_eq!(code_of(&run.wait()), Some(0), "{:?}", run.lines());
    let texts: Vec<String> = run.lines().into_iter().map(|(_, text)| text).collect();
    let text = texts.join("\n");
    println!("{text}");
    let exe = &start.argv[0];
    assert!(text.contains(&format!(
        "cmdline {exe}||a b|\u{e9}\u{1f600}|x=\"y\nz|--|\n"
    )));
    assert!(
        text.contains(
            "environ OPTIMUS_TEST_PROGRAM=print-state|EMPTY=|UNI\u{e9}=\u{1f600} \"$x\"|EQ=a=b=c|\n"
        ),
        "the environment must hold exactly the requested variables"
    );
    for line in [
        "fds [0, 1, 2]",
        "stdin /dev/null",
        "SigBlk: 0000000000000000",
        "SigIgn: 0000000000000000",
        "NoNewPrivs: 1",
        "Umask: 0027",
        "oom_score_adj 0",
        "death signal 9",
        "leads its session true",
        "Max core file size 0 0 bytes",
        "cwd /usr",
    ] {
        assert!(texts.iter().any(|t| t == line), "{line}");
    }
    let files = texts
        .iter()
        .find_map(|t| t.strip_prefix("Max open files 77 "))
        .unwrap();
    assert_ne!(
        files, "77 files",
        "the hard limit must stay above the soft limit"
    );
}

#[test]
fn program_runs_as_the_requested_user() {
    let user = User {
        uid: 12345,
        gid: 23456,
        groups: vec![34567, 34568],
    };
    let mut run = Run::start(&StartFile {
        user: Some(user),
        ..shell("exec cat /proc/self/status")
    });
    run.wait();
    let lines: Vec<String> = run
        .lines()
        .into_iter()
        .map(|(_, t)| t.split_ascii_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    for line in [
        "Uid: 12345 12345 12345 12345",
        "Gid: 23456 23456 23456 23456",
        "Groups: 34567 34568",
        "CapEff: 0000000000000000",
        "NoNewPrivs: 1",
    ] {
        assert!(lines.iter().any(|l| l == line), "{line}: {lines:#?}");
    }
}

#[test]
fn exited_orphans_are_reaped() {
    let run = Run::start(&program("orphans 10000"));
    run.wait_for_output("all orphaned");
    let runner = run.runner.id();
    wait_for("no zombie is left", || {
        (descendants(runner).len() == 1).then_some(())
    });
    assert!(!is_gone(run.pid()));
}

#[test]
fn a_runner_is_small_and_idle() {
    let run = Run::start(&shell("echo hello; exec sleep 1000"));
    run.wait_for_output("hello");
    run.request(Request::Status);
    let runner = run.runner.id();
    let dirty = proc_number(runner, "smaps_rollup", "Private_Dirty");
    let clean = proc_number(runner, "smaps_rollup", "Private_Clean");
    println!(
        "private memory of a runner: {} KiB ({dirty} dirty, {clean} clean)",
        dirty + clean
    );
    assert!(dirty + clean < 1024);
    assert_eq!(
        fs::read_dir(format!("/proc/{runner}/task"))
            .unwrap()
            .count(),
        1
    );
    let wakes = |pid| proc_number(pid, "status", "voluntary_ctxt_switches");
    let ran = || {
        fs::read_to_string(format!("/proc/{runner}/schedstat"))
            .unwrap()
            .split(' ')
            .next()
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let before = (wakes(runner), ran());
    // This sleep is the measurement period.
    std::thread::sleep(Duration::from_secs(1));
    let woken = wakes(runner) - before.0;
    let busy = Duration::from_nanos(ran() - before.1);
    println!("an idle runner was woken {woken} times in a second and ran for {busy:?}");
    // It may wake once for the client that has just disconnected.
    assert!(woken <= 1 && busy < Duration::from_millis(5));
}

#[test]
fn garbage_and_many_clients_do_not_disturb_the_run() {
    let mut run = Run::start(&program("sleep"));
    let mut client = run.connect();
    for garbage in [
        "dance\n",
        "\n",
        "stop\n",
        "stop 0 0\n",
        "signal 65\n",
        "kill now\n",
        "status please\n",
        "\u{e9}\n",
    ] {
        client.send(garbage.as_bytes());
        assert!(client.line().starts_with("error "), "{garbage:?}");
    }
    client.send(b"\xff\xfe\x00\n");
    assert!(client.line().starts_with("error "));
    // A request in pieces, and several requests at once.
    client.send(b"sta");
    client.send(b"tus\nstatus\n");
    assert!(client.line().starts_with("status ") && client.line().starts_with("status "));
    // An unterminated line is not buffered indefinitely.
    client.try_send(&[b'x'; 4096]);
    while client.line().starts_with("error ") {}
    // A client that never reads is dropped.
    let mut non_reader = run.connect();
    let flood = b"status\n".repeat(1000);
    wait_for("the client that never reads is dropped", || {
        (!non_reader.try_send(&flood)).then_some(())
    });
    // With many clients, the newest is answered and old ones are evicted.
    let mut clients: Vec<_> = (0..100).map(|_| run.connect()).collect();
    let mut last = run.connect();
    last.send(b"status\n");
    assert!(last.line().starts_with("status "));
    let open = fs::read_dir(format!("/proc/{}/fd", run.runner.id()))
        .unwrap()
        .count();
    assert!(open < 25, "{open} descriptors");
    assert!(clients.iter_mut().take(50).all(|c| c.line().is_empty()));
    assert!(!is_gone(run.pid()));
    run.request(Request::Signal {
        signal: libc::SIGINT,
    });
    assert_eq!(signal_of(&run.wait()), Some(libc::SIGINT));
}

/// Makes `close_range` fail in the command and its children, as it does before Linux 5.9.
fn refuse_close_range(command: &mut std::process::Command) {
    use std::os::unix::process::CommandExt;
    let step = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(
            libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K,
            1,
            libc::SYS_close_range as u32,
        ),
        step(
            libc::BPF_RET,
            0,
            libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32,
        ),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    // SAFETY: prctl(2) in the child before exec, with a program that outlives the call.
    unsafe {
        command.pre_exec(move || {
            let program = libc::sock_fprog {
                len: filter.len() as u16,
                filter: filter.as_mut_ptr(),
            };
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
            match libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER,
                &raw const program,
            ) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        });
    }
}

#[test]
fn inherited_descriptors_are_closed_without_close_range() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("run");
    fs::create_dir(&dir).unwrap();
    let mut run = Run::spawn_in(&program("print-state"), temporary, dir, |command| {
        leak_descriptors(command, 3, 9);
        leak_descriptors(command, 200, 203);
        refuse_close_range(command);
    });
    assert_eq!(run.start_result(), "started");
    assert_eq!(code_of(&run.wait()), Some(0), "{:?}", run.lines());
    let lines = run.lines();
    assert!(
        lines.iter().any(|(_, text)| text == "fds [0, 1, 2]"),
        "{lines:?}"
    );
}
