//! Lists, adds and removes the ingress's TLS certificates.

use std::path::{Path, PathBuf};

use optimus_api_types::v1::{
    Certificate, CertificateSource, Page, RemoveResponse, SetCertificateRequest,
};
use optimus_common::Name;
use zeroize::Zeroize;

use super::read_pem;
use crate::client::Session;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::{ago, local_time};
use crate::ui::output::now;

pub const EXAMPLES: &str = "Examples:
  optimus domains cert ls
  optimus domains cert add wildcard --cert fullchain.pem --key key.pem
  optimus domains cert rm wildcard";

#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    /// List supplied certificates and those from ACME
    #[command(after_help = "Examples:\n  optimus domains cert ls")]
    Ls,
    /// Add or replace a certificate; it is served for the hosts that it names
    #[command(
        after_help = "Examples:\n  optimus domains cert add wildcard --cert fullchain.pem --key key.pem"
    )]
    Add {
        name: Name,
        /// PEM certificate chain, leaf first
        #[arg(long, value_name = "FILE")]
        cert: PathBuf,
        /// Unencrypted PEM private key; it cannot be read back
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Remove a supplied certificate
    #[command(after_help = "Examples:\n  optimus domains cert rm wildcard")]
    Rm {
        name: Name,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

pub async fn run(session: &Session, command: Option<&CertCommand>) -> Result<(), Failure> {
    match command {
        None | Some(CertCommand::Ls) => list(session).await,
        Some(CertCommand::Add { name, cert, key }) => add(session, name, cert, key).await,
        Some(CertCommand::Rm { name, yes }) => remove(session, name, *yes).await,
    }
}

async fn list(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let page: Page<Certificate> = session
        .client
        .list("/v1/certificates", &[], "cannot list the certificates")
        .await?;
    if terminal.json {
        return Ok(terminal.json_document(&page)?);
    }
    if page.items.is_empty() {
        terminal
            .note("no certificates\n  hint: optimus domains cert add NAME --cert FILE --key FILE");
        return Ok(());
    }
    let now = now();
    let paint = terminal.stdout_paint();
    let row = |certificate: &Certificate| {
        let hosts = match certificate.hosts.as_slice() {
            [first, second, rest @ ..] if !rest.is_empty() => {
                format!("{first},{second} +{}", rest.len())
            }
            few => few.join(","),
        };
        vec![
            escape_control(&certificate.name),
            if certificate.expired {
                paint.bad("expired")
            } else {
                paint.good("valid")
            },
            if certificate.source == CertificateSource::Acme {
                "acme"
            } else {
                "custom"
            }
            .to_owned(),
            ago(certificate.not_after, now),
            escape_control(&hosts),
            escape_control(&certificate.issuer),
        ]
    };
    Ok(terminal.table(
        &["NAME", "STATUS", "SOURCE", "EXPIRES", "HOSTS", "ISSUER"],
        page.items.iter().map(row).collect(),
    )?)
}

async fn add(session: &Session, name: &Name, cert: &Path, key: &Path) -> Result<(), Failure> {
    let mut request = SetCertificateRequest {
        certificate: read_pem(cert)?.as_str().to_owned(),
        key: read_pem(key)?.as_str().to_owned(),
    };
    let path = format!("/v1/certificates/{name}");
    let headline = format!("cannot add certificate {name}");
    let response = session
        .client
        .put::<Certificate>(&path, &request, &headline)
        .await;
    request.key.zeroize();
    let certificate = response?.value;
    if session.terminal.json {
        return Ok(session.terminal.json_document(&certificate)?);
    }
    let hosts = escape_control(&certificate.hosts.join(", "));
    let expires = local_time(certificate.not_after);
    session
        .terminal
        .note_paragraph(&format!("added certificate {name} for {hosts}; it expires at {expires} and is not renewed automatically"));
    Ok(())
}

async fn remove(session: &Session, name: &Name, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning = format!(
        "This will permanently remove certificate {name} and its key. Its hosts will have no HTTPS until they get another one."
    );
    confirm_if_interactive(&terminal, yes, &warning)?;
    let path = format!("/v1/certificates/{name}");
    let headline = format!("cannot remove certificate {name}");
    let response = session
        .client
        .delete::<RemoveResponse>(&path, &headline)
        .await?
        .value;
    if terminal.json {
        return Ok(terminal.json_document(&response)?);
    }
    terminal.note(&format!("removed certificate {name}"));
    Ok(())
}
