//! The parts of the command line that the binary supplies, because they need server or agent code.
//!
//! The command tree names every host command, so that a client-only build can explain why it lacks one. The binary
//! calls [`install`] once to give these commands their flags, which help, completion and man pages then include.

use std::ffi::OsString;
use std::sync::OnceLock;

use bytes::Bytes;
use clap::{Arg, ArgMatches, Command, FromArgMatches, value_parser};

static INSTALLED: OnceLock<Extension> = OnceLock::new();

#[derive(Debug, Clone, Copy)]
pub struct Extension {
    /// Adds the flags and examples to a host command, which it recognises by name.
    pub host_arguments: fn(Command) -> Command,
    /// Returns the OpenAPI document of API version 1.
    pub openapi_document: fn() -> Bytes,
}

/// Installs the binary's extension. Later calls have no effect.
pub fn install(extension: Extension) {
    INSTALLED.get_or_init(|| extension);
}

/// Returns the installed OpenAPI document.
pub(crate) fn openapi_document() -> Bytes {
    let extension = INSTALLED.get().expect("main installs the extension first");
    (extension.openapi_document)()
}

/// Makes a host command accept any arguments, so that a client-only build can fail with an explanation.
pub fn unavailable(command: Command) -> Command {
    let ignored = Arg::new("ignored")
        .hide(true)
        .num_args(0..)
        .trailing_var_arg(true)
        .allow_hyphen_values(true)
        .value_parser(value_parser!(OsString));
    command
        .arg(ignored)
        .after_help("This command is not available in a client-only build of optimus.")
}

/// The arguments of a host command, whose type only the binary knows.
#[derive(Debug)]
pub struct HostArgs(ArgMatches);

impl HostArgs {
    /// Converts the arguments to the type that declared them. Like all parsing, it exits on a usage error.
    pub fn into_typed<T: FromArgMatches>(mut self) -> T {
        T::from_arg_matches_mut(&mut self.0).unwrap_or_else(|error| error.exit())
    }
}

impl FromArgMatches for HostArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(HostArgs(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

impl clap::Args for HostArgs {
    fn augment_args(command: Command) -> Command {
        match INSTALLED.get() {
            Some(extension) => (extension.host_arguments)(command),
            None => unavailable(command),
        }
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
