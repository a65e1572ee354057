//! Requests and replies on the runner's socket.

use std::io;

use crate::record::{self, Reader, Writer};

/// A request on the runner's socket, one per line. The runner replies with one line: `ok`, `error TEXT` or, for
/// `status`, a [`Status`]. After the process has exited and the exit record is written, it sends `exit` and closes the
/// socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// `stop SIGNAL GRACE_MS`: signals the process group, and kills the whole group after the grace period. A later
    /// stop can only shorten the deadline.
    Stop { signal: i32, grace_ms: u64 },
    /// `signal SIGNAL`: signals the main process, or its programs if it is a wrapper shell.
    Signal { signal: i32 },
    /// `kill`: kills the whole group immediately.
    Kill,
    /// `lease UNTIL_MS`: sets the expiry of a run that was started with a lease.
    Lease { until_ms: u64 },
    /// `status`
    Status,
    /// `exec`: runs another program alongside the main process. Four descriptors accompany the line: an [`ExecSpec`],
    /// and the program's stdin, stdout and stderr. The reply is `ok PID`, followed by an [`ExecExit`] when the program
    /// exits. If the connection closes first, the program's whole session is killed. Each connection can run one
    /// program.
    Exec,
    /// `exec-signal SIGNAL`: signals the process group of this connection's program.
    ExecSignal { signal: i32 },
    /// `mask`: also masks the secrets in the [`MaskFile`](crate::MaskFile), which is read before the reply.
    Mask,
}

/// Maximum size of an encoded [`ExecSpec`].
pub const EXEC_MAX: u64 = 256 << 10;

/// A program to run alongside the main process, with the same user, environment, limits, mounts and working directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSpec {
    pub argv: Vec<String>,
    /// Variables added to the main process's environment.
    pub env: Vec<(String, String)>,
    /// Whether stdio is a terminal, which becomes the session's controlling terminal.
    pub terminal: bool,
}

impl ExecSpec {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new("exec 1");
        for arg in &self.argv {
            w.put("arg", arg);
        }
        for (key, value) in &self.env {
            w.put("env", format_args!("{key}={value}"));
        }
        w.put("terminal", u8::from(self.terminal));
        w.finish()
    }

    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut spec = ExecSpec::default();
        let mut reader = Reader::new(bytes, "exec 1")?;
        while let Some((key, value)) = reader.next()? {
            match key {
                "arg" => spec.argv.push(value.into()),
                "env" => spec.env.push(record::variable(value)?),
                "terminal" => spec.terminal = value == "1",
                _ => {}
            }
        }
        if spec.argv.is_empty() {
            Err(record::invalid_data("no command"))
        } else {
            Ok(spec)
        }
    }
}

/// Exit status of an `exec` program: `ended code N` or `ended signal N`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecExit {
    Code(i32),
    Signal(i32),
}

impl ExecExit {
    pub fn encode(self) -> String {
        match self {
            ExecExit::Code(code) => format!("ended code {code}\n"),
            ExecExit::Signal(signal) => format!("ended signal {signal}\n"),
        }
    }
    pub fn decode(line: &str) -> Option<Self> {
        match line.trim_end().strip_prefix("ended ")?.split_once(' ')? {
            ("code", n) => n.parse().ok().map(ExecExit::Code),
            ("signal", n) => n.parse().ok().map(ExecExit::Signal),
            _ => None,
        }
    }
}

/// Reply to `status`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Status {
    pub pid: u32,
    pub attempt: u32,
    pub dropped_lines: u64,
}

impl Request {
    pub fn encode(&self) -> String {
        match self {
            Request::Stop { signal, grace_ms } => format!("stop {signal} {grace_ms}\n"),
            Request::Signal { signal } => format!("signal {signal}\n"),
            Request::Mask => "mask\n".into(),
            Request::Kill => "kill\n".into(),
            Request::Lease { until_ms } => format!("lease {until_ms}\n"),
            Request::Status => "status\n".into(),
            Request::Exec => "exec\n".into(),
            Request::ExecSignal { signal } => format!("exec-signal {signal}\n"),
        }
    }
    pub fn decode(line: &str) -> Option<Self> {
        let mut words = line.split_ascii_whitespace();
        let signal = |word: Option<&str>| {
            word.and_then(|w| w.parse().ok())
                .filter(|s| (1..=64).contains(s))
        };
        let request = match words.next()? {
            "stop" => Request::Stop {
                signal: signal(words.next())?,
                grace_ms: words.next()?.parse().ok()?,
            },
            "signal" => Request::Signal {
                signal: signal(words.next())?,
            },
            "kill" => Request::Kill,
            "mask" => Request::Mask,
            "lease" => Request::Lease {
                until_ms: words.next()?.parse().ok()?,
            },
            "status" => Request::Status,
            "exec" => Request::Exec,
            "exec-signal" => Request::ExecSignal {
                signal: signal(words.next())?,
            },
            _ => return None,
        };
        words.next().is_none().then_some(request)
    }
}

impl Status {
    pub fn encode(&self) -> String {
        format!(
            "status pid={} attempt={} dropped={}\n",
            self.pid, self.attempt, self.dropped_lines
        )
    }
    pub fn decode(line: &str) -> Option<Self> {
        let mut status = Status::default();
        for pair in line.trim_end().strip_prefix("status ")?.split(' ') {
            match pair.split_once('=')? {
                ("pid", v) => status.pid = v.parse().ok()?,
                ("attempt", v) => status.attempt = v.parse().ok()?,
                ("dropped", v) => status.dropped_lines = v.parse().ok()?,
                _ => {}
            }
        }
        Some(status)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_read_strictly() {
        let some = [
            Request::Stop {
                signal: 15,
                grace_ms: 10_000,
            },
            Request::Signal { signal: 1 },
            Request::Kill,
            Request::Status,
        ];
        for request in some
            .into_iter()
            .chain([Request::Exec, Request::ExecSignal { signal: 2 }])
        {
            assert_eq!(Request::decode(request.encode().trim_end()), Some(request));
        }
        for bad in [
            "",
            "stop",
            "stop 15",
            "stop 0 1",
            "stop 99 1",
            "stop 15 -1",
            "kill now",
            "dance",
        ] {
            assert_eq!(Request::decode(bad), None, "{bad}");
        }
        let status = Status {
            pid: 1,
            attempt: 2,
            dropped_lines: 3,
        };
        assert_eq!(Status::decode(&status.encode()), Some(status));
        for end in [ExecExit::Code(3), ExecExit::Signal(9)] {
            assert_eq!(ExecExit::decode(&end.encode()), Some(end));
        }
        let spec = ExecSpec {
            argv: vec!["sh".into(), "-i".into()],
            env: vec![("TERM".into(), "a=b".into())],
            terminal: true,
        };
        assert_eq!(ExecSpec::decode(&spec.encode()).unwrap(), spec);
        assert!(ExecSpec::decode(&ExecSpec::default().encode()).is_err());
    }
}
