//! Decides whether an error in a replica's logs is evidence for the replica's failure.

use optimus_common::Span;

use super::case::{Case, Replica};
use super::logs::{self, LastError, LogError};
use super::symptoms::node_time;

/// An error that was logged longer before an exit or a failed request did not cause it.
const CAUSE_WINDOW: Span = Span::secs(30);
/// A replica that works must log an error this often within [`REPEAT_WINDOW`] for the error to count.
const REPEATS_MIN: usize = 3;
const REPEAT_WINDOW: Span = Span::secs(60);
/// The number of latest lines that are searched for repeats.
const REPEAT_LINES_MAX: usize = 200;

impl Case<'_> {
    /// Returns the last error of a failing replica.
    pub(super) fn last_error<'r>(&self, replica: &'r Replica<'_>) -> Option<&'r LastError> {
        let find = || {
            let mut lines: Vec<&str> = replica.lines().collect();
            lines.reverse();
            // Higher statuses stand for a signal, or for a command that the shell could not run.
            let has_failed = matches!(replica.exit().and_then(|exit| exit.code), Some(1..=125));
            let mut error = logs::last_error(&lines, has_failed)?;
            let rest = error.index + 1;
            if self.is_outdated(replica, &error)
                && let Some(later) = logs::last_error(&lines[rest..], has_failed)
            {
                error = LastError {
                    index: rest + later.index,
                    ..later
                };
            }
            error.was_survived |= self.is_outdated(replica, &error);
            let is_on_stderr = replica
                .logs
                .get(error.index)
                .is_some_and(|line| line.stderr);
            error.is_conclusive |= error.is_unmarked && is_on_stderr;
            Some(error)
        };
        self.is_failing(replica)
            .then(|| replica.last_error.get_or_init(find).as_ref())?
    }

    fn is_outdated(&self, replica: &Replica<'_>, error: &LastError) -> bool {
        let Some(line) = replica.logs.get(error.index) else {
            return false;
        };
        if replica.failure.is_some() {
            // A program that has never worked may be stuck on an error of any age.
            let has_worked = replica.has_responded || replica.exit().is_some();
            return has_worked && replica.run.end.since(line.at) > CAUSE_WINDOW;
        }
        let on_node = |at| node_time(self.state, replica.alloc, at);
        let ready_at = replica.status().and_then(|status| status.ready_since);
        let failed_at = on_node(self.traffic.last_failure_at.unwrap_or(self.now));
        ready_at.is_some_and(|at| line.at < on_node(at)) || failed_at.since(line.at) > CAUSE_WINDOW
    }

    /// Returns the error that ended the replica's run, or that fails its checks or requests.
    pub(super) fn fatal_error<'r>(&self, replica: &'r Replica<'_>) -> Option<&'r LastError> {
        let only_rejects = replica.failure.is_none() && self.traffic.error_percent.is_none();
        let explains_rejection = |error: &LastError| {
            matches!(
                error.kind,
                Some(LogError::HostRejected | LogError::MissingFile | LogError::PermissionDenied)
            )
        };
        self.last_error(replica)
            .filter(|error| !error.was_survived && (!only_rejects || explains_rejection(error)))
    }

    /// Returns a message with one of these errors: the fatal error of a failing replica, or an error that a working
    /// replica keeps repeating.
    pub(super) fn log_error<'r>(
        &self,
        replica: &'r Replica<'_>,
        wanted: &[LogError],
    ) -> Option<(LogError, &'r str)> {
        if self.is_failing(replica) {
            let error = self.fatal_error(replica)?;
            let kind = error.kind.filter(|kind| wanted.contains(kind))?;
            return Some((kind, error.message.as_str()));
        }
        let recent = || {
            let lines = replica.logs.iter().rev().take(REPEAT_LINES_MAX);
            lines
                .take_while(|line| replica.run.end.since(line.at) < REPEAT_WINDOW)
                .map(|line| line.text.as_str())
        };
        let kinds = replica
            .recent_errors
            .get_or_init(|| recent().map(logs::classify).collect());
        kinds
            .iter()
            .zip(recent())
            .filter_map(|(kind, text)| Some((kind.filter(|kind| wanted.contains(kind))?, text)))
            .nth(REPEATS_MIN - 1)
    }
}
