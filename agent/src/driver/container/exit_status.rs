//! Derives a container's exit reason from the engine's state and the agent's cgroup. Pure except for reading the
//! cgroup.

use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum as Status};
use optimus_common::reason::{Exit, Oom, Reason};
use optimus_common::time::{Span, Timestamp};
use optimus_common::units::Bytes;

use crate::isolation::ControlGroup;

/// Returns the exit reason, or `None` while the container runs. A container that was created but never started yields
/// [`Reason::ExitUnknown`].
pub fn exit_reason(
    found: &ContainerInspectResponse,
    group: Option<&ControlGroup>,
    limit: Bytes,
) -> Option<Reason> {
    let usage = group.and_then(|g| g.usage().ok());
    // cgroup v1 counts OOM kills only in the container's own cgroup, which is gone by now. v2 also counts them in the
    // parent.
    classify_exit(
        found,
        usage.map(|u| u.oom_kills),
        usage.map(|u| Bytes(u.memory_peak)),
        limit,
    )
}

fn classify_exit(
    found: &ContainerInspectResponse,
    kills: Option<u64>,
    peak: Option<Bytes>,
    limit: Bytes,
) -> Option<Reason> {
    let Some(state) = &found.state else {
        return Some(Reason::ExitUnknown {
            what: "the container engine reported no state for the container".to_owned(),
        });
    };
    match state.status {
        Some(Status::EXITED | Status::DEAD | Status::REMOVING) => {}
        Some(Status::CREATED) => {
            return Some(Reason::ExitUnknown {
                what: "the container was never started".to_owned(),
            });
        }
        _ => return None,
    }
    let at = parse_time(state.finished_at.as_deref()).unwrap_or(Timestamp(0));
    let started = parse_time(state.started_at.as_deref()).unwrap_or(at);
    let kills = kills
        .unwrap_or(0)
        .max(u64::from(state.oom_killed == Some(true)));
    let peak = peak.filter(|p| p.0 > 0).map_or(limit, |p| p.min(limit));
    let oom = (kills > 0).then_some(Oom {
        limit,
        peak,
        kills,
        by_host: false,
    });
    // The engine reports a signal as 128 + its number, which is also a valid exit code, so report the code unchanged.
    let code = state.exit_code.and_then(|code| i32::try_from(code).ok());
    let exit = Exit {
        code,
        signal: None,
        oom,
        at,
        ran_for: Span(at.0.saturating_sub(started.0)),
    };
    Some(match oom {
        // If only a child was OOM-killed and the main process exited with 0, the exit code wins.
        Some(oom) if code != Some(0) => Reason::OutOfMemory { exit, oom },
        _ => Reason::Exited { exit },
    })
}

/// Parses an engine timestamp. The engine uses year 1 for "never".
pub fn parse_time(text: Option<&str>) -> Option<Timestamp> {
    let at: jiff::Timestamp = text?.parse().ok()?;
    u64::try_from(at.as_millisecond())
        .ok()
        .filter(|ms| *ms > 0)
        .map(Timestamp)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bollard::models::ContainerState;

    use super::*;

    fn ended(code: i64, oom: bool, kills: Option<u64>) -> Option<Reason> {
        let state = ContainerState {
            status: Some(Status::EXITED),
            exit_code: Some(code),
            oom_killed: Some(oom),
            started_at: Some("2026-01-02T03:04:05.5Z".into()),
            finished_at: Some("2026-01-02T03:04:07.75Z".into()),
            ..ContainerState::default()
        };
        let found = ContainerInspectResponse {
            state: Some(state),
            ..ContainerInspectResponse::default()
        };
        classify_exit(&found, kills, Some(Bytes::mib(64)), Bytes::mib(32))
    }

    #[test]
    fn oom_kill_is_distinguished_from_exit_code_137() {
        let Some(Reason::Exited { exit }) = ended(137, false, Some(0)) else {
            panic!()
        };
        assert_eq!(
            (exit.code, exit.oom, exit.ran_for),
            (Some(137), None, Span(2250))
        );
        for (flag, kills) in [(true, None), (true, Some(0)), (false, Some(1))] {
            let Some(Reason::OutOfMemory { oom, .. }) = ended(137, flag, kills) else {
                panic!("{flag} {kills:?}")
            };
            assert_eq!(
                oom,
                Oom {
                    limit: Bytes::mib(32),
                    peak: Bytes::mib(32),
                    kills: 1,
                    by_host: false,
                }
            );
        }
        assert!(
            matches!(ended(0, true, None), Some(Reason::Exited { exit }) if exit.oom.is_some()),
            "an OOM-killed child must not override exit code 0"
        );
    }

    #[test]
    fn running_container_has_no_exit_reason() {
        for status in [Status::RUNNING, Status::PAUSED, Status::RESTARTING] {
            let state = ContainerState {
                status: Some(status),
                ..ContainerState::default()
            };
            let found = ContainerInspectResponse {
                state: Some(state),
                ..ContainerInspectResponse::default()
            };
            assert_eq!(classify_exit(&found, None, None, Bytes(1)), None);
        }
        assert_eq!(parse_time(Some("0001-01-01T00:00:00Z")), None);
    }
}
