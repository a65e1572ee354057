//! Checks the expiry of the certificates of this node, the servers, the cluster CA, the API and the ingress.

use std::path::Path;

use optimus_api_types::v1::{Certificate, CertificateSource};
use optimus_cli::ui::format::ago;
use optimus_cli::ui::output::pluralize;
use optimus_common::{Span, Timestamp};
use optimus_control_plane::identity::ca::{AGENT_LIFETIME, SERVER_LIFETIME};
use optimus_host::files::read_bounded;
use optimus_host::tls::{Validity, validity};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::cluster::{self, ClusterFacts};
use super::report::{Check, Verdict};
use super::roles::{Host, unreadable};
use super::servers::Probe;

const ID: &str = "certificate";
const DAY_SECONDS: u64 = 24 * 3600;
/// Remaining validity below which a check warns. Nodes and servers renew at half their lifetime, so at a quarter it is overdue.
const NODE_MARGIN: Span = Span(AGENT_LIFETIME.0 / 4);
const SERVER_MARGIN: Span = Span(SERVER_LIFETIME.0 / 4);
const CA_MARGIN: Span = Span::secs(90 * DAY_SECONDS);
const PUBLIC_MARGIN: Span = Span::secs(14 * DAY_SECONDS);
/// Maximum number of ingress certificates that get a line of their own. The earliest to expire come first.
const INGRESS_LINES_MAX: usize = 20;
const PEM_FILE_MAX: usize = 256 << 10;

pub fn check(
    host: &Host,
    probes: &[Probe],
    cluster: Option<&ClusterFacts>,
    now: Timestamp,
) -> Vec<Check> {
    let mut checks = Vec::new();
    if let Some(identity) = host
        .agent
        .as_ref()
        .and_then(|agent| agent.identity.as_ref())
    {
        let period = Validity {
            not_before: identity.not_before,
            not_after: identity.not_after,
        };
        let fix = "start the agent and let it reach a server; it then renews the certificate automatically";
        checks.push(judge(period, now, NODE_MARGIN, fix).about(ID, "node"));
    }
    let mut presented_cas = Vec::new();
    for probe in probes {
        let Some((leaf, cas)) = probe
            .handshake
            .as_ref()
            .ok()
            .and_then(|chain| chain.split_first())
        else {
            continue;
        };
        let fix = "check the server's clock and restart the server, which issues a new certificate";
        checks.extend(validity(leaf).map(|period| {
            judge(period, now, SERVER_MARGIN, fix)
                .about(ID, format!("server {}", probe.target.address))
        }));
        presented_cas.extend(cas.iter().filter_map(|ca| validity(ca)));
    }
    // During a rotation there are two CAs, and the newer one matters.
    let stored = host
        .server
        .as_ref()
        .and_then(|server| validity(&server.record.as_ref()?.cluster.ca_certificate));
    let listed = || first_in_pem(cluster?.view.as_ref().ok()?.ca_pem.as_bytes());
    if let Some(period) = presented_cas
        .into_iter()
        .max_by_key(|period| period.not_after)
        .or(stored)
        .or_else(listed)
    {
        checks.push(
            judge(period, now, CA_MARGIN, "run `optimus cluster rotate-ca`")
                .about(ID, "cluster CA"),
        );
    }
    if let Some((file, _)) = host
        .server
        .as_ref()
        .and_then(|server| server.certificate.as_ref())
    {
        checks.push(check_file(file, now).about(ID, "API"));
    }
    match cluster.map(|facts| &facts.certificates) {
        Some(Ok(certificates)) => checks.extend(judge_ingress(certificates, now)),
        Some(Err(failure)) => {
            checks.push(Verdict::skipped(cluster::reason(failure)).about(ID, "ingress"))
        }
        None => checks.push(Verdict::skipped("not logged in to a cluster").about(ID, "ingress")),
    }
    checks
}

fn first_in_pem(pem: &[u8]) -> Option<Validity> {
    validity(&CertificateDer::from_pem_slice(pem).ok()?)
}

fn check_file(file: &Path, now: Timestamp) -> Verdict {
    let fix = format!(
        "put a valid PEM certificate in {}; the server reloads it automatically",
        file.display()
    );
    match read_bounded(file, PEM_FILE_MAX).map(|pem| first_in_pem(&pem)) {
        Ok(Some(period)) => judge(period, now, PUBLIC_MARGIN, &fix),
        Ok(None) => Verdict::failed("the file contains no certificate", fix),
        Err(error) => unreadable(error.to_string(), &fix),
    }
}

fn judge(period: Validity, now: Timestamp, margin: Span, fix: &str) -> Verdict {
    let expiry = ago(period.not_after, now);
    if now < period.not_before {
        let message = format!(
            "not valid yet; it becomes valid {}",
            ago(period.not_before, now)
        );
        Verdict::failed(
            message,
            "correct the clocks of this host and the servers with `timedatectl set-ntp true`",
        )
    } else if now >= period.not_after {
        Verdict::failed(format!("expired {expiry}"), fix)
    } else if period.not_after.since(now) < margin {
        Verdict::warning(format!("expires {expiry}"), fix)
    } else {
        Verdict::ok(format!("expires {expiry}"))
    }
}

/// Returns one result for each certificate that needs attention, or a single one if all are valid.
fn judge_ingress(certificates: &[Certificate], now: Timestamp) -> Vec<Check> {
    let mut sorted: Vec<&Certificate> = certificates.iter().collect();
    sorted.sort_by_key(|certificate| certificate.not_after);
    let Some(first) = sorted.first() else {
        return vec![Verdict::skipped("there are no certificates").about(ID, "ingress")];
    };
    let problem = |certificate: &&Certificate| {
        let Certificate {
            name,
            not_before,
            not_after,
            ..
        } = *certificate;
        let fix = if certificate.source == CertificateSource::Acme {
            "find out from `optimus domains` why the renewal fails".to_owned()
        } else {
            format!("replace it with `optimus domains cert add {name} --cert FILE --key FILE`")
        };
        // Short-lived certificates are renewed less than two weeks before they expire.
        let margin = PUBLIC_MARGIN.min(Span(not_after.since(*not_before).0 / 4));
        let verdict = judge(
            Validity {
                not_before: *not_before,
                not_after: *not_after,
            },
            now,
            margin,
            &fix,
        );
        verdict
            .fix
            .is_some()
            .then(|| verdict.about(ID, format!("ingress {name}")))
    };
    let problems: Vec<Check> = sorted
        .iter()
        .filter_map(problem)
        .take(INGRESS_LINES_MAX)
        .collect();
    if !problems.is_empty() {
        return problems;
    }
    let count = pluralize(sorted.len() as u64, "certificate", "certificates");
    vec![
        Verdict::ok(format!(
            "{count}; the first expires {}",
            ago(first.not_after, now)
        ))
        .about(ID, "ingress"),
    ]
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    fn day(number: u64) -> Timestamp {
        Timestamp(number * DAY_SECONDS * 1000)
    }

    #[test]
    fn a_certificate_warns_within_its_margin_and_fails_outside_its_period() {
        let on = |today| {
            judge(
                Validity {
                    not_before: day(10),
                    not_after: day(100),
                },
                day(today),
                PUBLIC_MARGIN,
                "renew",
            )
        };
        assert_eq!(on(9).status, Status::Failed);
        assert_eq!(on(86), Verdict::ok("expires in 14d"));
        assert_eq!(on(87), Verdict::warning("expires in 13d", "renew"));
        assert_eq!(on(103), Verdict::failed("expired 3d ago", "renew"));
    }

    #[test]
    fn only_ingress_certificates_with_a_problem_are_listed() {
        let certificate = |name: &str, from, to| Certificate {
            name: name.to_owned(),
            source: CertificateSource::Acme,
            hosts: vec![],
            issuer: String::new(),
            not_before: day(from),
            not_after: day(to),
            expired: false,
        };
        let all = [
            certificate("long", 50, 140),
            certificate("short", 98, 104),
            certificate("due", 15, 105),
            certificate("old", 0, 90),
        ];
        assert_eq!(
            judge_ingress(&all[..2], day(100)),
            [Verdict::ok("2 certificates; the first expires in 4d").about(ID, "ingress")]
        );
        let problems: Vec<_> = judge_ingress(&all, day(100))
            .into_iter()
            .map(|check| (check.subject, check.verdict.status))
            .collect();
        assert_eq!(
            problems,
            [
                (Some("ingress old".into()), Status::Failed),
                (Some("ingress due".into()), Status::Warning)
            ]
        );
    }
}
