//! The command line of `optimus pipelines`.

use optimus_api_types::v1::HazardName;
use optimus_common::{Name, Span};

use super::select::RunArg;
use crate::flags::WaitArgs;

pub const EXAMPLES: &str = "Examples:
  optimus pipelines                       # List the latest runs
  optimus pipelines follow                # Follow the latest run until it ends
  optimus pipelines logs 12 --stage test  # Show the logs of one stage
  optimus pipelines approve shop/12       # Let a waiting run continue";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    pub(super) what: Option<PipelinesCommand>,
    /// Project of the pipeline
    #[arg(long, short = 'p', value_name = "PROJECT", global = true)]
    pub(super) project: Option<Name>,
    /// List all retained runs, not only the latest 20
    #[arg(long, short)]
    pub(super) all: bool,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum PipelinesCommand {
    /// List runs, newest first
    #[command(
        after_help = "Examples:\n  optimus pipelines list -p shop --all",
        visible_alias = "ls"
    )]
    List {
        /// List all retained runs, not only the latest 20
        #[arg(long, short)]
        all: bool,
    },
    /// Show a run with its commit and stages
    #[command(after_help = "Examples:\n  optimus pipelines show 12")]
    Show {
        /// `12` or `project/12` [default: the latest run]
        run: Option<RunArg>,
    },
    /// Follow a run until it ends, and fail if the run fails
    #[command(after_help = "Examples:\n  optimus pipelines follow 12")]
    Follow {
        /// `12` or `project/12` [default: the latest run]
        run: Option<RunArg>,
        /// Maximum time to wait; on timeout the run continues (exit code 7) [default: 30m]
        #[arg(long, value_name = "TIME")]
        timeout: Option<Span>,
    },
    /// Show the logs of a run's stages, builds and jobs
    #[command(after_help = "Examples:\n  optimus pipelines logs 12 --stage test")]
    Logs {
        /// `12` or `project/12` [default: the latest run]
        run: Option<RunArg>,
        /// Show only this stage
        #[arg(long, value_name = "STAGE")]
        stage: Option<String>,
    },
    /// Start a run, and wait until it ends or needs approval
    #[command(
        after_help = "Examples:\n  optimus pipelines run\n  optimus pipelines run --tag v1.2 --no-wait"
    )]
    Run {
        /// Branch to run [default: the default branch]
        #[arg(long, value_name = "BRANCH")]
        branch: Option<String>,
        /// Tag to run
        #[arg(long, value_name = "TAG", conflicts_with = "branch")]
        tag: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Cancel a run, and abort the builds, jobs and deployments of its current stage
    #[command(after_help = "Examples:\n  optimus pipelines cancel 12 --reason 'wrong branch'")]
    Cancel {
        /// `12` or `project/12`
        run: RunArg,
        /// Reason to record with the run
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Retry a failed or cancelled run with the same commit
    #[command(
        after_help = "Examples:\n  optimus pipelines retry 12\n  optimus pipelines retry 12 --stage test"
    )]
    Retry {
        /// `12` or `project/12`
        run: RunArg,
        /// Stage to start from [default: the first that did not succeed]
        #[arg(long, value_name = "STAGE")]
        stage: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Approve the waiting stage of a run
    #[command(
        after_help = "Examples:\n  optimus pipelines approve 12 --reason 'checked on staging'"
    )]
    Approve {
        /// `12` or `project/12`
        run: RunArg,
        /// Fail unless this is the waiting stage
        #[arg(long, value_name = "STAGE")]
        stage: Option<String>,
        /// Reason to record with the approval
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Accept the hazards that hold a run
    #[command(after_help = "Examples:\n  optimus pipelines accept shop/12 lost-files")]
    Accept {
        /// `12` or `project/12`
        run: RunArg,
        /// The names of the hazards
        #[arg(required = true, value_name = "HAZARD", value_delimiter = ',')]
        hazards: Vec<HazardName>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the preview environments of pull requests
    #[command(after_help = "Examples:\n  optimus pipelines previews -p shop")]
    Previews,
}
