//! A command that is executed inside a run, with its input, output and exit status.

use optimus_common::attach::{Terminal, TerminalSize};
use tokio::sync::mpsc;

/// A command to execute inside a run, with the run's user, limits, environment, files and working directory.
pub struct Command {
    pub argv: Vec<String>,
    pub terminal: Option<Terminal>,
    /// Closed when the client disconnects.
    pub input: mpsc::Receiver<Input>,
    pub output: mpsc::Sender<Output>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    Bytes(Vec<u8>),
    /// End of input.
    End,
    Resize(TerminalSize),
    Signal(i32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    pub is_stderr: bool,
    pub bytes: Vec<u8>,
}

/// Exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandExit {
    Code(i32),
    Signal(i32),
}
