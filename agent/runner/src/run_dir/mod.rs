//! The files in a run directory.

mod exit_record;
mod mask_file;
mod run_record;
mod start_file;

pub use exit_record::{ExitRecord, RunOutcome, Step};
pub use mask_file::MaskFile;
pub use run_record::RunRecord;
pub use start_file::{StartFile, User};

pub const START_FILE: &str = "start";
pub const RUN_FILE: &str = "run";
pub const EXIT_FILE: &str = "exit";
pub const LOCK_FILE: &str = "lock";
pub const SOCKET: &str = "sock";
/// A file that the container in [`StartFile::container`] mounts. Removing it prevents the container from starting.
pub const GATE_FILE: &str = "gate";
/// Log segments are named `log.0`, `log.1` and so on. Each line is `UNIX_MS O|E TEXT`.
pub const LOG_PREFIX: &str = "log.";
/// Maximum length of a log line. Longer lines are split.
pub const LINE_MAX: usize = 16 << 10;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip_and_truncation_does_not_panic() {
        let start = StartFile {
            alloc: "a".into(),
            attempt: 3,
            argv: vec![
                "sh".into(),
                "-c".into(),
                "echo \"a\nb\" = \u{e9}".into(),
                String::new(),
            ],
            container: Some("c".into()),
            before: vec![vec!["a".into(), "b c".into()], vec!["d".into()]],
            waits: 1,
            sidecars: vec![vec!["e".into(), "f g".into()]],
            env: vec![("A".into(), "x=y\n".into())],
            cwd: "/tmp".into(),
            user: Some(User {
                uid: 1,
                gid: 2,
                groups: vec![3, 4],
            }),
            cgroup_procs: vec!["/a/cgroup.procs".into(), "/b/cgroup.procs".into()],
            cgroup_kill: None,
            cgroup_freezer: Some("/f".into()),
            oom_file: Some("/o".into()),
            peak_file: None,
            memory_limit: Some(7),
            oom_score_adj: 400,
            log_segment: 1,
            log_segments: 2,
            nofile: Some(9),
            umask: 0o27,
            binds: vec![
                ("/srv/volumes/a b".into(), "/data".into()),
                ("/x".into(), "/y".into()),
            ],
            seccomp: vec![vec![1, u64::MAX], vec![0]],
            restrict_writes: true,
            writable: vec!["/w".into()],
            capabilities: Some(1 << 40),
            allow_new_privs: true,
            cgroup_enter: vec!["/reserved/cgroup.procs".into()],
            log_age_ms: Some(8),
            log_masks: vec!["token".into()],
            lease_until_ms: Some(10),
            lock_files: vec!["/srv/volumes/data.lock".into(), "/l".into()],
        };
        let bytes = start.encode();
        assert_eq!(StartFile::decode(&bytes).unwrap(), start);
        for cut in 0..bytes.len() {
            let _ = StartFile::decode(&bytes[..cut]); // no panic
        }
        let run = RunRecord {
            attempt: 1,
            pid: 2,
            start_time: 3,
            runner_pid: 4,
            runner_start_time: 5,
            boot_id: "b".into(),
            started_at_ms: 6,
        };
        assert_eq!(RunRecord::decode(&run.encode()).unwrap(), run);
        for end in [
            RunOutcome::Exited {
                code: Some(3),
                signal: None,
                oom_kills: 0,
                peak: Some(1),
                limit: None,
                ran_for_ms: 9,
            },
            RunOutcome::Exited {
                code: None,
                signal: Some(9),
                oom_kills: 2,
                peak: None,
                limit: Some(5),
                ran_for_ms: 0,
            },
            RunOutcome::NotStarted {
                step: Step::Exec,
                errno: 2,
                detail: "no-such".into(),
            },
        ] {
            let exit = ExitRecord {
                attempt: 1,
                ended_at_ms: 2,
                end,
                dropped_lines: 3,
                lease_over: true,
            };
            assert_eq!(ExitRecord::decode(&exit.encode()).unwrap(), exit);
        }
    }
}
