//! `optimus nodes impact`: shows what the loss of each host would do.

use optimus_api_types::v1::{
    HostImpact, Impact, ImpactDataLoss, ImpactKind, ImpactOutcome, ImpactReport,
};

use crate::client::Session;
use crate::client::short_id::NodeArg;
use crate::ui::error::{Failure, escape_control};
use crate::ui::output::{Paint, Terminal, pluralize};

pub(super) async fn run(session: &Session, node: Option<&NodeArg>) -> Result<(), Failure> {
    let query = Vec::from_iter(node.map(|node| ("node", node.to_string())));
    let report = session
        .client
        .get::<ImpactReport>("/v1/impact", &query, "cannot predict the impact")
        .await?
        .value;
    let terminal = session.terminal;
    if terminal.json {
        terminal.json_document(&report)?;
        return Ok(());
    }
    for (position, host) in report.hosts.iter().enumerate() {
        if position > 0 {
            terminal.line("")?;
        }
        print_host(terminal, host)?;
    }
    if report.hosts_more > 0 {
        terminal.note(&format!(
            "{} not simulated; check one with `optimus nodes impact NODE`",
            pluralize(report.hosts_more.into(), "host was", "hosts were")
        ));
    }
    Ok(())
}

fn print_host(terminal: Terminal, host: &HostImpact) -> Result<(), Failure> {
    let paint = terminal.stdout_paint();
    let heading = format!("If {} is lost:", escape_control(&host.host));
    terminal.line(&format!("{} {}", paint.bold(&heading), verdict(host)))?;
    for impact in &host.impacts {
        terminal.line(&format!("  {}", headline(impact, paint)))?;
        terminal.line(&format!("    {}", escape_control(&impact.detail)))?;
        if let Some(remedy) = &impact.remedy {
            let fix = format!("fix: {}", escape_control(remedy));
            terminal.line(&format!("    {}", paint.dim(&fix)))?;
        }
    }
    if host.impacts_more > 0 {
        terminal.line(&format!("  and {} more", host.impacts_more))?;
    }
    if host.impacts_hidden > 0 {
        terminal.line(&format!(
            "  and {} in environments that you may not view",
            host.impacts_hidden
        ))?;
    }
    Ok(())
}

fn verdict(host: &HostImpact) -> String {
    let availability = match host.outcome {
        ImpactOutcome::Serves => "everything keeps serving",
        ImpactOutcome::Degraded => "everything keeps serving, with less redundancy",
        ImpactOutcome::Pauses => "everything recovers after a pause",
        ImpactOutcome::AtRisk => "some requests may keep failing",
        ImpactOutcome::Down => "some parts stay down",
    };
    let data = match host.data_loss {
        ImpactDataLoss::None => "no data is lost",
        ImpactDataLoss::Recent => "recent changes are lost",
        ImpactDataLoss::All => "unprotected data is lost",
    };
    format!("{availability}, and {data}")
}

fn headline(impact: &Impact, paint: Paint) -> String {
    let prefix = match impact.kind {
        ImpactKind::Volume => "volume ",
        ImpactKind::Backups => "backups of ",
        _ => "",
    };
    let outcome = match (impact.outcome, impact.pause) {
        (ImpactOutcome::Serves, _) => paint.good("keeps serving"),
        (ImpactOutcome::Degraded, _) => paint.busy("degraded"),
        (ImpactOutcome::Pauses, Some(pause)) => paint.busy(&format!("pauses for about {pause}")),
        (ImpactOutcome::Pauses, None) => paint.busy("pauses"),
        (ImpactOutcome::AtRisk, _) => paint.busy("at risk"),
        (ImpactOutcome::Down, _) => paint.bad("stays down"),
    };
    let data = match (impact.data_loss, impact.loss_window) {
        (ImpactDataLoss::None, _) => String::new(),
        (ImpactDataLoss::Recent, Some(window)) => format!(", loses up to {window} of changes"),
        (ImpactDataLoss::Recent, None) => ", may lose recent changes".to_owned(),
        (ImpactDataLoss::All, _) => format!(", {}", paint.bad("loses all data")),
    };
    let subject = escape_control(&impact.subject);
    format!("{prefix}{subject}: {outcome}{data}")
}
