//! Errors that span several lines, and errors without a trace.

use optimus_log_text::exceptions::{error_line, trace_length};
use optimus_log_text::{Kind, Level, LevelCounter};

const CHAINED: &str = "Traceback (most recent call last):
  File \"/app/a.py\", line 3, in load
    return prices[name]
KeyError: 'tea'

During handling of the above exception, another exception occurred:

Traceback (most recent call last):
  File \"/app/a.py\", line 5, in load
    raise ValueError(name)
ValueError: tea";

#[test]
fn chained_exception_counts_once() {
    let errors = |text: &str| {
        let mut counter = LevelCounter::default();
        let levels = text.lines().map(|line| counter.next(Kind::Output, line));
        levels.filter(|level| *level >= Some(Level::Error)).count()
    };
    assert_eq!(errors(&format!("ERROR:app:Request failed\n{CHAINED}")), 1);
    assert_eq!(errors(&format!("{CHAINED}\n{CHAINED}")), 2);
    assert_eq!(
        errors("ERROR one\nERROR two\nTypeError: a\n    at f (a.js:1:1)\nTypeError: b"),
        3
    );
}

#[test]
fn trace_ends_before_unrelated_output() {
    let following = CHAINED.lines().skip(1).chain(["listening", "INFO started"]);
    assert_eq!(
        trace_length("Traceback (most recent call last):", following),
        10
    );
    assert_eq!(trace_length("ERROR no trace", ["  indented"]), 0);
}

#[test]
fn error_lines_are_grouped_by_their_constant_words() {
    let group = |text| error_line(text, || ()).map(|found| (found.fingerprint, found.message));
    let (first, message) = group("2027-01-04 10:00:01 ERROR Could not send receipt 17").unwrap();
    assert_eq!(message, "Could not send receipt 17");
    assert_eq!(
        group(r#"{"level":"error","msg":"Could not send receipt 18"}"#)
            .unwrap()
            .0,
        first
    );
    assert_ne!(group("ERROR Could not charge card 17").unwrap().0, first);
    assert_eq!(group("INFO Could not send receipt 17"), None);
}
