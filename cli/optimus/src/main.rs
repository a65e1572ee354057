//! The `optimus` binary: the client of `optimus_cli`, and the commands that run a server, an agent or a proxy.
//!
//! Only the default `host` feature links those programs. Without it, the binary is a client.

#![allow(
    clippy::result_large_err,
    reason = "a command fails at most once, so the size of its error does not matter"
)]

#[cfg(feature = "host")]
mod bootstrap;
#[cfg(feature = "host")]
mod commands;
#[cfg(feature = "host")]
mod console;
#[cfg(feature = "host")]
mod daemon;
#[cfg(feature = "host")]
mod host;
#[cfg(feature = "host")]
#[cfg(test)]
mod reference;
#[cfg(feature = "host")]
mod uploaded;

use std::process::ExitCode;

use optimus_cli::commands::parse::parse;
use optimus_cli::ui;
use optimus_cli::ui::error::Exit;
use optimus_cli::ui::output::Terminal;
use rustix::process::{Resource, Rlimit, setrlimit};

fn main() -> ExitCode {
    // Disable core dumps: this process handles keys and secrets. Lowering a limit always succeeds.
    let none = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    let lowered = setrlimit(Resource::Core, none);
    debug_assert!(lowered.is_ok(), "lowering a limit needs no privilege");
    #[cfg(feature = "host")]
    commands::install();
    #[cfg(not(feature = "host"))]
    optimus_cli::extension::install(optimus_cli::extension::Extension {
        host_arguments: optimus_cli::extension::unavailable,
        openapi_document: || include_bytes!("../../../docs/reference/openapi-v1.json")[..].into(),
    });
    let words: Vec<_> = std::env::args_os().collect();
    #[cfg(feature = "host")]
    let mut words = words;
    #[cfg(feature = "host")]
    let settings = match commands::config_file::apply(&mut words) {
        Ok(settings) => settings,
        Err(failure) => {
            failure.print(&Terminal::detect(ui::output::ColorChoice::Auto, false));
            return ExitCode::from(failure.status());
        }
    };
    let cli = parse(words).unwrap_or_else(|error| error.exit());
    // rustls panics without a crypto provider, so install one before anything connects.
    optimus_host::tls::install_provider();
    let mut terminal = Terminal::detect(cli.global.color, cli.global.json);
    terminal.wide = cli.global.wide;
    if !cli.global.quiet {
        ui::wait::enable_notices(terminal);
    }
    #[cfg(feature = "host")]
    let result = host::run(cli.global, cli.verb, terminal)
        .map_err(|failure| commands::config_file::add_origins(failure, &settings));
    #[cfg(not(feature = "host"))]
    let result = optimus_cli::run(cli.global, cli.verb, terminal);
    let exit = match result {
        Ok(()) => Exit::Ok as u8,
        Err(failure) => {
            failure.print(&terminal);
            failure.status()
        }
    };
    ExitCode::from(exit)
}
