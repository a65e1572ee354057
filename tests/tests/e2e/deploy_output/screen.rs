//! Runs a command on a terminal of 80 columns, and returns what remains on the screen after its progress is erased.

use std::fs::File;
use std::io::Read;
use std::os::fd::{FromRawFd, OwnedFd};
use std::process::Command;

pub const COLUMNS: usize = 80;

/// Returns the exit code and the rows of the screen.
pub fn run(command: Command) -> (i32, Vec<String>) {
    run_typing(command, None)
}

/// Like [`run`]. With `input`, the terminal is also the command's standard input, on which that text is typed.
pub fn run_typing(mut command: Command, input: Option<&str>) -> (i32, Vec<String>) {
    let (mut master, slave) = open_terminal();
    if let Some(input) = input {
        std::io::Write::write_all(&mut master, input.as_bytes()).unwrap();
        command.stdin(slave.try_clone().unwrap());
    }
    command
        .env("TERM", "xterm")
        .stdout(slave.try_clone().unwrap())
        .stderr(slave);
    let mut child = command.spawn().unwrap();
    drop(command);
    let mut output = Vec::new();
    // The read ends with an error once the last writer has closed.
    let _ = master.read_to_end(&mut output);
    let code = child.wait().unwrap().code().unwrap_or(-1);
    (code, render(&String::from_utf8_lossy(&output)))
}

/// Like [`run`], but types each answer once its question is the last output. Any other question gets an empty line.
pub fn run_answering(mut command: Command, answers: &[(&str, &str)]) -> (i32, Vec<String>) {
    let (mut master, slave) = open_terminal();
    command
        .env("TERM", "xterm")
        .stdin(slave.try_clone().unwrap())
        .stdout(slave.try_clone().unwrap())
        .stderr(slave);
    let mut child = command.spawn().unwrap();
    drop(command);
    let mut answers = answers.iter().peekable();
    let mut output = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = master.read(&mut buffer) {
        output.extend(&buffer[..length]);
        let answer = answers.next_if(|(question, _)| output.ends_with(question.as_bytes()));
        let line = output.rsplit(|byte| *byte == b'\n').next().unwrap();
        let is_name = |name: &[u8]| name.iter().all(|c| c.is_ascii_uppercase() || *c == b'_');
        let is_question =
            line.ends_with(b"[y/N] ") || line.strip_suffix(b": ").is_some_and(is_name);
        if let Some(text) = answer.map(|(_, text)| *text).or(is_question.then_some("")) {
            std::io::Write::write_all(&mut master, format!("{text}\n").as_bytes()).unwrap();
        }
    }
    let code = child.wait().unwrap().code().unwrap_or(-1);
    let rows = render(&String::from_utf8_lossy(&output));
    assert_eq!(answers.next(), None, "{}", rows.join("\n"));
    (code, rows)
}

fn open_terminal() -> (File, OwnedFd) {
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    let size = libc::winsize {
        ws_row: 200,
        ws_col: COLUMNS as u16,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: each descriptor is checked and then gets one owner, and `size` outlives the call. Unlike `openpty`, these
    // calls set close-on-exec at once, so the commands of other threads cannot keep this terminal open.
    unsafe {
        let master = libc::posix_openpt(flags);
        assert!(master >= 0 && libc::unlockpt(master) == 0);
        assert_eq!(libc::ioctl(master, libc::TIOCSWINSZ, &size), 0);
        let slave = libc::ioctl(master, libc::TIOCGPTPEER, flags);
        assert!(slave >= 0);
        (File::from_raw_fd(master), OwnedFd::from_raw_fd(slave))
    }
}

/// Applies the control sequences with which progress lines are redrawn.
fn render(output: &str) -> Vec<String> {
    let mut rows: Vec<Vec<char>> = Vec::new();
    let mut row = 0_usize;
    let mut column = 0;
    let mut chars = output.chars().peekable();
    while let Some(c) = chars.next() {
        rows.resize(rows.len().max(row + 2), Vec::new());
        match c {
            '\r' => column = 0,
            '\n' => row += 1,
            '\x1b' => {
                assert_eq!(chars.next(), Some('['), "{output:?}");
                let is_parameter = |c: &char| !c.is_ascii_alphabetic();
                let count: String = std::iter::from_fn(|| chars.next_if(is_parameter)).collect();
                match chars.next() {
                    Some('A') => row = row.saturating_sub(count.parse().unwrap_or(1)),
                    Some('B') => row += count.parse().unwrap_or(1),
                    Some('K') if count == "2" => rows[row].clear(),
                    Some('K') if count.is_empty() => rows[row].truncate(column),
                    other => panic!("unknown control sequence {other:?} in {output:?}"),
                }
            }
            _ => {
                if column == COLUMNS {
                    row += 1;
                    column = 0;
                }
                let cells = &mut rows[row];
                cells.resize(cells.len().max(column + 1), ' ');
                cells[column] = c;
                column += 1;
            }
        }
    }
    let text = |cells: Vec<char>| String::from_iter(cells).trim_end().to_owned();
    let mut rows: Vec<String> = rows.into_iter().map(text).collect();
    while rows.last().is_some_and(String::is_empty) {
        rows.pop();
    }
    rows
}
