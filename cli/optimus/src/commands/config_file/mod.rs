//! `--config FILE` of `optimus server` and `optimus agent`.
//!
//! The file has no schema of its own. Each key becomes the flag of the same name and is added to the command line, so a
//! new flag has a key automatically, with the same validation.

mod files;
mod setting;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use optimus_common::join_token::Role;

pub use self::files::read_all;
pub use self::setting::Setting;
use optimus_cli::commands::parse;
use optimus_cli::ui::error::Failure;

use super::agent::{self, AgentConfig};
use super::server::{self, ServerConfig};

/// The directory of the files that the systemd units pass to `--config`.
pub const SYSTEM_DIR: &str = "/etc/optimus";
/// The parent of the data directories that the systemd units use by default.
const SYSTEM_DATA_DIR: &str = "/var/lib/optimus";
/// The clap ID of `--config`.
pub const CONFIG_ARG: &str = "config_file";

/// Returns the configuration file that the systemd unit of a role reads.
pub fn system_file(role: Role) -> PathBuf {
    Path::new(SYSTEM_DIR).join(format!("{role}.toml"))
}

/// Returns the configuration of the server's systemd unit, or the defaults if none is installed. Reads no secrets.
pub fn effective_server() -> Result<ServerConfig, Failure> {
    effective(Role::Server, server::Args::without_secrets)
}

/// Returns the configuration of the agent's systemd unit, or the defaults if none is installed. Reads no secrets.
pub fn effective_agent() -> Result<AgentConfig, Failure> {
    effective(Role::Agent, agent::Args::without_secrets)
}

/// Returns the data directory of a role's systemd unit. Unlike the whole configuration, it is known before `optimus setup`
/// has supplied the required keys.
pub fn system_data_dir(role: Role) -> Result<PathBuf, Failure> {
    let settings = load(&definition(role), &system_file(role))?;
    let argument = settings
        .iter()
        .filter(|setting| setting.key == "data_dir")
        .flat_map(|setting| &setting.arguments)
        .next();
    let configured = argument.and_then(|argument| argument.to_str()?.strip_prefix("--data-dir="));
    Ok(configured.map_or_else(
        || Path::new(SYSTEM_DATA_DIR).join(role.to_string()),
        PathBuf::from,
    ))
}

fn effective<A: FromArgMatches, C>(
    role: Role,
    resolve: fn(A) -> Result<C, Failure>,
) -> Result<C, Failure> {
    let file = system_file(role);
    resolve_file(
        role,
        Some(file.as_path()).filter(|file| !matches!(file.try_exists(), Ok(false))),
        resolve,
    )
}

/// Resolves the configuration that a systemd unit gets from `file` alone.
fn resolve_file<A: FromArgMatches, C>(
    role: Role,
    file: Option<&Path>,
    resolve: fn(A) -> Result<C, Failure>,
) -> Result<C, Failure> {
    // The unit does not see the caller's environment variables.
    let command = definition(role).mut_args(|arg| arg.env(None::<&str>));
    let settings = file
        .map(|file| load(&command, file))
        .transpose()?
        .unwrap_or_default();
    let mut words = vec![OsString::from("optimus")];
    words.extend(arguments(&settings));
    if file.is_some() && !settings.iter().any(|setting| setting.key == "data_dir") {
        words.push(format!("--data-dir={SYSTEM_DATA_DIR}/{role}").into());
    }
    let args = command
        .clone()
        .try_get_matches_from(words)
        .and_then(|matches| A::from_arg_matches(&matches))
        .map_err(|error| {
            missing_key(&command, &settings, &error).unwrap_or_else(|| {
                Failure::usage(format!("invalid {role} configuration")).because(error.to_string())
            })
        })?;
    resolve(args).map_err(|failure| add_origins(failure, &settings))
}

/// Adds the keys of the file named by `--config` to a command line, except those that a flag or an environment variable
/// overrides. Returns the added settings. Errors in the command line itself are left for its parser to report.
pub fn apply(words: &mut Vec<OsString>) -> Result<Vec<Setting>, Failure> {
    if !words
        .iter()
        .any(|word| word.as_encoded_bytes().starts_with(b"--config"))
    {
        return Ok(Vec::new());
    }
    // A flag may require another one that only the file sets, so this first pass ignores errors.
    let Ok(matches) = parse::command()
        .ignore_errors(true)
        .try_get_matches_from(words.iter())
    else {
        return Ok(Vec::new());
    };
    let (role, given) = match matches.subcommand() {
        Some(("server", given)) => (Role::Server, Some(given)),
        Some(("agent", given)) => (Role::Agent, Some(given)),
        Some(("cluster", cluster)) => (
            Role::Server,
            cluster
                .subcommand()
                .filter(|(name, _)| *name == "join")
                .map(|(_, given)| given),
        ),
        _ => return Ok(Vec::new()),
    };
    let Some((given, file)) =
        given.and_then(|given| Some((given, given.get_one::<PathBuf>(CONFIG_ARG)?)))
    else {
        return Ok(Vec::new());
    };
    let command = definition(role);
    let mut settings = load(&command, file)?;
    settings.retain(|setting| !is_overridden(&command, &setting.arg, given));
    let end = words
        .iter()
        .position(|word| word == "--")
        .unwrap_or(words.len());
    words.splice(end..end, arguments(&settings));
    match parse::parse(words.iter())
        .err()
        .and_then(|error| missing_key(&command, &settings, &error))
    {
        Some(failure) => Err(failure),
        None => Ok(settings),
    }
}

/// Names the file and key behind each flag that a failure mentions.
pub fn add_origins(failure: Failure, settings: &[Setting]) -> Failure {
    let summary = failure.summary.clone();
    let mentioned = settings
        .iter()
        .filter(|setting| summary.split(' ').any(|word| word == setting.flag()));
    mentioned.fold(failure, |failure, setting| {
        failure.because(format!(
            "{} is set by `{}` in {}",
            setting.flag(),
            setting.key,
            setting.file.display()
        ))
    })
}

/// Returns the flags of a role, without the global options.
fn definition(role: Role) -> Command {
    match role {
        Role::Server => server::Args::augment_args(Command::new("server")),
        Role::Agent => agent::Args::augment_args(Command::new("agent")),
    }
}

/// Validates every key of a file and its drop-ins, and returns the last value of each.
fn load(command: &Command, file: &Path) -> Result<Vec<Setting>, Failure> {
    let mut merged = BTreeMap::new();
    for (path, table) in read_all(file)? {
        for (key, value) in &table {
            merged.insert(key.clone(), Setting::new(command, &path, key, value)?);
        }
    }
    let settings: Vec<Setting> = merged
        .into_values()
        .filter(|setting| !setting.arguments.is_empty())
        .collect();
    for (at, a) in settings.iter().enumerate() {
        if let Some(b) = settings[..at]
            .iter()
            .find(|b| are_alternatives(command, &a.arg, &b.arg))
        {
            let summary = format!(
                "`{}` in {} conflicts with `{}` in {}",
                a.key,
                a.file.display(),
                b.key,
                b.file.display()
            );
            return Err(Failure::usage(summary).hint("remove one of the two keys"));
        }
    }
    Ok(settings)
}

fn arguments(settings: &[Setting]) -> Vec<OsString> {
    settings
        .iter()
        .flat_map(|setting| setting.arguments.clone())
        .collect()
}

/// Returns whether two flags conflict, or are two sources of one value like `--join` and `--join-file`.
fn are_alternatives(command: &Command, a: &Arg, b: &Arg) -> bool {
    let excludes = |a: &Arg, b: &Arg| {
        command
            .get_arg_conflicts_with(a)
            .iter()
            .any(|other| other.get_id() == b.get_id())
            || (b.get_long().is_some()
                && a.get_long().and_then(|long| long.strip_suffix("-file")) == b.get_long())
    };
    excludes(a, b) || excludes(b, a)
}

fn is_overridden(command: &Command, arg: &Arg, given: &ArgMatches) -> bool {
    let is_given = |id: &str| match given.value_source(id) {
        Some(ValueSource::CommandLine) => true,
        // Compose files and units often define a variable and leave it empty.
        Some(ValueSource::EnvVariable) => given
            .get_raw(id)
            .is_some_and(|mut values| values.any(|value| !value.is_empty())),
        _ => false,
    };
    let mut overriding = command
        .get_arguments()
        .filter(|other| other.get_id() == arg.get_id() || are_alternatives(command, arg, other));
    overriding.any(|other| is_given(other.get_id().as_str()))
}

/// Explains an error about a missing flag, if a key requires that flag. clap does not expose its requirements, so each
/// key is parsed alone to find them.
fn missing_key(command: &Command, settings: &[Setting], error: &clap::Error) -> Option<Failure> {
    let missing = missing_flags(error);
    settings.iter().find_map(|setting| {
        let alone = command
            .clone()
            .no_binary_name(true)
            .try_get_matches_from(&setting.arguments)
            .err()?;
        let key = missing_flags(&alone)
            .into_iter()
            .find(|flag| missing.contains(flag))?
            .replace('-', "_");
        let failure = Failure::usage(format!(
            "`{}` in {} requires `{key}`",
            setting.key,
            setting.file.display()
        ));
        Some(failure.hint(format!("set `{key}`, or remove `{}`", setting.key)))
    })
}

/// Returns the names, without dashes in front, of the flags that an error reports as missing.
fn missing_flags(error: &clap::Error) -> Vec<String> {
    match (error.kind(), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::MissingRequiredArgument, Some(ContextValue::Strings(usages))) => usages
            .iter()
            .filter_map(|usage| usage.strip_prefix("--")?.split(' ').next())
            .map(str::to_owned)
            .collect(),
        _ => Vec::new(),
    }
}
