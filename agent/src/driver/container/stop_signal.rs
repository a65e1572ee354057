//! Parses the `STOPSIGNAL` of an image. Pure.

/// The first and last real-time signals, as engines number them whatever C library the agent uses.
const REALTIME_MIN: i32 = 34;
const REALTIME_MAX: i32 = 64;

const NAMES: [(&str, i32); 13] = [
    ("ABRT", libc::SIGABRT),
    ("ALRM", libc::SIGALRM),
    ("CONT", libc::SIGCONT),
    ("HUP", libc::SIGHUP),
    ("INT", libc::SIGINT),
    ("KILL", libc::SIGKILL),
    ("PIPE", libc::SIGPIPE),
    ("PWR", libc::SIGPWR),
    ("QUIT", libc::SIGQUIT),
    ("TERM", libc::SIGTERM),
    ("USR1", libc::SIGUSR1),
    ("USR2", libc::SIGUSR2),
    ("WINCH", libc::SIGWINCH),
];

/// Returns the number of a signal written as `SIGINT`, `INT`, `2` or `SIGRTMIN+3`.
pub fn parse(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let relative = |base: i32, offset: &str| {
        if offset.is_empty() {
            Some(base)
        } else {
            base.checked_add(offset.parse().ok()?)
        }
    };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(offset), _) => relative(REALTIME_MIN, offset),
        (_, Some(offset)) => relative(REALTIME_MAX, offset),
        _ => NAMES
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, number)| *number)
            .or_else(|| name.parse().ok()),
    };
    number.filter(|number| (1..=REALTIME_MAX).contains(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_numbers_and_realtime_signals_are_parsed() {
        assert_eq!(
            [
                "SIGINT",
                "quit",
                "2",
                "SIGWINCH",
                "SIGRTMIN+3",
                "RTMAX-1",
                "RTMIN"
            ]
            .map(parse),
            [2, 3, 2, 28, 37, 63, 34].map(Some)
        );
        assert_eq!(["", "0", "65", "SIGNONE", "RTMIN+99"].map(parse), [None; 5]);
    }
}
