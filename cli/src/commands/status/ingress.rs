//! Reports failed certificates and proxy problems.

use optimus_api_types::v1::{CertificateState, Domain, IngressView, Page, Workload};

use crate::client::Session;
use crate::ui::error::{Failure, escape_control};

const TROUBLED_DOMAINS: &str = r#"certificate.failures > 0 OR certificate.state = "expired""#;

/// Prints at most `limit` problems of each kind. A list that cannot be read is skipped: the server may be older, or the
/// user may lack the permission.
pub async fn print_problems(
    session: &Session,
    workloads: &[Workload],
    limit: usize,
) -> Result<(), Failure> {
    let terminal = session.terminal;
    let paint = session.terminal.stdout_paint();
    // Each problem has a subject, a status and its details.
    let mut problems: Vec<(String, &str, Vec<String>)> = Vec::new();

    let mut query = session.scope.query();
    query.extend([
        ("filter", TROUBLED_DOMAINS.to_owned()),
        ("page_size", limit.to_string()),
    ]);
    let domains = session
        .client
        .get::<Page<Domain>>("/v1/domains", &query, "cannot list the domains")
        .await;
    for Domain {
        host, certificate, ..
    } in domains.map(|page| page.value.items).unwrap_or_default()
    {
        let status = match certificate.state {
            CertificateState::Expired => "certificate expired",
            CertificateState::Issued => "certificate renewal failed",
            _ => "certificate failed",
        };
        let details = certificate
            .reason
            .into_iter()
            .chain([format!("hint: optimus domains show {host}")])
            .collect();
        problems.push((host, status, details));
    }

    // A proxy's problems matter only if a workload depends on the proxy.
    if workloads
        .iter()
        .any(|workload| !workload.urls.is_empty() || !workload.spec.network.is_default())
    {
        let ingress = session
            .client
            .get::<IngressView>("/v1/ingress", &[], "cannot list the ingress nodes")
            .await;
        let nodes = ingress
            .map(|ingress| ingress.value.nodes)
            .unwrap_or_default();
        let troubled = nodes
            .into_iter()
            .filter(|node| node.up && !node.problems.is_empty())
            .take(limit);
        problems.extend(troubled.map(|node| {
            (
                format!("node {}", node.name),
                "proxy problem",
                node.problems,
            )
        }));
    }

    for (subject, status, details) in &problems {
        terminal.line(&format!(
            "{}: {}",
            paint.bold(&escape_control(subject)),
            paint.bad(status)
        ))?;
        for detail in details {
            terminal.paragraph(&format!("  {}", escape_control(detail)))?;
        }
    }
    if !problems.is_empty() {
        terminal.line("")?;
    }
    Ok(())
}
