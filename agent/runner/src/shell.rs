//! Finds the programs that a shell line runs, so that signals reach them.
//!
//! `/bin/sh -c LINE` often stays the parent of its program. It forwards no signal, and most signals kill it. The package
//! managers of Node.js run their scripts in such a shell, and exit with it.

use std::fs;

/// The `$0` of the script that runs a container's sidecars. Its loops become children of the main process.
pub const SIDECAR_SCRIPT_NAME: &str = "optimus";
/// The init processes of Docker and Podman, which forward signals to their first child.
const ENGINE_INITS: [&str; 2] = ["/sbin/docker-init", "/run/podman-init"];
const PACKAGE_MANAGERS: [&str; 5] = ["npm", "npm-cli", "npx", "pnpm", "yarn"];
/// Maximum number of processes examined. Any further ones are not signalled.
const PROCESSES_MAX: usize = 1024;

/// Returns the processes that get `signal` instead of the main process, or none if the main process gets it.
///
/// Programs with a handler are preferred, so that a reload does not kill the `tee` of `app | tee`.
pub fn signal_recipients(main: u32, signal: i32) -> Vec<u32> {
    let (with_handler, others): (Vec<u32>, Vec<u32>) = programs(main, signal)
        .into_iter()
        .partition(|&pid| is_in_mask(pid, "SigCgt:", signal));
    // Terminating only the current program would let the shell continue with its next command.
    let terminates = matches!(
        signal,
        libc::SIGTERM | libc::SIGINT | libc::SIGQUIT | libc::SIGKILL
    );
    if with_handler.is_empty() && !terminates {
        others
    } else {
        with_handler
    }
}

/// Whether a process ignores `signal`, and so does not shut down when it gets it.
pub fn ignores(pid: u32, signal: i32) -> bool {
    is_in_mask(pid, "SigIgn:", signal)
}

/// Returns the children of a wrapper shell and of its subshells, or none if `main` is not a wrapper.
fn programs(main: u32, signal: i32) -> Vec<u32> {
    let shell = match arguments(main).first() {
        Some(name) if ENGINE_INITS.contains(&name.as_str()) => children(main).first().copied(),
        _ => Some(main),
    };
    let mut queue = Vec::from_iter(shell.filter(|&pid| is_wrapper(pid, signal)));
    let mut found = Vec::new();
    for _ in 0..PROCESSES_MAX {
        let Some(pid) = queue.pop() else { break };
        if is_wrapper(pid, signal) {
            queue.extend(children(pid));
        } else if !is_sidecar_loop(pid) {
            found.push(pid);
        }
    }
    found
}

/// Whether a process is a package manager that runs a script, or is `sh -c LINE` and has no trap for `signal`.
fn is_wrapper(pid: u32, signal: i32) -> bool {
    let arguments = arguments(pid);
    if is_package_manager(&arguments) {
        // Some load the program into their own process.
        return !children(pid).is_empty();
    }
    let [name, flag, line] = arguments.as_slice() else {
        return false;
    };
    // Shells catch SIGINT even without a trap.
    let has_trap =
        is_in_mask(pid, "SigCgt:", signal) && (signal != libc::SIGINT || line.contains("trap "));
    name.rsplit('/').next() == Some("sh") && flag == "-c" && !has_trap
}

/// npm sets its title to `npm run NAME`. The others appear as `node /usr/bin/yarn NAME` or `node yarn-4.1.0.cjs NAME`.
fn is_package_manager(arguments: &[String]) -> bool {
    let words = arguments.iter().flat_map(|argument| argument.split(' '));
    let mut names = words.map(|word| word.rsplit('/').next().unwrap_or(word));
    let program = names.find(|name| *name != "node").unwrap_or_default();
    let stem = program.split('.').next().unwrap_or(program);
    let stem = stem.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-');
    PACKAGE_MANAGERS.contains(&stem)
}

fn is_sidecar_loop(pid: u32) -> bool {
    matches!(arguments(pid).as_slice(), [_, flag, _, name, ..] if flag == "-c" && name == SIDECAR_SCRIPT_NAME)
}

/// Whether a signal mask in the process's `status` file contains `signal`.
fn is_in_mask(pid: u32, field: &str, signal: i32) -> bool {
    read(pid, "status")
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix(field)?.trim(), 16).ok())
        .is_some_and(|mask| (1..=64).contains(&signal) && mask & (1 << (signal - 1)) != 0)
}

fn arguments(pid: u32) -> Vec<String> {
    let text = read(pid, "cmdline");
    text.split_terminator('\0').map(str::to_owned).collect()
}

/// Returns the children of a process's main thread, oldest first.
fn children(pid: u32) -> Vec<u32> {
    read(pid, &format!("task/{pid}/children"))
        .split_ascii_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect()
}

/// Reads a file of a process. The result is empty if the process is gone.
fn read(pid: u32, file: &str) -> String {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_managers_are_recognized_by_their_title_or_script() {
        for (line, expected) in [
            ("npm run worker", true),
            ("node\0/usr/local/bin/yarn\0start", true),
            (
                "/usr/bin/node\0/app/.yarn/releases/yarn-4.1.0.cjs\0start",
                true,
            ),
            ("node\0/usr/lib/node_modules/pnpm/bin/pnpm.cjs\0start", true),
            ("node\0server.js\0npm", false),
            ("npm-proxy", false),
        ] {
            let arguments = Vec::from_iter(line.split('\0').map(str::to_owned));
            assert_eq!(is_package_manager(&arguments), expected, "{line:?}");
        }
    }
}
