//! Checks the search for the last error against the output of failing programs.

use super::last_error;

#[test]
fn last_error_is_found_in_the_output_of_each_runtime() {
    for case in include_str!("cases.txt").split("\n=== ").skip(1) {
        let lines: Vec<&str> = case.lines().collect();
        let (expected, part) = lines[0].split_once(" |").expect("a header");
        let (found, message) = match last_error(&lines[1..], true) {
            None => ("None".to_owned(), String::new()),
            Some(error) if error.was_survived => ("Survived".to_owned(), error.message),
            Some(error) if error.is_unmarked => ("Unmarked".to_owned(), error.message),
            Some(error) => (
                error
                    .kind
                    .map_or("Other".to_owned(), |kind| format!("{kind:?}")),
                error.message,
            ),
        };
        assert!(
            found == expected && message.contains(part.trim()),
            "found {found} | {message} in {case}"
        );
    }
}

#[test]
fn colors_are_removed() {
    let error = last_error(&["\x1b[31mERROR\x1b[0m no license\x1b"], false);
    assert_eq!(
        error.map(|error| error.message).as_deref(),
        Some("ERROR no license")
    );
}

#[test]
fn last_message_of_a_running_program_counts_only_if_its_worker_has_failed() {
    let message = "Schema version 12 is newer than this build (11)";
    let exit = "[2026-12-30 12:05:20 +0000] [20830] [ERROR] Worker (pid:20831) exited with code 1.";
    assert_eq!(last_error(&[message], false), None);
    assert_eq!(
        last_error(&[message, "backup exited with code 0"], false),
        None
    );
    assert!(last_error(&[message, exit], false).is_some_and(|error| error.message == message));
}
