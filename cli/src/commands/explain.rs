//! `optimus explain`: diagnoses a replica or workload, or documents a project file field or error code.

use optimus_api_types::aliases::REQUEST_ALIASES;
use optimus_api_types::v1::{CheckResult, CheckResults, Explanation};
use optimus_common::reason::{CODES, Code};
use optimus_common::spec;

use crate::client::{Session, target};
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Exit, Failure, closest_match, escape_control};
use crate::ui::format::with_local_times;
use crate::ui::output::{Terminal, clock_time, format_age, now, pluralize};
use crate::ui::placement::print_failed_checks;
use crate::ui::progress::stage;
use crate::ui::remote_text::{clean_line, plain_text};

pub const EXAMPLES: &str = "Examples:
  optimus explain web-0           # Diagnose a replica
  optimus explain web-0 --checks  # Show its health check results
  optimus explain prod/web        # Diagnose a workload
  optimus explain memory          # Describe a field of optimus.toml
  optimus explain OPT-2201        # Describe an error code";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Replica, workload, optimus.toml field or error code
    #[arg(value_name = "REPLICA|WORKLOAD|FIELD|CODE")]
    what: String,
    /// Show the latest health check results
    #[arg(long)]
    checks: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let subject = args.what.trim();
    if args.checks {
        return explain_checks(args, global, terminal).await;
    }
    if subject.to_ascii_uppercase().starts_with("OPT-") {
        return explain_code(subject, &terminal);
    }
    // Fields take precedence and need no server. A workload with the same name is reached by its qualified name.
    if let Some(text) = spec::explain_field(subject) {
        if terminal.json {
            terminal.json_document(&serde_json::json!({ "field": subject, "about": text }))?;
        } else {
            terminal.line(text.trim_end())?;
        }
        return Ok(());
    }
    let renamed = REQUEST_ALIASES.iter().find_map(|alias| {
        let field = format!(
            "{}{}",
            subject.strip_suffix(alias.released)?,
            alias.standard
        );
        spec::field(&field)
    });
    let result = explain_replica_or_workload(args, subject, global, terminal).await;
    result.map_err(|failure| {
        // The argument may be a misspelled field name.
        let fields = spec::field_names();
        let closest = || closest_match(subject, fields.iter().map(AsRef::as_ref));
        let suggestion = renamed.map(|field| field.name).or_else(closest).filter(|_| !subject.contains('/'));
        match (suggestion, failure.exit) {
            (Some(suggestion), Exit::NotFound | Exit::Usage)
                if failure.hint.as_ref().is_none_or(|hint| !hint.starts_with("did you mean")) =>
            {
                failure.hint(format!("did you mean the field `{suggestion}`? `optimus explain {suggestion}`"))
            }
            (Some(suggestion), Exit::Unreachable | Exit::Denied) => {
                failure.because(format!("`{subject}` is not a field or error code either; the closest field is `{suggestion}`"))
            }
            _ => failure,
        }
    })
}

/// Prints the latest health check results of a replica, oldest first.
async fn explain_checks(
    args: &Args,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let (path, name) = session.resolve_replica(&args.what).await?;
    let results = session
        .client
        .get::<CheckResults>(
            &format!("{path}:checks"),
            &[],
            &format!("cannot show the checks of {name}"),
        )
        .await?;
    if terminal.json {
        return Ok(terminal.json_document(&results.value)?);
    }
    if results.value.items.is_empty() {
        terminal.note(&format!(
            "{name} has no health check, or none has run since its agent started"
        ));
        return Ok(());
    }
    let paint = terminal.stdout_paint();
    let rows = results.value.items.iter().map(|result| {
        let status = if result.good {
            paint.good("passed")
        } else {
            paint.bad("failed")
        };
        let CheckResult {
            at,
            check,
            asked: check_target,
            answer: message,
            took: duration,
            good: _,
        } = result;
        vec![
            clock_time(*at),
            check.clone(),
            status,
            duration.to_string(),
            escape_control(check_target),
            escape_control(message),
        ]
    });
    Ok(terminal.table(
        &["TIME", "CHECK", "STATUS", "DURATION", "TARGET", "MESSAGE"],
        rows.collect(),
    )?)
}

fn explain_code(subject: &str, terminal: &Terminal) -> Result<(), Failure> {
    let Some(Code { code, title, about }) = CODES
        .iter()
        .find(|entry| entry.code.eq_ignore_ascii_case(subject))
    else {
        let failure = Failure::new(
            Exit::NotFound,
            format!("unknown error code `{}`", escape_control(subject)),
        );
        let upper = subject.to_ascii_uppercase();
        return Err(
            match closest_match(&upper, CODES.iter().map(|entry| entry.code)) {
                Some(suggestion) => failure.hint(format!("did you mean `{suggestion}`?")),
                None => failure,
            },
        );
    };
    if terminal.json {
        terminal
            .json_document(&serde_json::json!({ "code": code, "title": title, "about": about }))?;
    } else {
        terminal.line(&format!(
            "{}\n",
            terminal.stdout_paint().bold(&format!("{code}: {title}"))
        ))?;
        terminal.paragraph(about)?;
    }
    Ok(())
}

async fn explain_replica_or_workload(
    args: &Args,
    subject: &str,
    global: &GlobalArgs,
    terminal: Terminal,
) -> Result<(), Failure> {
    let session = Session::open(global, &args.scope, terminal)?;
    let found =
        target::resolve_to_read(&session.client, subject, &session.scope, &session.defaults)
            .await?;
    let workload = target::path(&found.key);
    let path = match &found.replica {
        Some(replica) => format!("{workload}/allocations/{replica}:explain"),
        None => format!("{workload}:explain"),
    };
    let explanation = session
        .client
        .get::<Explanation>(&path, &[], &format!("cannot explain {subject}"))
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&explanation)?;
        return Ok(());
    }
    for line in render(&explanation, terminal) {
        terminal.paragraph(&line)?;
    }
    if let Some(failures) = &explanation.placement {
        print_failed_checks(terminal, &explanation.workload.key, failures, usize::MAX)?;
    }
    Ok(())
}

fn render(explanation: &Explanation, terminal: Terminal) -> Vec<String> {
    let paint = terminal.stdout_paint();
    let Explanation {
        summary,
        allocation,
        workload,
        evidence,
        events,
        hint,
        placement: _,
    } = explanation;
    let now = now();
    let mut lines = vec![paint.bold(&with_local_times(&plain_text(summary)))];
    if let Some(replica) = allocation {
        let node = replica
            .node_name
            .as_deref()
            .map(|node| format!(" on {node}"))
            .unwrap_or_default();
        lines.push(format!(
            "{} of {}, release {}: {}{node}, {}",
            replica.name,
            replica.key,
            replica.release,
            stage(replica),
            pluralize(replica.restarts.into(), "restart", "restarts")
        ));
        if !replica.unenforced.is_empty() {
            lines.push(format!("not enforced: {}", replica.unenforced.join(", ")));
        }
    } else {
        lines.push(format!(
            "{}, release {}: {}/{} ready",
            workload.key, workload.release, workload.replicas_ready, workload.replicas_desired
        ));
    }
    let mut section = |title: &str, body: Vec<String>| {
        if !body.is_empty() {
            lines.push(String::new());
            lines.push(paint.bold(title));
            lines.extend(body.into_iter().map(|line| format!("  {line}")));
        }
    };
    section(
        "Evidence",
        evidence
            .iter()
            .map(|text| with_local_times(&plain_text(text)))
            .collect(),
    );
    section(
        "Events",
        events
            .iter()
            .map(|event| {
                format!(
                    "{:>4} ago  {}",
                    format_age(now.since(event.at)),
                    with_local_times(&plain_text(&event.message))
                )
            })
            .collect(),
    );
    let last_lines = allocation
        .as_ref()
        .map(|replica| {
            replica
                .last_lines
                .iter()
                .map(|line| clean_line(line.reveal(), paint))
                .collect()
        })
        .unwrap_or_default();
    section("Recent logs", last_lines);
    section(
        "Next step",
        hint.iter().map(|hint| escape_control(hint)).collect(),
    );
    let code = allocation
        .as_ref()
        .map_or(&workload.reason, |replica| &replica.reason)
        .as_ref();
    if let Some(reason) = code.filter(|reason| !reason.detail.is_benign()) {
        lines.push(String::new());
        lines.push(paint.dim(&format!("more: optimus explain {}", reason.code)));
    }
    lines
}
