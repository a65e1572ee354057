//! Command-line flags that many commands share.

use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use optimus_api_types::v1::HazardName;
use optimus_common::{Name, Span};

use crate::project::Scope;
use crate::ui::output::ColorChoice;

/// Options accepted by every command.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Context (cluster) to use; overrides OPTIMUS_CONTEXT
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Print JSON; streams print one object per line
    #[arg(long, global = true)]
    pub json: bool,
    /// Show all table columns in full
    #[arg(long, global = true)]
    pub wide: bool,
    /// Do not report slow requests and waits
    #[arg(long, global = true)]
    pub quiet: bool,
    /// When to use colour: auto (default), always or never
    #[arg(
        long,
        global = true,
        value_name = "WHEN",
        default_value = "auto",
        hide_default_value = true,
        hide_possible_values = true
    )]
    pub color: ColorChoice,
    /// Accept these hazards of a held change
    #[arg(long, global = true, value_name = "HAZARD", value_delimiter = ',')]
    pub accept: Vec<HazardName>,
}

impl GlobalArgs {
    /// Prepares another run of this program with the same context, whose JSON output goes to a pipe.
    pub fn subprocess(&self) -> std::io::Result<tokio::process::Command> {
        // The link stays valid after an upgrade has replaced the file.
        let program = if cfg!(target_os = "linux") {
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        let mut command = tokio::process::Command::new(program);
        command
            .arg0("optimus")
            .args(["--json", "--quiet", "--color=never"])
            .args(self.context.iter().map(|name| format!("--context={name}")))
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        Ok(command)
    }
}

/// Default time a command waits for its change to take effect.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(30 * 60);

/// `--project` and `--env`
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ScopeArgs {
    /// Project of the workload
    #[arg(long, short = 'p', value_name = "PROJECT")]
    pub project: Option<Name>,
    /// Environment of the workload
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    pub environment: Option<Name>,
}

impl ScopeArgs {
    pub fn scope(&self) -> Scope {
        Scope {
            project: self.project.clone(),
            environment: self.environment.clone(),
        }
    }
}

/// `--no-wait` and `--timeout`
#[derive(Debug, Clone, Default, clap::Args)]
pub struct WaitArgs {
    /// Return as soon as the server accepts the request
    #[arg(long)]
    pub no_wait: bool,
    /// Maximum time to wait, such as 90s or 5m; on timeout the operation continues (exit code 7) [default: 30m]
    #[arg(long, value_name = "TIME", conflicts_with = "no_wait")]
    pub timeout: Option<Span>,
}

impl WaitArgs {
    /// Returns the time to wait, or `None` for `--no-wait`.
    pub fn limit(&self) -> Option<Duration> {
        (!self.no_wait).then(|| self.timeout.map_or(WAIT_DEFAULT, Span::as_duration))
    }
}
