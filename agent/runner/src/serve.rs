//! The runner's control socket: a few connections, one request per line.
//!
//! A connection that has requested an `exec` belongs to that program. It is never evicted, and closing it kills the
//! program.

use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};

use crate::sys::{self, PollSet};
use crate::{ExecExit, MaskFile, Request, SOCKET, Status};

/// Maximum number of connections, not counting `exec` ones. The oldest is evicted. The agent needs one, and a user at a
/// terminal another.
const CLIENTS_MAX: usize = 8;
/// Maximum number of concurrent `exec` programs.
const EXECS_MAX: usize = 16;
/// Maximum number of connections that are notified of the exit. It covers the accept backlog and the accepted ones.
const LAST_CLIENTS_MAX: usize = 256;
/// Maximum length of a request line.
const LINE_MAX: usize = 128;

struct Client {
    stream: UnixStream,
    line: Vec<u8>,
    poll_index: usize,
    disconnected: bool,
    /// Descriptors received with the current request.
    files: Vec<OwnedFd>,
    exec: ExecState,
}

/// State of a connection's `exec` program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExecState {
    None,
    Requested,
    Running(u32),
    Ended,
}

impl Client {
    fn new(stream: UnixStream) -> Self {
        Client {
            stream,
            line: Vec::new(),
            poll_index: usize::MAX,
            disconnected: false,
            files: Vec::new(),
            exec: ExecState::None,
        }
    }
}

/// An action that a client has requested from the supervisor.
pub enum Action {
    Handle(Request),
    /// Mask these secrets too.
    Mask(Vec<String>),
    /// Start an `exec` program. [`Server::reply_exec`] sends the reply.
    Exec {
        files: Vec<OwnedFd>,
    },
    /// Kill an `exec` program whose connection has closed.
    KillExec {
        pid: u32,
    },
}

pub struct Server {
    listener: UnixListener,
    poll_index: usize,
    clients: Vec<Client>,
}

impl Server {
    /// Listens on `sock` in the current directory, accessible only to its owner.
    pub fn listen() -> io::Result<Self> {
        match fs::remove_file(SOCKET) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let listener = UnixListener::bind(SOCKET)?;
        fs::set_permissions(SOCKET, fs::Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        Ok(Server {
            listener,
            poll_index: usize::MAX,
            clients: Vec::new(),
        })
    }

    pub fn register(&mut self, set: &mut PollSet) {
        self.poll_index = set.add(Some(self.listener.as_raw_fd()));
        for client in &mut self.clients {
            client.poll_index = set.add(Some(client.stream.as_raw_fd()));
        }
    }

    /// Accepts connections, reads requests and returns the resulting actions. All requests but `exec` have been
    /// answered already.
    pub fn poll_actions(&mut self, set: &PollSet, status: &Status) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut execs = self
            .clients
            .iter()
            .filter(|c| matches!(c.exec, ExecState::Requested | ExecState::Running(_)))
            .count();
        for client in &mut self.clients {
            if set.ready(client.poll_index) {
                client.read(&mut actions, status, &mut execs);
            }
            if let (true, ExecState::Running(pid)) = (client.disconnected, client.exec) {
                actions.push(Action::KillExec { pid });
            }
        }
        self.clients.retain(|c| !c.disconnected);
        if set.ready(self.poll_index)
            && let Ok((stream, _)) = self.listener.accept()
            && stream.set_nonblocking(true).is_ok()
        {
            let plain = |c: &Client| c.exec == ExecState::None;
            if self.clients.iter().filter(|c| plain(c)).count() >= CLIENTS_MAX
                && let Some(oldest) = self.clients.iter().position(plain)
            {
                self.clients.remove(oldest);
            }
            self.clients.push(Client::new(stream));
        }
        actions
    }

    /// Replies to the first connection with a pending `exec`.
    pub fn reply_exec(&mut self, result: Result<u32, String>) {
        let Some(client) = self
            .clients
            .iter_mut()
            .find(|c| c.exec == ExecState::Requested)
        else {
            return;
        };
        let reply = match &result {
            Ok(pid) => format!("ok {pid}\n"),
            Err(why) => format!("error {why}\n"),
        };
        client.exec = result.map_or(ExecState::Ended, ExecState::Running);
        // A closed connection is noticed at the next read.
        let _ = client.stream.write_all(reply.as_bytes());
    }

    /// Sends the exit status to the client, if `pid` was an `exec` program.
    pub fn on_child_exit(&mut self, pid: u32, wait_status: i32) {
        let Some(client) = self
            .clients
            .iter_mut()
            .find(|c| c.exec == ExecState::Running(pid))
        else {
            return;
        };
        let end = match sys::exit_signal(wait_status) {
            Some(signal) => ExecExit::Signal(signal),
            None => ExecExit::Code(sys::exit_code(wait_status).unwrap_or(0)),
        };
        client.exec = ExecState::Ended;
        let _ = client.stream.write_all(end.encode().as_bytes());
    }

    /// Notifies all clients that the exit record is written, and removes the socket.
    pub fn notify_exit(&mut self) {
        // Include clients that connected during shutdown.
        while self.clients.len() < LAST_CLIENTS_MAX
            && let Ok((stream, _)) = self.listener.accept()
        {
            self.clients.push(Client::new(stream));
        }
        for client in &mut self.clients {
            let _ = client.stream.write_all(b"exit\n");
        }
        let _ = fs::remove_file(SOCKET);
    }
}

impl Client {
    fn read(&mut self, actions: &mut Vec<Action>, status: &Status, execs: &mut usize) {
        let mut buffer = [0u8; LINE_MAX];
        match sys::receive(self.stream.as_raw_fd(), &mut buffer, &mut self.files) {
            Ok(0) => self.disconnected = true,
            Ok(n) => self.line.extend_from_slice(&buffer[..n]),
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) => {}
            Err(_) => self.disconnected = true,
        }
        while let Some(at) = self.line.iter().position(|&b| b == b'\n') {
            let line: Vec<u8> = self.line.drain(..=at).collect();
            let request = std::str::from_utf8(&line)
                .ok()
                .and_then(|l| Request::decode(l.trim_end()));
            let files = std::mem::take(&mut self.files);
            let reply = match request {
                Some(Request::Status) => status.encode(),
                Some(Request::Exec) if self.exec != ExecState::None => {
                    "error only one command is allowed per connection\n".to_owned()
                }
                Some(Request::Exec) if *execs >= EXECS_MAX => {
                    format!(
                        "error the replica has reached its limit of {EXECS_MAX} concurrent commands\n"
                    )
                }
                Some(Request::Exec) => {
                    self.exec = ExecState::Requested;
                    *execs += 1;
                    actions.push(Action::Exec { files });
                    continue;
                }
                Some(Request::ExecSignal { signal }) => {
                    if let ExecState::Running(pid) = self.exec {
                        sys::kill(-(pid as i32), signal);
                    }
                    "ok\n".to_owned()
                }
                Some(Request::Mask) => match MaskFile::read() {
                    Ok(secrets) => {
                        actions.push(Action::Mask(secrets));
                        "ok\n".to_owned()
                    }
                    Err(error) => format!("error failed to read the secrets to mask: {error}\n"),
                },
                Some(request) => {
                    actions.push(Action::Handle(request));
                    "ok\n".to_owned()
                }
                None => "error not a request\n".to_owned(),
            };
            // Drop a client that does not read its replies.
            self.disconnected |= self.stream.write_all(reply.as_bytes()).is_err();
        }
        self.disconnected |= self.line.len() >= LINE_MAX;
    }
}
