//! Recognises a workload that runs `optimus serve --php`, which has needs of its own on a node.

use super::CommandLine;

/// Listed among the extensions of a PHP that has a FastCGI server. Distributions package it like an extension.
pub const PHP_FPM: &str = "fpm";
/// The attribute of a node whose `optimus serve` can run PHP.
pub const PHP_SITES_ATTRIBUTE: &str = "agent.php_sites";
/// The variable that passes the memory limit, in MiB, to the server.
pub const MEMORY_LIMIT_VARIABLE: &str = "OPTIMUS_MEMORY_LIMIT";

/// Returns whether a command runs `optimus serve --php`.
pub fn serves_php(run: &CommandLine) -> bool {
    server_arguments(run).is_some()
}

/// Returns what a command needs of PHP: [`PHP_FPM`] and the values of `--extension`, or nothing if it serves no PHP.
pub fn required_extensions(run: &CommandLine) -> Vec<&str> {
    let Some(arguments) = server_arguments(run) else {
        return vec![];
    };
    let options = arguments.windows(2).filter(|pair| pair[0] == "--extension");
    let names = options
        .map(|pair| pair[1])
        .filter(|name| is_extension_name(name));
    [PHP_FPM].into_iter().chain(names).collect()
}

/// Returns whether a PHP extension can have this name.
pub(super) fn is_extension_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    (1..=64).contains(&name.len()) && name.chars().all(is_plain)
}

fn server_arguments(run: &CommandLine) -> Option<Vec<&str>> {
    let texts = match run {
        CommandLine::Argv(words) => words.as_slice(),
        CommandLine::Shell(line) => std::slice::from_ref(line),
    };
    // The scheduler calls this for every node, so most commands must cost no allocation.
    if !texts.iter().any(|text| text.contains("--php")) {
        return None;
    }
    let words = texts
        .iter()
        .flat_map(|text| text.split([' ', '\n', ';', '&', '=', '\'', '"']));
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let start = words
        .windows(2)
        .position(|pair| pair == ["optimus", "serve"])?;
    Some(words.split_off(start)).filter(|arguments| arguments.contains(&"--php"))
}
