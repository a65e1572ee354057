//! Reads the environment of a running process.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;

use procfs::process::Process;

use crate::wait_for;

/// Larger than any environment in the tests.
const ENVIRONMENT_MAX: usize = 256 * 1024;

/// Returns the variables of a process, or none if it has exited or belongs to another user.
///
/// The kernel reports an empty environment while a process executes a new program, so this waits until it has.
pub fn process_environment(pid: i32) -> BTreeMap<String, String> {
    let mut buffer = vec![0; ENVIRONMENT_MAX];
    let length = wait_for(&format_args!("process {pid} to finish its exec"), || {
        // One read, because an exec between two would cut the result short.
        let file = File::open(format!("/proc/{pid}/environ"));
        let length = file.and_then(|mut file| file.read(&mut buffer));
        let length = length.unwrap_or(0);
        (length > 0 || has_no_variables(pid)).then_some(length)
    });
    let text = String::from_utf8_lossy(&buffer[..length]);
    let pairs = text.split('\0').filter_map(|entry| entry.split_once('='));
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// An exec sets the start of the code after it has set up the environment. Zombies and kernel threads have no memory.
fn has_no_variables(pid: i32) -> bool {
    let stat = Process::new(pid).and_then(|process| process.stat()).ok();
    stat.is_none_or(|stat| {
        stat.vsize == 0 || (stat.startcode != 0 && stat.env_start == stat.env_end)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn environment_is_complete_during_an_exec() {
        let script = r#"exec /bin/sh -c "$SCRIPT""#;
        let mut child = Command::new("/bin/sh")
            .args(["-c", script])
            .env("SCRIPT", script)
            .spawn()
            .unwrap();
        let pid = child.id() as i32;
        let incomplete = (0..2000)
            .filter(|_| !process_environment(pid).contains_key("SCRIPT"))
            .count();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(incomplete, 0);
    }

    #[test]
    fn process_without_variables_does_not_block() {
        let mut command = Command::new("/bin/sleep");
        let mut child = command.arg("600").env_clear().spawn().unwrap();
        let pid = child.id() as i32;
        let is_empty = || process_environment(pid).is_empty();
        wait_for("the empty environment", || is_empty().then_some(()));
        child.kill().unwrap();
        assert!(is_empty());
        child.wait().unwrap();
        assert!(is_empty());
    }
}
