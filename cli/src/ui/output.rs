//! Terminal output and formatting. Data goes to stdout, and everything else to stderr.
//!
//! Colour, redrawn lines and prompts appear only on a terminal. `--json` prints API objects: one document for a
//! response, or one object per line for a stream.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use clap::ValueEnum;
use optimus_common::time::{Span, Timestamp};
use serde::Serialize;

use super::wrap::wrap;
use super::{json, table};

/// `--color`
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    // Colour on a terminal, unless `NO_COLOR` is set; `CLICOLOR_FORCE` forces it.
    #[default]
    Auto,
    Always,
    Never,
}

/// Applies ANSI styles if colour is enabled. The styles are named after their meaning.
#[derive(Debug, Clone, Copy)]
pub struct Paint(pub bool);

/// Easily distinguished colours for the log prefixes of replicas.
const REPLICA_COLOURS: [&str; 6] = ["36", "33", "32", "35", "34", "96"];

impl Paint {
    fn apply_style(self, style: &str, text: &str) -> String {
        if self.0 {
            format!("\x1b[{style}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
    pub fn bold(self, text: &str) -> String {
        self.apply_style("1", text)
    }
    pub fn dim(self, text: &str) -> String {
        self.apply_style("2", text)
    }
    pub fn error(self, text: &str) -> String {
        self.apply_style("1;31", text)
    }
    pub fn bad(self, text: &str) -> String {
        self.apply_style("31", text)
    }
    pub fn good(self, text: &str) -> String {
        self.apply_style("32", text)
    }
    pub fn busy(self, text: &str) -> String {
        self.apply_style("33", text)
    }
    /// Applies the colour of the `n`th replica seen.
    pub fn replica(self, n: usize, text: &str) -> String {
        self.apply_style(REPLICA_COLOURS[n % REPLICA_COLOURS.len()], text)
    }
}

/// Output settings: which standard streams are terminals, whether to use colour, and `--json`.
#[derive(Debug, Clone, Copy)]
pub struct Terminal {
    pub json: bool,
    /// `--wide`: tables are not fitted to the terminal.
    pub wide: bool,
    pub stdin_tty: bool,
    pub stdout_tty: bool,
    pub stderr_tty: bool,
    stdout_colour: bool,
    stderr_colour: bool,
}

impl Terminal {
    pub fn detect(choice: ColorChoice, json: bool) -> Self {
        let stdout_tty = io::stdout().is_terminal();
        let stderr_tty = io::stderr().is_terminal();
        let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let forced = is_set("CLICOLOR_FORCE")
            && std::env::var_os("CLICOLOR_FORCE").is_some_and(|value| value != "0");
        let decide = |tty: bool| use_colour(choice, tty && !dumb, is_set("NO_COLOR"), forced);
        Terminal {
            json,
            wide: false,
            stdin_tty: io::stdin().is_terminal(),
            stdout_tty,
            stderr_tty: stderr_tty && !dumb,
            stdout_colour: decide(stdout_tty),
            stderr_colour: decide(stderr_tty),
        }
    }

    pub fn stdout_paint(&self) -> Paint {
        Paint(self.stdout_colour)
    }

    pub fn stderr_paint(&self) -> Paint {
        Paint(self.stderr_colour)
    }

    /// Writes one line of data to stdout.
    pub fn line(&self, text: &str) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.write_all(b"\n")?;
        out.flush()
    }

    /// Writes one line to stderr, such as progress or a next step. It is wrapped on a terminal.
    pub fn note(&self, text: &str) {
        self.note_raw(&format!("{}\n", wrap(text, self.stderr_width())));
    }

    /// Like [`Terminal::line`], but wraps the text on a terminal.
    pub fn paragraph(&self, text: &str) -> io::Result<()> {
        self.line(&wrap(text, self.stdout_width()))
    }

    /// Like [`Terminal::note`], but wraps the text on a terminal.
    pub fn note_paragraph(&self, text: &str) {
        self.note(text);
    }

    /// Writes text to stderr verbatim. A closed stderr is ignored.
    pub fn note_raw(&self, text: &str) {
        let _ = io::stderr().lock().write_all(text.as_bytes());
    }

    /// Prints one JSON document, for `--json`.
    pub fn json_document(&self, value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string(value).map_err(io::Error::other)?;
        if self.stdout_tty {
            self.line(&json::indent(&text))
        } else {
            self.line(&text)
        }
    }

    /// Prints one object of a stream as a JSON line, for `--json`.
    pub fn json_line(&self, value: &impl Serialize) -> io::Result<()> {
        self.line(&serde_json::to_string(value).map_err(io::Error::other)?)
    }

    /// Prints a borderless table, fitted to the terminal. With `--wide` or in a pipe, it is always complete.
    ///
    /// Order the columns by importance: identifying columns always stay, free text is truncated, and the others are
    /// dropped from the right.
    pub fn table(&self, header: &[&str], rows: Vec<Vec<String>>) -> io::Result<()> {
        let width = self.stdout_width();
        let table = table::render(header, &rows, width, self.stdout_paint());
        self.line(&table.text)?;
        if let Some(width) = width.filter(|_| !table.dropped.is_empty()) {
            let hint = format!("hint: use --wide to show {}", table.dropped.join(", "));
            self.note(&self.stderr_paint().dim(&table::truncate(&hint, width)));
        }
        Ok(())
    }

    /// Returns the width that text on stdout must fit, if any.
    fn stdout_width(&self) -> Option<usize> {
        columns(io::stdout()).filter(|_| !self.wide)
    }

    /// Returns the width that text on stderr must fit, if any.
    pub(super) fn stderr_width(&self) -> Option<usize> {
        columns(io::stderr()).filter(|_| !self.wide)
    }
}

/// Returns the width of `stream` if it is a terminal. A terminal of unknown size reports 0 columns.
fn columns(stream: impl AsFd) -> Option<usize> {
    rustix::termios::tcgetwinsize(stream)
        .ok()
        .map(|size| usize::from(size.ws_col))
        .filter(|&columns| columns > 0)
}

/// Decides whether to use colour from `--color`, `NO_COLOR` and `CLICOLOR_FORCE`.
fn use_colour(choice: ColorChoice, tty: bool, no_color: bool, forced: bool) -> bool {
    match choice {
        ColorChoice::Always => true,
        ColorChoice::Never => false,
        ColorChoice::Auto => !no_color && (forced || tty),
    }
}

/// Formats a duration in its largest unit, for tables: `3s`, `2m`, `5h`, `12d`.
pub fn format_age(span: Span) -> String {
    let seconds = span.0 / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats an elapsed time: `430ms`, `1.4s`, `12s`, `3m20s`.
pub fn format_elapsed(span: Span) -> String {
    match span.0 {
        0..1000 => format!("{}ms", span.0),
        1000..10_000 => format!("{}.{}s", span.0 / 1000, span.0 % 1000 / 100),
        10_000..60_000 => format!("{}s", span.0 / 1000),
        _ => Span(span.0 / 1000 * 1000).to_string(),
    }
}

/// Wall-clock time of this machine.
pub fn now() -> Timestamp {
    Timestamp(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0))
}

/// Formats a time of day in the local time zone, such as `07:46:54`.
pub fn clock_time(at: Timestamp) -> String {
    i64::try_from(at.0)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok())
        .map_or_else(
            || at.to_string(),
            |at| {
                at.to_zoned_datetime(jiff::tz::TimeZone::system())
                    .strftime("%H:%M:%S")
                    .to_string()
            },
        )
}

/// Formats a count with its singular or plural noun: `1 node`, `3 nodes`.
pub fn pluralize(n: u64, singular: &str, plural: &str) -> String {
    format!("{n} {}", if n == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_borderless_and_start_at_the_margin() {
        let text = table::render(
            &["NAME", "READY"],
            &[
                vec!["web".into(), "3/3".into()],
                vec!["api".into(), "".into()],
            ],
            None,
            Paint(false),
        )
        .text;
        assert_eq!(text, "NAME  READY\nweb   3/3\napi");
    }

    #[test]
    fn ages_show_their_largest_unit() {
        for (ms, text) in [
            (0, "0s"),
            (59_999, "59s"),
            (60_000, "1m"),
            (3_600_000, "1h"),
            (100_000_000, "27h"),
            (200_000_000, "2d"),
        ] {
            assert_eq!(format_age(Span(ms)), text);
        }
        for (ms, text) in [
            (430, "430ms"),
            (1430, "1.4s"),
            (9_990, "9.9s"),
            (12_345, "12s"),
            (200_000, "3m20s"),
        ] {
            assert_eq!(format_elapsed(Span(ms)), text);
        }
    }

    #[test]
    fn no_color_beats_force_and_flags_beat_both() {
        assert!(use_colour(ColorChoice::Auto, true, false, false));
        assert!(!use_colour(ColorChoice::Auto, true, true, true));
        assert!(use_colour(ColorChoice::Auto, false, false, true));
        assert!(!use_colour(ColorChoice::Auto, false, false, false));
        assert!(use_colour(ColorChoice::Always, false, true, false));
        assert!(!use_colour(ColorChoice::Never, true, false, true));
    }
}
