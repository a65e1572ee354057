//! `optimus notifications`: manages the receivers to which alerts are delivered.

use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use optimus_api_types::notifications::{
    Receiver, ReceiverKind, ReceiverRequest, ReceiverRoute, ReceiverSettings, ReceiverTestResult,
    ReceiverTopics,
};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::alert::Severity;
use optimus_common::model::alerts::Announcement;
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Span};
use zeroize::Zeroizing;

use super::login::read_password;
use super::webhooks::{format_delivery_status, format_errors, generate_signing_secret};
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::local_time;
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus notifications                        # List receivers and their delivery status
  optimus notifications add chat --kind slack  # Send alerts to a chat; prompts for the URL
  optimus notifications test chat              # Send a test notification";

const ADD_EXAMPLES: &str = "Examples:
  optimus notifications add shop --kind discord --project shop --env prod
  optimus notifications add team --kind slack --announce deploys,errors
  optimus notifications add ops --kind email --from optimus@example.com --to ops@example.com
  optimus notifications add pager --kind alertmanager --min-severity critical
  optimus notifications add watchdog --kind heartbeat --interval 1m";

const PATH: &str = "/v1/notification-receivers";

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<NotificationsCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum NotificationsCommand {
    /// List receivers and their delivery status
    Ls,
    /// Show a receiver and its delivery status
    #[command(after_help = "Examples:\n  optimus notifications show chat")]
    Show { name: Name },
    /// Add or replace a receiver; its URL is prompted for, or read from the first line of standard input
    #[command(after_help = ADD_EXAMPLES)]
    Add(Box<AddArgs>),
    /// Send a test notification and report whether it was accepted
    #[command(after_help = "Examples:\n  optimus notifications test chat")]
    Test { name: Name },
    /// Remove a receiver
    #[command(after_help = "Examples:\n  optimus notifications rm chat")]
    Rm {
        name: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct AddArgs {
    name: Name,
    /// Kind of receiver; `slack` also suits Mattermost, Google Chat and Rocket.Chat
    #[arg(long, value_name = "KIND")]
    #[arg(value_parser = PossibleValuesParser::new(ReceiverKind::ALL.map(ReceiverKind::as_str)).try_map(|kind| kind.parse::<ReceiverKind>()))]
    kind: ReceiverKind,
    /// Read the URL from this file
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// Send only alerts of this project; can be repeated
    #[arg(long = "project", short = 'p', value_name = "PROJECT")]
    projects: Vec<Name>,
    /// Send only alerts of this environment; can be repeated
    #[arg(long = "env", short = 'e', value_name = "ENV")]
    environments: Vec<Name>,
    /// Lowest severity to send: info, warning or critical
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    min_severity: Severity,
    /// Also announce successful deploys or new errors; can be repeated
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(Announcement::ALL.map(Announcement::as_str)).try_map(parse_announcement))]
    announce: Vec<Announcement>,
    /// Include the previews of pull requests [default: only those that --env names]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    previews: Option<bool>,
    /// Time to collect related alerts into one notification [default: 30s]
    #[arg(long, value_name = "DURATION")]
    group_wait: Option<Span>,
    /// Sender of e-mails
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Recipient of e-mails; can be repeated
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// Time between heartbeats [default: 1m]
    #[arg(long, value_name = "DURATION")]
    interval: Option<Span>,
    /// URL of the console, for links [default: the API domain, or the leader's API address]
    #[arg(long, value_name = "URL")]
    console_url: Option<String>,
    /// Include text from workloads, such as the last log line, which may contain sensitive data
    #[arg(long)]
    include_logs: bool,
    /// Generate a secret to sign webhook requests; it is shown once, as the only text on standard output
    #[arg(long)]
    sign: bool,
}

fn parse_announcement(text: String) -> Result<Announcement, &'static str> {
    let mut all = Announcement::ALL.into_iter();
    all.find(|topic| topic.as_str() == text)
        .ok_or("unknown topic")
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match args.what.as_ref().unwrap_or(&NotificationsCommand::Ls) {
        NotificationsCommand::Ls => list(&session).await,
        NotificationsCommand::Show { name } => show(&session, name).await,
        NotificationsCommand::Add(args) => add(&session, args).await,
        NotificationsCommand::Test { name } => test(&session, name).await,
        NotificationsCommand::Rm { name, yes } => {
            let warning = format!(
                "This will permanently remove receiver {name}, including its URL and undelivered notifications."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            session
                .client
                .delete::<RemoveResponse>(&format!("{PATH}/{name}"), "cannot remove the receiver")
                .await?;
            terminal.note(&format!("removed receiver {name}"));
            Ok(())
        }
    }
}

fn describe_traffic(receiver: &Receiver) -> String {
    receiver.settings.describe_traffic() + &receiver.topics.describe()
}

fn format_status(receiver: &Receiver, terminal: Terminal) -> String {
    // Successful heartbeats are not recorded.
    if receiver.settings.kind == ReceiverKind::Heartbeat && receiver.failing_since.is_none() {
        return "not failing".to_owned();
    }
    format_delivery_status(receiver.failing_since, receiver.last_delivered_at, terminal)
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Receiver> = session
        .client
        .list(PATH, &[], "cannot list the notification receivers")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal
            .note("no notification receivers\n  hint: optimus notifications add chat --kind slack");
        return Ok(());
    }
    let row = |receiver: &Receiver| {
        let Receiver {
            name,
            host,
            settings,
            failure_reason,
            dropped,
            ..
        } = receiver;
        let status = format_status(receiver, terminal);
        let errors = format_errors(failure_reason.as_deref(), dropped.as_ref());
        vec![
            name.to_string(),
            settings.kind.to_string(),
            status,
            escape_control(host),
            describe_traffic(receiver),
            errors,
        ]
    };
    terminal.table(
        &["RECEIVER", "KIND", "STATUS", "HOST", "RECEIVES", "ERROR"],
        page.items.iter().map(row).collect(),
    )?;
    Ok(())
}

async fn show(session: &Session, name: &Name) -> Result<(), Failure> {
    let terminal = session.terminal;
    let receiver = session
        .client
        .get::<Receiver>(
            &format!("{PATH}/{name}"),
            &[],
            &format!("cannot read the receiver {name}"),
        )
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&receiver)?;
        return Ok(());
    }
    let settings = &receiver.settings;
    let lines = [
        (
            "receiver",
            format!("{name} at {}", escape_control(&receiver.host)),
        ),
        ("kind", settings.kind.to_string()),
        ("receives", describe_traffic(&receiver)),
        (
            "group wait",
            settings
                .group_wait
                .map(|wait| wait.to_string())
                .unwrap_or_default(),
        ),
        (
            "from",
            escape_control(settings.from.as_deref().unwrap_or_default()),
        ),
        ("to", escape_control(&settings.to.join(", "))),
        (
            "console",
            escape_control(settings.console_url.as_deref().unwrap_or_default()),
        ),
        ("status", format_status(&receiver, terminal)),
        ("updated", local_time(receiver.changed_at)),
        (
            "error",
            format_errors(
                receiver.failure_reason.as_deref(),
                receiver.dropped.as_ref(),
            ),
        ),
    ];
    for (key, value) in lines.iter().filter(|(_, value)| !value.is_empty()) {
        terminal.paragraph(&format!("{key:<10} {value}"))?;
    }
    Ok(())
}

fn read_url_file(path: &Path) -> Result<SecretValue, Failure> {
    let failure = |cause: String| {
        Failure::usage(format!("cannot read a URL from {}", path.display())).because(cause)
    };
    let text =
        Zeroizing::new(std::fs::read_to_string(path).map_err(|error| failure(error.to_string()))?);
    SecretValue::new(text.trim().to_owned()).map_err(|error| failure(error.to_string()))
}

async fn add(session: &Session, args: &AddArgs) -> Result<(), Failure> {
    let terminal = session.terminal;
    let name = &args.name;
    let headline = format!("cannot add the receiver {name}");
    let settings = ReceiverSettings {
        kind: args.kind,
        route: ReceiverRoute {
            projects: args.projects.clone(),
            environments: args.environments.clone(),
            min_severity: args.min_severity,
        },
        group_wait: args.group_wait,
        from: args.from.clone(),
        to: args.to.clone(),
        interval: args.interval,
        console_url: args.console_url.clone(),
        include_logs: args.include_logs,
    };
    if let Some(error) = settings.error() {
        return Err(Failure::usage(headline).because(error));
    }
    let url = match &args.url_file {
        Some(path) => read_url_file(path)?,
        None => read_password(&format!("URL for receiver {name}: "), &terminal)?,
    };
    let secret = args
        .sign
        .then(|| generate_signing_secret(&headline))
        .transpose()?;
    let topics = ReceiverTopics {
        announce: args.announce.iter().copied().collect(),
        skip_previews: !args.previews.unwrap_or(!args.environments.is_empty()),
    };
    let request = ReceiverRequest {
        url,
        secret,
        settings,
        topics: (args.previews.is_some() || !args.announce.is_empty()).then_some(topics),
    };
    let receiver = session
        .client
        .put::<Receiver>(&format!("{PATH}/{name}"), &request, &headline)
        .await?
        .value;
    if let Some(secret) = &request.secret {
        terminal.line(secret.reveal())?;
    } else if terminal.json {
        terminal.json_document(&receiver)?;
    }
    let traffic = describe_traffic(&receiver);
    terminal.note(&format!(
        "receiver {name} at {} receives {traffic}\n  hint: optimus notifications test {name}",
        receiver.host
    ));
    Ok(())
}

async fn test(session: &Session, name: &Name) -> Result<(), Failure> {
    let path = format!("{PATH}/{name}:test");
    let tested = session
        .client
        .post::<ReceiverTestResult>(&path, &serde_json::json!({}), "cannot test the receiver")
        .await?
        .value;
    if session.terminal.json {
        session.terminal.json_document(&tested)?;
    }
    match tested.reason {
        None => {
            session
                .terminal
                .note(&format!("receiver {name} accepted the test notification"));
            Ok(())
        }
        Some(cause) => Err(Failure::new(
            Exit::Failed,
            format!("cannot deliver the test notification to receiver {name}"),
        )
        .because(cause)),
    }
}
