//! Finds the error that a program's output ends with.
//!
//! The search uses the structure of the output: exceptions, stack frames, log levels and shutdown messages. Only then
//! is the error compared with known messages, so that a known error that came earlier cannot hide an unknown one.

mod line;
mod patterns;
#[cfg(test)]
mod tests;

use self::line::{Line, Role};
pub(super) use self::patterns::{LogError, classify};

/// An error that is followed by more ordinary lines did not stop the program.
const LATER_LINES_MAX: usize = 20;
/// Maximum number of lines after an error that describe it, not counting stack frames.
const DETAILS_MAX: usize = 12;
/// The phrases with which Python joins an exception to the previous one.
const CHAIN_MARKS: [&str; 2] = [
    "The above exception was the direct cause",
    "During handling of the above exception",
];

/// The last error in a program's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LastError {
    /// The index of the error's line.
    pub index: usize,
    /// The error on one line, without colors or JSON syntax.
    pub message: String,
    pub kind: Option<LogError>,
    /// Whether the error is only a warning, or the program continued normally after it.
    pub was_survived: bool,
    /// Whether it is an exception, or no unrecognized message follows it that could be the real error.
    pub is_conclusive: bool,
    /// Nothing marks the message as an error, except that a failing program ended with it.
    pub is_unmarked: bool,
}

/// Returns the last error of `output`, which is ordered oldest first. `has_failed` says that the program then exited
/// with an error status, so that its last message counts unless a marked error explains the exit.
pub(super) fn last_error(output: &[&str], has_failed: bool) -> Option<LastError> {
    let lines = line::parse(output);
    let marked = marked_error(&lines);
    let supersedes = |index: &usize| {
        marked.as_ref().is_none_or(|error| {
            let mut between = lines.iter().take(*index).skip(error.index);
            let has_continued = !error.is_conclusive && between.any(|line| line.role == Role::Info);
            *index > error.index && (error.was_survived || has_continued)
        })
    };
    let unmarked = last_message(&lines, has_failed).filter(supersedes);
    let unmarked = unmarked.map(|index| LastError {
        index,
        message: lines[index].text.clone(),
        kind: None,
        was_survived: false,
        is_conclusive: false,
        is_unmarked: true,
    });
    unmarked.or(marked)
}

/// Returns the index of the message with which a failing program ended, unless it only announces an activity.
fn last_message(lines: &[Line], has_failed: bool) -> Option<usize> {
    let is_message = |line: &Line| match line.role {
        Role::Frame | Role::Detail => false,
        Role::Noise => line.explains_farewell(),
        _ => true,
    };
    let index = lines.iter().rposition(is_message)?;
    let Line { text, role } = &lines[index];
    let first_word = text.split_whitespace().next().unwrap_or_default();
    let is_activity = first_word.ends_with("ing") || text.ends_with("...");
    // A process manager keeps running after the exit of its program.
    let has_failed = has_failed || lines[index + 1..].iter().any(Line::reports_exit);
    (has_failed && !is_activity && matches!(role, Role::Plain | Role::Warning | Role::Noise))
        .then_some(index)
}

/// Returns the last line that is marked as an error. Without one, a known warning is returned.
fn marked_error(lines: &[Line]) -> Option<LastError> {
    let last_warning = || {
        lines
            .iter()
            .rposition(|line| line.role == Role::Warning && classify(&line.text).is_some())
    };
    let last = lines
        .iter()
        .rposition(|line| matches!(line.role, Role::Exception | Role::Error))
        .or_else(last_warning)?;
    // Gunicorn repeats an exception's message without its type.
    let repeated = lines[..last]
        .iter()
        .rposition(|line| line.role == Role::Exception && line.text.ends_with(&lines[last].text));
    let later = &lines[last + 1..];
    let was_survived = lines[last].role == Role::Warning
        || later.iter().any(|line| line.role == Role::Progress)
        || later
            .iter()
            .filter(|line| matches!(line.role, Role::Info | Role::Plain))
            .count()
            > LATER_LINES_MAX;
    let last = repeated
        .filter(|_| lines[last].role == Role::Error)
        .unwrap_or(last);
    let is_conclusive =
        lines[last].role == Role::Exception || later.iter().all(|line| line.role != Role::Plain);
    let read = |index| {
        let (message, kind) = describe(&lines[index..]);
        let kind = kind.filter(|_| !is_dictionary_lookup(lines, index));
        LastError {
            index,
            message,
            kind,
            was_survived,
            is_conclusive,
            is_unmarked: false,
        }
    };
    let error = read(last);
    if error.kind.is_some() {
        return Some(error);
    }
    let mut chain =
        std::iter::successors(chained(lines, last), |index| chained(lines, *index)).map(read);
    Some(chain.find(|cause| cause.kind.is_some()).unwrap_or(error))
}

/// Returns the message and the kind of the error in the first line. Either may continue on the following lines.
fn describe(lines: &[Line]) -> (String, Option<LogError>) {
    let mut message = lines[0].text.clone();
    let details: Vec<&str> = lines[1..]
        .iter()
        .filter(|line| line.role != Role::Frame)
        .take_while(|line| matches!(line.role, Role::Detail | Role::Plain))
        .take(DETAILS_MAX)
        .map(|line| line.text.as_str())
        .collect();
    let mut kind = classify(&message);
    let mut shown = 0..usize::from(message.ends_with([':', ']'])).min(details.len());
    let known_detail = details
        .iter()
        .enumerate()
        .find_map(|(position, text)| Some((position, classify(text)?)));
    if let Some((position, known)) = known_detail.filter(|_| kind.is_none()) {
        kind = Some(known);
        shown = position.saturating_sub(1)..position + 1;
    }
    for detail in &details[shown] {
        message = format!(
            "{}: {}",
            message.trim_end_matches([':', ',']),
            detail.trim_end_matches(',')
        );
    }
    if kind.is_none() {
        // A message such as pydantic's is recognizable only as a whole.
        let whole = [&[lines[0].text.as_str()], &details[..details.len().min(2)]]
            .concat()
            .join(": ");
        if let Some(known) = classify(&whole) {
            return (whole, Some(known));
        }
    }
    (message, kind)
}

/// Returns whether a `KeyError` has a traceback that does not end in Python's `os.environ`.
fn is_dictionary_lookup(lines: &[Line], index: usize) -> bool {
    let mut frames = lines[..index]
        .iter()
        .rev()
        .take_while(|line| line.role == Role::Frame);
    let innermost = frames.find(|line| line.text.starts_with("File \""));
    lines[index].text.starts_with("KeyError: ")
        && innermost.is_some_and(|frame| {
            !frame.text.contains("<frozen os>") && !frame.text.contains("/os.py")
        })
}

/// Returns the earlier error that belongs to the same failure as the error at `index`.
fn chained(lines: &[Line], index: usize) -> Option<usize> {
    let previous = lines[..index]
        .iter()
        .rposition(|line| matches!(line.role, Role::Exception | Role::Error))?;
    let text = &lines[index].text;
    let is_inner = ["Caused by", "--->", "[cause]"]
        .iter()
        .any(|mark| text.starts_with(mark));
    let is_outer = lines[previous..index]
        .iter()
        .any(|line| CHAIN_MARKS.iter().any(|mark| line.text.starts_with(mark)));

    (is_inner || is_outer).then_some(previous)
}
