//! `optimus pick-jar`: a step of Java builds, where the executable jar is known only after the build.

use std::path::PathBuf;

use optimus_detect::jar;

use crate::ui::error::{Exit, Failure};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory that contains the built jars
    dir: PathBuf,
    /// Path to copy the executable jar to
    to: PathBuf,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let failed = |cause: String| {
        Failure::new(Exit::Failed, "cannot select the executable jar").because(cause)
    };
    let jar = jar::runnable(&args.dir).map_err(|error| {
        let failure = failed(error.to_string());
        match std::error::Error::source(&error) {
            Some(source) => failure.because(source.to_string()),
            None => failure.hint("specify the jar in optimus.toml: `run = \"java -jar FILE\"`"),
        }
    })?;
    std::fs::copy(&jar, &args.to)
        .map_err(|error| failed(format!("{}: {error}", args.to.display())))?;
    Ok(())
}
