//! Screen refreshing for commands with `--watch`.

use std::io::{self, Write};
use std::time::Duration;

use super::output::Terminal;

/// Time between two refreshes.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Clears the screen, so that the next output replaces the last. In a pipe, and for JSON, output is appended instead.
pub fn clear_screen(terminal: &Terminal) -> io::Result<()> {
    if terminal.json || !(terminal.stdout_tty && terminal.stderr_tty) {
        return Ok(());
    }
    let mut out = io::stdout().lock();
    out.write_all(b"\x1b[H\x1b[2J")?;
    out.flush()
}
