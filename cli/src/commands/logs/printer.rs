//! Prints log lines, prefixed with their replica, or as JSON.

use std::collections::BTreeMap;

use optimus_api_types::v1::{HistoryLine, LogGap, LogRecord};
use optimus_common::{Name, Timestamp, WorkloadKey};
use serde::Serialize;

use super::args::{Args, Source};
use crate::client::log_resume::NOTICE_STREAM;
use crate::commands::log_history::{HistoryScope, warn_of_gaps};
use crate::ui::error::Failure;
use crate::ui::format::local_time;
use crate::ui::output::{Paint, Terminal, clock_time, now};
use crate::ui::remote_text::clean_line;

/// Stream name of the requests among the results of a search.
pub const ACCESS_STREAM: &str = "access";

/// A result of a search. As JSON, it has the fields of a streamed record and those below.
#[derive(Serialize)]
pub struct FoundLine {
    #[serde(flatten)]
    pub record: LogRecord,
    /// Unset for a line that arrived while following.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub environment: Name,
    pub workload: Name,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_context: bool,
}

impl From<HistoryLine> for FoundLine {
    fn from(line: HistoryLine) -> Self {
        FoundLine {
            record: LogRecord {
                at: line.at,
                replica: line.replica,
                stream: line.stream,
                text: line.text,
                allocation: line.allocation,
                release: line.release,
                fields: line.fields,
                ..LogRecord::default()
            },
            id: Some(line.id),
            environment: line.environment,
            workload: line.workload,
            level: line.level,
            is_context: line.is_context,
        }
    }
}

#[derive(Serialize)]
struct GapNotice<'a> {
    #[serde(flatten)]
    record: LogRecord,
    gap: &'a LogGap,
}

pub struct Printer {
    terminal: Terminal,
    /// Set when printing several workloads; the prefix then includes the environment.
    several: bool,
    format_time: Option<fn(Timestamp) -> String>,
    /// Set when requests are mixed with output.
    labels_requests: bool,
    /// Order in which replicas were first seen, which determines their colour.
    replicas: BTreeMap<String, usize>,
    /// The gaps that are reported as warnings, each as its [`without_digits`] message.
    reported_gaps: Vec<String>,
    /// The gaps that are reported only if a stream sends their notice.
    possible_gaps: Vec<LogGap>,
}

impl Printer {
    pub fn new(terminal: Terminal, several: bool, timestamps: bool) -> Self {
        Printer {
            terminal,
            several,
            format_time: timestamps.then_some(clock_time),
            labels_requests: false,
            replicas: BTreeMap::new(),
            reported_gaps: Vec::new(),
            possible_gaps: Vec::new(),
        }
    }

    /// The matches of a search can be days apart, so a terminal always shows their date and time.
    pub fn for_search(terminal: Terminal, args: &Args, scope: &HistoryScope) -> Self {
        let several = scope.environment.is_none() || scope.workload.is_none();
        Printer {
            format_time: (args.timestamps || terminal.stdout_tty).then_some(local_time),
            labels_requests: args.source() == Source::All,
            ..Printer::new(terminal, several, false)
        }
    }

    /// Keeps the streams' notices from repeating gaps that are reported as warnings.
    pub fn skip_notices_of(&mut self, gaps: &[LogGap]) {
        let messages = gaps.iter().map(|gap| without_digits(&gap.message));
        self.reported_gaps.extend(messages);
    }

    /// Prints the streams' notices of these gaps as warnings.
    pub fn warn_at_notices_of(&mut self, gaps: impl Iterator<Item = LogGap>) {
        self.possible_gaps.extend(gaps);
    }

    pub fn print(&mut self, key: &WorkloadKey, record: &LogRecord) -> Result<(), Failure> {
        if self.terminal.json {
            return Ok(self.terminal.json_line(record)?);
        }
        if record.stream == NOTICE_STREAM {
            self.print_notice(record);
            return Ok(());
        }
        self.print_text(&key.to_string(), &key.environment, record, false)
    }

    pub fn print_found(&mut self, line: &FoundLine) -> Result<(), Failure> {
        if self.terminal.json {
            return Ok(self.terminal.json_line(line)?);
        }
        self.print_text(
            line.workload.as_str(),
            &line.environment,
            &line.record,
            line.is_context,
        )
    }

    /// With `--json`, prints gaps in the form of the streams' notices.
    pub fn print_gaps_as_json(&self, gaps: &[LogGap]) -> Result<(), Failure> {
        for gap in gaps.iter().filter(|_| self.terminal.json) {
            let workload = gap.workload.as_ref().map(Name::as_str);
            let record = LogRecord {
                at: gap.from.or(gap.to).unwrap_or_else(now),
                replica: workload.unwrap_or(NOTICE_STREAM).to_owned(),
                stream: NOTICE_STREAM.to_owned(),
                text: gap.message.clone(),
                allocation: gap.allocation,
                ..LogRecord::default()
            };
            self.terminal.json_line(&GapNotice { record, gap })?;
        }
        Ok(())
    }

    fn print_notice(&mut self, record: &LogRecord) {
        let text = without_digits(&record.text);
        if let Some(position) = self.reported_gaps.iter().position(|gap| *gap == text) {
            self.reported_gaps.swap_remove(position);
            return;
        }
        let is_same = |gap: &LogGap| without_digits(&gap.message) == text;
        if let Some(position) = self.possible_gaps.iter().position(is_same) {
            warn_of_gaps(self.terminal, &[self.possible_gaps.swap_remove(position)]);
            return;
        }
        let text = clean_line(
            &format!("{}: {}", record.replica, record.text),
            Paint(false),
        );
        self.terminal.note(&self.terminal.stderr_paint().dim(&text));
    }

    /// Returns the replica's role or job run. In a pipe only canaries are labelled, because scripts match the prefix.
    fn label(&self, record: &LogRecord) -> Option<String> {
        if self.labels_requests && record.stream == ACCESS_STREAM {
            return Some(ACCESS_STREAM.to_owned());
        }
        let run = record.run.map(|run| format!("run {run}"));
        run.or_else(|| record.role.clone())
            .filter(|label| self.terminal.stdout_tty || label == "canary")
    }

    fn print_text(
        &mut self,
        workload: &str,
        environment: &Name,
        record: &LogRecord,
        is_context: bool,
    ) -> Result<(), Failure> {
        let name = if self.several {
            format!("{environment}/{}", record.replica)
        } else {
            record.replica.clone()
        };
        let name = match self.label(record) {
            Some(label) => format!("{name} ({label})"),
            None => name,
        };
        let order = self.replicas.len();
        let colour = *self
            .replicas
            .entry(format!("{workload} {name}"))
            .or_insert(order);
        let paint = self.terminal.stdout_paint();
        let time = self
            .format_time
            .map_or_else(String::new, |format| format!("{} ", format(record.at)));
        // Pass the text unchanged to a pipe. On a terminal, allow only colour escape sequences.
        let text = if !self.terminal.stdout_tty {
            record.text.clone()
        } else if is_context {
            paint.dim(&clean_line(&record.text, Paint(false)))
        } else {
            clean_line(&record.text, paint)
        };
        // As with grep, a dash marks the lines around a match.
        let separator = if is_context { '-' } else { '|' };
        self.terminal.line(&format!(
            "{} {time}{text}",
            paint.replica(colour, &format!("{name} {separator}"))
        ))?;
        Ok(())
    }
}

/// Two requests describe the same gap with slightly different times if its range is relative to now.
fn without_digits(message: &str) -> String {
    message.replace(|c: char| c.is_ascii_digit(), "")
}
