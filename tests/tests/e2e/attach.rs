//! End-to-end tests of `exec`, `action`, `port-forward`, `cp` and `signal`. They need root and cgroups.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use optimus_tests::harness::*;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::Winsize;

const SPEC: &str = r#"
name = "box"
run = "python3 app.py"
port = "auto"
env = { COLOUR = "green" }
actions = { greet = "echo hello from $COLOUR" }
"#;

/// A web server that logs each reload signal.
const APP: &str = r#"
import http.server, os, signal
signal.signal(signal.SIGHUP, lambda *_: print("reloaded", flush=True))
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), http.server.SimpleHTTPRequestHandler).serve_forever()
"#;

fn deployed() -> Sandbox {
    let mut sandbox = Sandbox::new();
    sandbox.dev(&[]);
    let dir = sandbox.project("box", &[("optimus.toml", SPEC), ("app.py", APP)]);
    sandbox
        .run(&["deploy", &dir.display().to_string()])
        .expect(0);
    sandbox.ready_replicas("box", 1);
    sandbox
}

#[test]
fn exec_runs_in_the_replicas_context_and_returns_the_exit_code() {
    let sandbox = deployed();
    let pid = pid_of(&sandbox.replicas("box")[0]);
    let result = sandbox
        .run(&[
            "exec",
            "box-0",
            "--",
            "sh",
            "-c",
            "echo $COLOUR; pwd; cat /proc/self/cgroup; echo oops >&2; exit 7",
        ])
        .expect(7);
    let dir = fs::read_link(format!("/proc/{pid}/cwd"))
        .unwrap()
        .display()
        .to_string();
    assert!(
        result.stdout.starts_with(&format!("green\n{dir}\n")),
        "{}",
        result.all()
    );
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    assert!(
        result.stdout.ends_with(&groups),
        "in the same groups:\n{}\n{groups}",
        result.stdout
    );
    assert_eq!(result.stderr, "oops\n");

    // Input of any length, and its EOF, reach the command.
    let mut big = vec![0u8; 3 << 20];
    big.iter_mut()
        .enumerate()
        .for_each(|(n, byte)| *byte = (n * 7 + n / 251) as u8);
    let mut child = sandbox
        .command(&["exec", "box", "--", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let sent = big.clone();
    let writer = std::thread::spawn(move || stdin.write_all(&sent).unwrap());
    let mut echoed = Vec::new();
    stdout.read_to_end(&mut echoed).unwrap();
    writer.join().unwrap();
    assert!(child.wait().unwrap().success());
    assert!(
        echoed == big,
        "{} of {} bytes came back",
        echoed.len(),
        big.len()
    );

    let killed = sandbox.run(&["exec", "box", "--", "sh", "-c", "kill -9 $$"]);
    assert_eq!(killed.code, 137, "{}", killed.all());
    let missing = sandbox
        .run(&["exec", "box", "--", "no-such-thing"])
        .expect(1);
    assert!(
        missing.stderr.contains("no-such-thing"),
        "{}",
        missing.stderr
    );
    sandbox.run(&["exec", "box-7", "--", "true"]).expect(3);
    sandbox
        .run(&["action", "box", "greet"])
        .expect(0)
        .stdout
        .contains("hello from green")
        .then_some(())
        .unwrap();
    let unknown = sandbox.run(&["action", "box", "dance"]).expect(3);
    assert!(unknown.stderr.contains("greet"), "{}", unknown.stderr);
    let events = sandbox.run(&["events"]).expect(0).stdout;
    for expected in ["admin ran `cat`", "admin ran action greet", "exit 7"] {
        assert!(events.contains(expected), "{expected}: {events}");
    }
}

/// Runs `optimus ARGS` on a pseudo-terminal, to type input and read output.
pub(crate) struct PtySession {
    child: Child,
    terminal: File,
    output: String,
}

impl PtySession {
    pub(crate) fn start(sandbox: &Sandbox, args: &[&str]) -> Self {
        let master =
            openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let slave = ioctl_tiocgptpeer(
            &master,
            OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC,
        )
        .unwrap();
        resize(&master, 33, 99);
        let mut command = sandbox.command(args);
        command
            .env("TERM", "vt100")
            .stdin(slave.try_clone().unwrap())
            .stdout(slave.try_clone().unwrap())
            .stderr(slave);
        // SAFETY: plain system calls between fork and exec.
        unsafe {
            command.pre_exec(|| {
                libc::setsid();
                libc::ioctl(0, libc::TIOCSCTTY, 0);
                Ok(())
            });
        }
        let child = command.spawn().unwrap();
        drop(command); // closes our handles to the child's side of the terminal
        PtySession {
            child,
            terminal: File::from(master),
            output: String::new(),
        }
    }
    fn type_text(&mut self, text: &str) {
        self.terminal.write_all(text.as_bytes()).unwrap();
    }
    /// Reads until `text` appears, and discards the output up to its end.
    pub(crate) fn expect_output(&mut self, text: &str) {
        let mut buffer = [0; 4096];
        let timeout = Timespec {
            tv_sec: 60,
            tv_nsec: 0,
        };
        loop {
            if let Some(at) = self.output.find(text) {
                self.output.drain(..at + text.len());
                return;
            }
            let ready = poll(
                &mut [PollFd::new(&self.terminal, PollFlags::IN)],
                Some(&timeout),
            )
            .unwrap();
            assert!(
                ready > 0,
                "{text:?} was never seen, and nothing else for a minute: {:?}",
                self.output
            );
            match self.terminal.read(&mut buffer) {
                Ok(n) if n > 0 => self.output.push_str(&String::from_utf8_lossy(&buffer[..n])),
                ended => panic!("{text:?} was never seen ({ended:?}): {:?}", self.output),
            }
        }
    }
}

fn resize(terminal: impl AsFd, rows: u16, columns: u16) {
    rustix::termios::tcsetwinsize(
        terminal,
        Winsize {
            ws_row: rows,
            ws_col: columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )
    .unwrap();
}

#[test]
fn interactive_exec_has_a_terminal_that_follows_resizes() {
    let sandbox = deployed();
    let mut session = PtySession::start(&sandbox, &["exec", "-it", "box-0", "--", "sh", "-i"]);
    session.type_text("stty size; echo term=$TERM; tty\r");
    session.expect_output("33 99");
    session.expect_output("term=vt100");
    session.expect_output("/dev/pts/");
    resize(&session.terminal, 20, 50);
    session
        .type_text("until [ \"$(stty size)\" = '20 50' ]; do sleep 0.05; done; echo resi''zed\r");
    session.expect_output("resized");
    // Ctrl-C interrupts the foreground command, not the shell. That command prints `begun` itself, so it is known to be
    // running.
    session.type_text("sh -c 'echo be\"\"gun; exec sleep 1000'\r");
    session.expect_output("begun");
    session.type_text("\x03");
    session.type_text("echo still h''ere; exit 5\r");
    session.expect_output("still here");
    let status = wait_for("the verb to leave", || session.child.try_wait().unwrap());
    assert_eq!(status.code(), Some(5));
}

#[test]
fn client_disconnect_kills_the_whole_exec_session() {
    let sandbox = deployed();
    let group = |pid| Cgroup::of(pid).process_count();
    let main = pid_of(&sandbox.replicas("box")[0]);
    let before = group(main);
    let mut child = sandbox
        .command(&[
            "exec",
            "box-0",
            "--",
            "sh",
            "-c",
            "trap '' TERM HUP INT; sleep 1000 & sleep 1000 & wait",
        ])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("three more processes", || {
        (group(main) == before + 3).then_some(())
    });
    child.kill().unwrap();
    child.wait().unwrap();
    wait_for("none of them to be left", || {
        (group(main) == before).then_some(())
    });
    assert!(alive(main));
}

#[test]
fn port_forward_cp_and_signal_reach_the_replica() {
    let sandbox = deployed();
    let replica = &sandbox.replicas("box")[0];
    let mut forward = sandbox
        .command(&["port-forward", "box-0", "0:http"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    std::io::BufRead::read_line(
        &mut std::io::BufReader::new(forward.stdout.take().unwrap()),
        &mut line,
    )
    .unwrap();
    let local: u16 = line
        .split(" -> ")
        .next()
        .unwrap()
        .rsplit(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    for _ in 0..3 {
        let (status, body) = http_get(local, "/app.py").unwrap();
        assert!(status == 200 && body == APP, "{status} {body}");
    }
    forward.kill().unwrap();
    forward.wait().unwrap();
    // Only ports that the replica itself listens on can be forwarded.
    let port = sandbox.api_port.to_string();
    let mut other = sandbox
        .command(&["port-forward", "box-0", &format!("0:{port}")])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    std::io::BufRead::read_line(
        &mut std::io::BufReader::new(other.stdout.take().unwrap()),
        &mut line,
    )
    .unwrap();
    let local: u16 = line
        .split(" -> ")
        .next()
        .unwrap()
        .rsplit(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let mut response = Vec::new();
    TcpStream::connect(("127.0.0.1", local))
        .unwrap()
        .read_to_end(&mut response)
        .unwrap();
    assert!(response.is_empty());
    let mut said = vec![0; 400];
    let n = other.stderr.as_mut().unwrap().read(&mut said).unwrap();
    let said = String::from_utf8_lossy(&said[..n]).into_owned();
    assert!(
        said.contains("is not listening") || said.contains("cannot forward"),
        "{said}"
    );
    other.kill().unwrap();
    other.wait().unwrap();

    let out = sandbox.path("out").display().to_string();
    sandbox.run(&["cp", "box-0:app.py", &out]).expect(0);
    assert_eq!(fs::read_to_string(&out).unwrap(), APP);
    let tree = sandbox.project("tree", &[("a", "1"), ("b", "2")]);
    sandbox
        .run(&["cp", &tree.display().to_string(), "box-0:copied"])
        .expect(0);
    assert_eq!(
        fs::read_to_string(format!("/proc/{}/cwd/copied/b", pid_of(replica))).unwrap(),
        "2"
    );
    let missing = sandbox.run(&["cp", "box-0:/no/such", &out]).expect(1);
    assert!(
        missing.stderr.contains("No such file"),
        "{}",
        missing.stderr
    );

    sandbox.run(&["signal", "box-0", "HUP"]).expect(0);
    wait_for("the copy to say so", || {
        sandbox
            .run(&["logs", "box"])
            .stdout
            .contains("reloaded")
            .then_some(())
    });
    assert!(alive(pid_of(replica)));
    let events = sandbox.run(&["events"]).expect(0).stdout;
    assert_eq!(
        events
            .matches(&format!("connected to port {}", port_of(replica)))
            .count(),
        1,
        "many connections must produce one event: {events}"
    );
    for expected in ["read app.py", "wrote copied", "sent SIGHUP"] {
        assert!(events.contains(expected), "{expected}: {events}");
    }
}

#[test]
fn exec_with_steady_output_outlasts_the_silence_limit() {
    let result = deployed()
        .run(&[
            "exec",
            "box",
            "--",
            "sh",
            "-c",
            "for n in $(seq 50); do echo $n; sleep 1; done",
        ])
        .expect(0);
    assert_eq!(result.stdout.lines().last(), Some("50"));
}
