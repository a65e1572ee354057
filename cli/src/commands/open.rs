//! `optimus open`: opens a service or the console in a browser.

use std::process::Stdio;
use std::time::Duration;

use optimus_api_types::v1::Workload;
use optimus_common::spec::Kind;
use reqwest::Url;

use super::console;
use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::endpoints;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus open web             # Open the URL of web
  optimus open web --console   # Open its page in the console
  optimus open                 # Open the console
  curl \"$(optimus open web --print)\"

The browser is the program in BROWSER, or else the system's default.";

/// Time to wait for the launcher to fail. A browser that is started directly keeps running.
const LAUNCH_WAIT: Duration = Duration::from_secs(3);
const LAUNCHER: &str = if cfg!(target_os = "macos") {
    "open"
} else {
    "xdg-open"
};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// `web`, `env/web` or `project/env/web` [default: the console's overview]
    workload: Option<String>,
    /// Open the workload's page in the console
    #[arg(long)]
    console: bool,
    /// Only print the URL
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let text = match &args.workload {
        Some(name) => Box::pin(workload_url(&session, name, args.console)).await?,
        None => console::public_url(&session).await,
    };
    // A launcher would also open files and run the handlers of other schemes.
    let url = Url::parse(&text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| {
            Failure::new(
                Exit::Failed,
                format!("`{}` is not a web address", escape_control(&text)),
            )
        })?;
    if terminal.json {
        return Ok(terminal.json_document(&serde_json::json!({ "url": text }))?);
    }
    terminal.line(&escape_control(&text))?;
    if args.print {
        Ok(())
    } else {
        launch(&url).await
    }
}

async fn workload_url(session: &Session, name: &str, in_console: bool) -> Result<String, Failure> {
    let client = &session.client;
    let key = target::resolve_to_read(client, name, &session.scope, &session.defaults)
        .await?
        .key;
    let headline = format!("cannot open {key}");
    let workload = client
        .get::<Workload>(&target::path(&key), &[], &headline)
        .await?
        .value;
    if in_console {
        let page = if workload.spec.kind == Kind::Job {
            "jobs"
        } else {
            "services"
        };
        return Ok(format!(
            "{}/{page}/{key}",
            console::public_url(session).await
        ));
    }
    if let Some(warning) = &workload.url_warning {
        session
            .terminal
            .note(&format!("warning: {}", escape_control(warning)));
    }
    let url = endpoints::public(&workload)
        .into_iter()
        .find(|url| !url.contains('*') && !endpoints::are_cluster_only(&workload));
    url.ok_or_else(|| {
        Failure::new(Exit::Conflict, headline)
            .because("it has no URL, and no ready replica with a public port")
            .hint(format!("add a domain with `optimus domains add HOST {key}`, or use `optimus open {key} --console`"))
    })
}

async fn launch(url: &Url) -> Result<(), Failure> {
    let browser = std::env::var("BROWSER")
        .ok()
        .filter(|name| !name.is_empty());
    let program = browser.as_deref().unwrap_or(LAUNCHER);
    let failed = |cause: String| {
        Failure::new(
            Exit::Failed,
            format!("cannot start a browser with `{program}`"),
        )
        .because(cause)
        .hint("set BROWSER to a program, or pass --print")
    };
    let mut child = tokio::process::Command::new(program)
        .arg(url.as_str())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| failed(error.to_string()))?;
    match tokio::time::timeout(LAUNCH_WAIT, child.wait()).await {
        Ok(Ok(status)) if !status.success() => Err(failed(status.to_string())),
        _ => Ok(()),
    }
}
