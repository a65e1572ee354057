//! Keeps the logs of a failed test in `target/test-logs/TEST`, because its temporary directory is deleted.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use optimus_runner::LOG_PREFIX;
use parking_lot::Mutex;

/// The number of bytes that are kept of one fixture's logs. Later files are left out.
const TOTAL_BYTES_MAX: u64 = 64 << 20;
/// Only the end of a longer log is kept.
const FILE_BYTES_MAX: u64 = 8 << 20;
/// The lines of each log that the test's output shows.
const TAIL_LINES: usize = 30;
/// The directories of workload data and dependencies, which can be large and have no logs of the test's processes.
const SKIPPED_DIRS: [&str; 5] = ["volumes", "artifacts", "backups", "kept-backups", "builds"];

/// The place where a fixture keeps its logs if the current test fails.
pub(crate) struct FailureLogs {
    dir: PathBuf,
}

impl FailureLogs {
    /// Deletes the logs that an earlier run of the current test has left.
    pub fn for_current_test() -> Self {
        static CLEANED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
        let logs = optimus_test_support::profile_dir().with_file_name("test-logs");
        let test = std::env::var("NEXTEST_TEST_NAME")
            .ok()
            .or_else(|| std::thread::current().name().map(str::to_owned))
            .unwrap_or_else(|| "unnamed".to_owned());
        let dir = logs.join(test.replace("::", "."));
        // A test can start a fixture after another of its threads has failed.
        if CLEANED.lock().insert(dir.clone()) {
            let _ = fs::remove_dir_all(&dir); // it exists only after a failure
        }
        FailureLogs { dir }
    }

    /// Copies the logs in a fixture's directory, prints their last lines, and names the copy. It never panics, because
    /// it runs while a test unwinds.
    pub fn keep(&self, fixture: &Path) {
        let destination = self.dir.join(fixture_name(fixture));
        let logs = find_logs(fixture);
        for log in logs.iter().filter(|log| !is_replica_log(log)) {
            print_tail(log);
        }
        match copy_logs(fixture, &logs, &destination) {
            Ok(()) => eprintln!("---- the complete logs are in {}", destination.display()),
            Err(error) => eprintln!(
                "---- failed to keep all logs in {}: {error}",
                destination.display()
            ),
        }
    }
}

/// Returns the name of a temporary directory without the dot that hides it.
fn fixture_name(fixture: &Path) -> String {
    let name = fixture.file_name().unwrap_or_default().to_string_lossy();
    name.trim_start_matches('.').to_owned()
}

fn is_replica_log(path: &Path) -> bool {
    (path.file_name()).is_some_and(|name| name.to_string_lossy().starts_with(LOG_PREFIX))
}

/// Returns the logs below `root`. Those of replicas come last, so that they cannot displace those of servers and agents.
fn find_logs(root: &Path) -> Vec<PathBuf> {
    let mut logs = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else {
                continue;
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_log = name == "log" || name.ends_with(".log") || name.starts_with(LOG_PREFIX);
            if kind.is_dir() && !SKIPPED_DIRS.contains(&name.as_str()) {
                pending.push(entry.path());
            } else if kind.is_file() && is_log {
                logs.push(entry.path());
            }
        }
    }
    logs.sort_by_cached_key(|log| (is_replica_log(log), log.clone()));
    logs
}

/// Reads a log, or its end if it is too long. A log that has been deleted meanwhile is empty.
fn read_end(log: &Path) -> Vec<u8> {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        let start = file.metadata()?.len().saturating_sub(FILE_BYTES_MAX);
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    read().unwrap_or_default()
}

fn print_tail(log: &Path) {
    let bytes = read_end(log);
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    if !lines.is_empty() {
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        eprintln!("---- {} (last lines)\n{tail}", log.display());
    }
}

fn copy_logs(root: &Path, logs: &[PathBuf], destination: &Path) -> io::Result<()> {
    let mut total = 0;
    for log in logs {
        let bytes = read_end(log);
        total += bytes.len() as u64;
        if total > TOTAL_BYTES_MAX {
            return Err(io::Error::other(format!(
                "they exceed {TOTAL_BYTES_MAX} bytes"
            )));
        }
        let copy = destination.join(log.strip_prefix(root).map_err(io::Error::other)?);
        fs::create_dir_all(copy.parent().unwrap_or(destination))?;
        fs::write(copy, bytes)?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write(root: &Path, name: &str, content: &[u8]) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn logs_of_all_processes_are_kept_whole_and_other_files_are_not() {
        let [fixture, kept] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let logs = [
            "agent/proxy/proxy.log",
            "dev-0.log",
            "server-0/log",
            "agent/allocs/1/0/log.0",
        ];
        let text = "a line\n".repeat(2 * TAIL_LINES);
        for name in logs.iter().chain(&["root.key", "agent/volumes/app.log"]) {
            write(fixture.path(), name, text.as_bytes());
        }
        let dir = kept.path().to_owned();
        FailureLogs { dir }.keep(fixture.path());
        let copy = kept.path().join(fixture_name(fixture.path()));
        assert_eq!(find_logs(&copy), logs.map(|name| copy.join(name)));
        for name in logs {
            assert_eq!(fs::read_to_string(copy.join(name)).unwrap(), text);
        }
        assert!(!copy.join("root.key").exists() && !copy.join("agent/volumes").exists());
    }

    #[test]
    fn only_the_end_of_an_oversized_log_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![b'x'; FILE_BYTES_MAX as usize];
        content.extend(b"end");
        write(dir.path(), "log", &content);
        assert!(read_end(&dir.path().join("log")) == content[3..]);
    }
}
