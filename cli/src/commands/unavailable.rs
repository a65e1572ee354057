//! Stands in for the module of each command that a client-only build lacks, so that the command fails with an explanation.

pub const EXAMPLES: &str = "This command is not available in a client-only build of optimus.";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    ignored: Vec<std::ffi::OsString>,
}
