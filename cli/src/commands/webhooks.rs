//! `optimus webhooks`: manages webhooks that receive cluster events.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use optimus_api_types::notifications::DroppedMessages;
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_api_types::webhooks::{Webhook, WebhookFormat, WebhookRequest, WebhookTestResult};
use optimus_common::secret::SecretValue;
use optimus_common::{Name, Timestamp};
use optimus_host::env::HostEnv;
use zeroize::Zeroizing;

use super::login::read_password;
use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::{Terminal, format_age, now};

pub const EXAMPLES: &str = "Examples:
  optimus webhooks                  # List webhooks and their delivery status
  optimus webhooks set chat --text  # Notify a chat; prompts for the URL
  optimus webhooks test chat        # Send a test event
  optimus webhooks set pager --filter 'kind = node_down' --sign";

/// Length in bytes of a generated signing secret.
const SECRET_BYTES: usize = 24;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    what: Option<WebhooksCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum WebhooksCommand {
    /// List webhooks
    Ls,
    /// Show a webhook and its delivery status
    #[command(after_help = "Examples:\n  optimus webhooks show chat")]
    Show { name: Name },
    /// Add or update a webhook for new events; its URL is prompted for, or read from the first line of standard input
    #[command(after_help = "Examples:\n  pass show slack-hook | optimus webhooks set chat --text")]
    Set {
        name: Name,
        /// Send `{"text": "..."}` messages for chat services instead of full events
        #[arg(long)]
        text: bool,
        /// Events to send, in list filter syntax [default: events that may need attention]
        #[arg(long, value_name = "FILTER")]
        filter: Option<String>,
        /// Include text from workloads, such as the last log line, which may contain sensitive data
        #[arg(long)]
        include_logs: bool,
        /// Generate a secret to sign deliveries; it is shown once, as the only text on standard output
        #[arg(long)]
        sign: bool,
    },
    /// Send a test event and report whether it was accepted
    #[command(after_help = "Examples:\n  optimus webhooks test chat")]
    Test { name: Name },
    /// Remove a webhook
    #[command(after_help = "Examples:\n  optimus webhooks rm chat")]
    Rm {
        name: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    match args.what.as_ref().unwrap_or(&WebhooksCommand::Ls) {
        WebhooksCommand::Ls => list(&session).await,
        WebhooksCommand::Show { name } => show(&session, name).await,
        WebhooksCommand::Set {
            name,
            text,
            filter,
            include_logs,
            sign,
        } => set(&session, name, *text, filter.clone(), *include_logs, *sign).await,
        WebhooksCommand::Test { name } => test(&session, name).await,
        WebhooksCommand::Rm { name, yes } => {
            let warning = format!(
                "This will permanently remove webhook {name}, including its URL and signing secret."
            );
            confirm_if_interactive(&terminal, *yes, &warning)?;
            session
                .client
                .delete::<RemoveResponse>(
                    &format!("/v1/webhooks/{name}"),
                    "cannot remove the webhook",
                )
                .await?;
            terminal.note(&format!("removed webhook {name}"));
            Ok(())
        }
    }
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Webhook> = session
        .client
        .list("/v1/webhooks", &[], "cannot list the webhooks")
        .await?;
    if terminal.json {
        terminal.json_document(&page)?;
        return Ok(());
    }
    if page.items.is_empty() {
        terminal.note("no webhooks\n  hint: optimus webhooks set chat --text");
        return Ok(());
    }
    let row = |hook: &Webhook| {
        let error = format_errors(hook.failure_reason.as_deref(), hook.dropped.as_ref());
        vec![
            hook.name.to_string(),
            format_delivery_status(hook.failing_since, hook.last_notified_at, terminal),
            hook.host.clone(),
            hook.filter.clone(),
            error,
        ]
    };
    terminal.table(
        &["WEBHOOK", "STATUS", "HOST", "FILTER", "ERROR"],
        page.items.iter().map(row).collect(),
    )?;
    Ok(())
}

pub(super) fn format_delivery_status(
    failing_since: Option<Timestamp>,
    delivered_at: Option<Timestamp>,
    terminal: Terminal,
) -> String {
    let now = now();
    let paint = terminal.stdout_paint();
    match (failing_since, delivered_at) {
        (Some(since), _) => paint.bad(&format!("failing for {}", format_age(now.since(since)))),
        (None, Some(at)) => format!("delivered {}", ago(at, now)),
        (None, None) => paint.dim("no deliveries yet"),
    }
}

/// Describes the current failure and the dropped messages. Returns an empty string if there are neither.
pub(super) fn format_errors(failure: Option<&str>, dropped: Option<&DroppedMessages>) -> String {
    let dropped = dropped.map(|dropped| {
        format!(
            "{} dropped, last {}: {}",
            dropped.count,
            ago(dropped.last_at, now()),
            dropped.last_reason
        )
    });
    escape_control(
        &failure
            .into_iter()
            .chain(dropped.as_deref())
            .collect::<Vec<_>>()
            .join("; "),
    )
}

pub(super) fn generate_signing_secret(headline: &str) -> Result<SecretValue, Failure> {
    let mut bytes = Zeroizing::new([0u8; SECRET_BYTES]);
    HostEnv::new().entropy.fill(bytes.as_mut_slice());
    let text = format!("whsec_{}", STANDARD.encode(bytes.as_slice()));
    SecretValue::new(text)
        .map_err(|error| Failure::new(Exit::Failed, headline).because(error.to_string()))
}

async fn show(session: &Session, name: &Name) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = format!("cannot read the webhook {name}");
    let hook = session
        .client
        .get::<Webhook>(&format!("/v1/webhooks/{name}"), &[], &headline)
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&hook)?;
        return Ok(());
    }
    let form = if hook.form == WebhookFormat::Text {
        "text messages"
    } else {
        "JSON events"
    };
    let logs = if hook.include_logs {
        ", with log text"
    } else {
        ""
    };
    for (key, value) in [
        (
            "webhook",
            format!("{name} at {}", escape_control(&hook.host)),
        ),
        ("format", format!("{form}{logs}")),
        ("filter", hook.filter.clone()),
        (
            "status",
            format_delivery_status(hook.failing_since, hook.last_notified_at, terminal),
        ),
        ("updated", local_time(hook.changed_at)),
    ] {
        terminal.line(&format!("{key:<8} {value}"))?;
    }
    let errors = format_errors(hook.failure_reason.as_deref(), hook.dropped.as_ref());
    if !errors.is_empty() {
        terminal.line(&format!("{:<8} {errors}", "error"))?;
    }
    Ok(())
}

async fn set(
    session: &Session,
    name: &Name,
    text: bool,
    filter: Option<String>,
    include_logs: bool,
    sign: bool,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let headline = format!("cannot set the webhook {name}");
    let url = read_password(&format!("URL for webhook {name}: "), &terminal)?;
    let secret = sign
        .then(|| generate_signing_secret(&headline))
        .transpose()?;
    let form = if text {
        WebhookFormat::Text
    } else {
        WebhookFormat::Json
    };
    let request = WebhookRequest {
        url,
        form,
        filter,
        secret: secret.clone(),
        include_logs,
    };
    let hook = session
        .client
        .put::<Webhook>(&format!("/v1/webhooks/{name}"), &request, &headline)
        .await?
        .value;
    if let Some(secret) = &secret {
        terminal.line(secret.reveal())?;
    } else if terminal.json {
        terminal.json_document(&hook)?;
    }
    terminal.note(&format!(
        "webhook {name} sends events to {} with filter: {}\n  hint: optimus webhooks test {name}",
        hook.host, hook.filter
    ));
    Ok(())
}

async fn test(session: &Session, name: &Name) -> Result<(), Failure> {
    let path = format!("/v1/webhooks/{name}:test");
    let tested = session
        .client
        .post::<WebhookTestResult>(&path, &serde_json::json!({}), "cannot test the webhook")
        .await?
        .value;
    if session.terminal.json {
        session.terminal.json_document(&tested)?;
    }
    match tested.reason {
        None => {
            session
                .terminal
                .note(&format!("webhook {name} accepted the test event"));
            Ok(())
        }
        Some(cause) => Err(Failure::new(
            Exit::Failed,
            format!("cannot deliver the test event to webhook {name}"),
        )
        .because(cause)),
    }
}
