//! Converts a key of a configuration file to command-line arguments.

use std::any::TypeId;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, Command};
use optimus_cli::ui::error::{Failure, closest_match};
use toml::Value;

use super::CONFIG_ARG;

/// Keys that belong in `node.toml`, which is easily confused with `agent.toml`.
const NODE_KEYS: [&str; 7] = [
    "pool", "labels", "reserved", "devices", "nvidia", "build", "backup",
];

/// One validated key of a configuration file.
#[derive(Debug, Clone)]
pub struct Setting {
    pub key: String,
    pub file: PathBuf,
    /// The flag that the key stands for.
    pub(super) arg: Arg,
    /// Empty for `false` and for an empty array.
    pub(super) arguments: Vec<OsString>,
}

/// Returns every key that `command` accepts, with its flag.
pub(super) fn keys(command: &Command) -> impl Iterator<Item = (String, &Arg)> {
    command
        .get_arguments()
        .filter(|arg| arg.get_id() != CONFIG_ARG)
        .filter_map(|arg| Some((arg.get_long()?.replace('-', "_"), arg)))
}

impl Setting {
    pub(super) fn new(
        command: &Command,
        file: &Path,
        key: &str,
        value: &Value,
    ) -> Result<Self, Failure> {
        let (_, arg) = keys(command)
            .find(|(known, _)| known == key)
            .ok_or_else(|| unknown_key(command, file, key))?;
        let invalid = |cause: String| {
            Failure::usage(format!("invalid value for `{key}` in {}", file.display()))
                .because(cause)
        };
        let mut setting = Setting {
            key: key.to_owned(),
            file: file.to_owned(),
            arg: arg.clone(),
            arguments: Vec::new(),
        };
        let values = match (arg.get_action(), value) {
            (ArgAction::SetTrue, Value::Boolean(is_on)) => {
                setting
                    .arguments
                    .extend(is_on.then_some(OsString::from(setting.flag())));
                return Ok(setting);
            }
            (ArgAction::SetTrue, _) => {
                return Err(invalid("expected true or false, without quotes".into()));
            }
            (ArgAction::Append, Value::Array(values)) => values.as_slice(),
            (_, value) => std::slice::from_ref(value),
        };
        for value in values {
            let mut argument = OsString::from(format!("{}=", setting.flag()));
            argument.push(flag_value(arg, file, value).map_err(invalid)?);
            setting.arguments.push(argument);
        }
        Ok(setting)
    }

    pub(super) fn flag(&self) -> String {
        format!("--{}", self.arg.get_long().unwrap_or_default())
    }
}

/// Returns a value as it would be typed. A relative path is resolved against the directory of `file`.
fn flag_value(arg: &Arg, file: &Path, value: &Value) -> Result<OsString, String> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        other => {
            return Err(format!(
                "expected a string or an integer, but the type is {}",
                other.type_str()
            ));
        }
    };
    if text.is_empty() {
        return Err("the value is empty; remove the key to use its default".into());
    }
    validate(arg, &text)?;
    let is_path = arg.get_value_parser().type_id() == TypeId::of::<PathBuf>();
    Ok(if is_path {
        file.with_file_name("").join(text).into()
    } else {
        text.into()
    })
}

/// Runs the flag's own parser on one value, so that an error can be attributed to its key.
fn validate(arg: &Arg, text: &str) -> Result<(), String> {
    let probe =
        Command::new("value").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    let parsed = probe.try_get_matches_from(["value", "--", text].map(OsStr::new));
    parsed.map(drop).map_err(|error| {
        format!(
            "`{text}`: {}",
            error
                .source()
                .map_or_else(|| error.kind().to_string(), ToString::to_string)
        )
    })
}

fn unknown_key(command: &Command, file: &Path, key: &str) -> Failure {
    let known: Vec<String> = keys(command).map(|(key, _)| key).collect();
    let hint = match closest_match(key, known.iter().map(String::as_str)) {
        _ if command.get_name() == "agent" && NODE_KEYS.contains(&key) => {
            format!("set `{key}` in node.toml in the agent's data directory")
        }
        Some(similar) => format!("did you mean `{similar}`?"),
        None => format!(
            "the keys are the flags of `optimus {}`: {}",
            command.get_name(),
            known.join(", ")
        ),
    };
    Failure::usage(format!("unknown key `{key}` in {}", file.display())).hint(hint)
}
