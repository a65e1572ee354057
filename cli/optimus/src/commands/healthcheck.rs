//! `optimus healthcheck`: queries the local server's readiness or liveness, for container images that have no curl.

use std::net::{Ipv4Addr, SocketAddr};

use optimus_cli::commands::address::Address;
use optimus_cli::ui::error::{Exit, Failure};

use super::config_file;
use super::doctor::probe::{self, API_PORT};

pub const EXAMPLES: &str = "Examples:
  optimus healthcheck         # Exit 0 if the server is up and has a leader
  optimus healthcheck --live  # Exit 0 if the server process responds
  optimus healthcheck --api 127.0.0.1:8600";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Address of the API, as HOST[:PORT] [default: api_listen in /etc/optimus/server.toml, else 127.0.0.1:7600]
    #[arg(long, value_name = "ADDRESS", value_parser = parse_address)]
    api: Option<String>,
    /// Query /healthz instead of /readyz, so that a server without a leader passes
    #[arg(long)]
    live: bool,
}

fn parse_address(text: &str) -> Result<String, String> {
    Ok(text
        .trim_start_matches("https://")
        .trim_end_matches('/')
        .parse::<Address>()?
        .with_default_port(API_PORT))
}

/// Every failure has exit code 1, which is the only one that Docker defines for an unhealthy container.
pub async fn run(args: &Args) -> Result<(), Failure> {
    let (path, state) = if args.live {
        ("/healthz", "alive")
    } else {
        ("/readyz", "ready")
    };
    let (address, config_error) = match &args.api {
        Some(address) => (address.clone(), None),
        None => match config_file::effective_server() {
            Ok(config) => (probe::connectable(config.api_listen).to_string(), None),
            // The check must also work for users who cannot read the configuration.
            Err(failure) => (
                SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT)).to_string(),
                Some(failure.summary),
            ),
        },
    };
    let failure = Failure::new(
        Exit::Failed,
        format!("the server at {address} is not {state}"),
    );
    match probe::get(&format!("https://{address}{path}"))
        .await
        .map(|response| response.status)
    {
        Ok(200) => {
            println!("{state}");
            Ok(())
        }
        Ok(503) => Err(failure
            .because(format!("{path} returned 503: the cluster has no leader"))
            .hint("start a majority of the servers")),
        Ok(status) => Err(failure.because(format!("{path} returned {status}"))),
        Err(cause) => Err(config_error
            .into_iter()
            .fold(failure.because(cause), Failure::because)
            .hint("check that the server is running, or pass its address with --api")),
    }
}
