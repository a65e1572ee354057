//! Scripts that define the behavior of mock allocations, for tests, demos and simulated agents.
//!
//! The script is the `MOCK` variable of the spec's environment. It lists directives in any order:
//!
//! | directive | meaning |
//! |---|---|
//! | `start=200ms` | time to start |
//! | `ready=1s`, `ready=never` | time from start to ready (simulated agents only; a real agent runs the health check) |
//! | `crash=5s` | exits this long after each start |
//! | `code=3` | exit code of a crash; 1 by default |
//! | `crashes=2` | crashes only this many times, then stays up |
//! | `fail` | fails to start on every node |
//! | `stop=500ms`, `stop=never` | time to exit after a stop request; `never` exits only when killed |
//!
//! With an empty script, the allocation starts and stops immediately.

use std::time::Duration;

use optimus_common::Span;
use optimus_common::spec::WorkloadSpec;

/// Environment variable that holds the script.
pub const VARIABLE: &str = "MOCK";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Script {
    pub start: Duration,
    /// `None` means never ready.
    pub ready: Option<Duration>,
    pub crash: Option<Duration>,
    pub code: i32,
    /// `None` means that every run crashes.
    pub crashes: Option<u32>,
    pub fail: bool,
    /// `None` means that the run exits only when killed.
    pub stop: Option<Duration>,
}

impl Default for Script {
    fn default() -> Self {
        Script {
            start: Duration::ZERO,
            ready: Some(Duration::ZERO),
            crash: None,
            code: 1,
            crashes: None,
            fail: false,
            stop: Some(Duration::ZERO),
        }
    }
}

/// An invalid directive in a script.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid mock script directive `{word}`")]
pub struct ScriptError {
    pub word: String,
}

impl Script {
    pub fn parse(text: &str) -> Result<Self, ScriptError> {
        let mut script = Script::default();
        for word in text.split_whitespace() {
            let invalid = || ScriptError {
                word: word.to_owned(),
            };
            let span = |value: &str| {
                value
                    .parse::<Span>()
                    .map(Span::as_duration)
                    .map_err(|_| invalid())
            };
            let or_never = |value: &str| {
                if value == "never" {
                    Ok(None)
                } else {
                    span(value).map(Some)
                }
            };
            match word.split_once('=') {
                Some(("start", value)) => script.start = span(value)?,
                Some(("ready", value)) => script.ready = or_never(value)?,
                Some(("crash", value)) => script.crash = Some(span(value)?),
                Some(("code", value)) => script.code = value.parse().map_err(|_| invalid())?,
                Some(("crashes", value)) => {
                    script.crashes = Some(value.parse().map_err(|_| invalid())?)
                }
                Some(("stop", value)) => script.stop = or_never(value)?,
                None if word == "fail" => script.fail = true,
                _ => return Err(invalid()),
            }
        }
        Ok(script)
    }

    /// Parses the script of a spec. Defaults to a well-behaved allocation.
    pub fn from_spec(spec: &WorkloadSpec) -> Result<Self, ScriptError> {
        spec.env
            .get(VARIABLE)
            .map_or_else(|| Ok(Script::default()), |text| Script::parse(text))
    }

    /// Returns how long an attempt (numbered from 0) runs before it crashes, or `None` if it runs until stopped.
    pub fn crash_after(&self, attempt: u32) -> Option<Duration> {
        self.crash
            .filter(|_| self.crashes.is_none_or(|times| attempt < times))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_directives_and_rejects_others() {
        let script =
            Script::parse("start=200ms ready=never crash=5s code=3 crashes=2 fail stop=never")
                .unwrap();
        let expected = Script {
            start: Duration::from_millis(200),
            ready: None,
            crash: Some(Duration::from_secs(5)),
            code: 3,
            crashes: Some(2),
            fail: true,
            stop: None,
        };
        assert_eq!(script, expected);
        assert_eq!(
            [script.crash_after(1), script.crash_after(2)],
            [Some(Duration::from_secs(5)), None]
        );
        assert_eq!(Script::parse("  ").unwrap(), Script::default());
        for bad in ["start", "start=soon", "fail=1", "code=x", "crash=never"] {
            assert_eq!(Script::parse(bad).unwrap_err().word, bad);
        }
    }
}
