//! `optimus audit verify`: checks the hash chain of the audit log.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;

use optimus_api::v1::audit::AuditChainVerifier;
use optimus_api_types::access::{AuditHead, AuditRecord};
use optimus_cli::client::Session;
use optimus_cli::commands::audit::for_each_record;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::output::{self, Terminal};
use optimus_control_plane::identity::jwt;
use serde_json::Value;

pub fn export(path: &PathBuf, keys: Option<&PathBuf>, terminal: &Terminal) -> Result<(), Failure> {
    verify_file(path, keys)?.print(terminal)
}

pub async fn server_log(session: &Session) -> Result<(), Failure> {
    let mut chain = AuditChainVerifier::default();
    let mut range = VerifiedRange::default();
    for_each_record(session, 0, |row| range.verify_next(&mut chain, row)).await?;
    range.print(&session.terminal)
}

/// Numbers of the first and last verified records. Both are 0 if there are none.
#[derive(Default)]
struct VerifiedRange {
    first: u64,
    last: u64,
}

impl VerifiedRange {
    fn verify_next(
        &mut self,
        chain: &mut AuditChainVerifier,
        row: &AuditRecord,
    ) -> Result<(), Failure> {
        let to_failure = |error| {
            Failure::new(Exit::Failed, "audit log verification failed").because(format!("{error}"))
        };
        chain.verify_next(row).map_err(to_failure)?;
        if self.first == 0 {
            self.first = row.number;
        }
        self.last = row.number;
        Ok(())
    }

    fn print(&self, terminal: &Terminal) -> Result<(), Failure> {
        let VerifiedRange { first, last } = *self;
        if terminal.json {
            terminal.json_document(
                &serde_json::json!({ "whole": true, "first": first, "last": last }),
            )?;
            return Ok(());
        }
        terminal.line(&match first {
            0 => "the audit log is empty".to_owned(),
            _ => format!(
                "verified {} ({first} to {last}): none modified, removed or inserted",
                output::pluralize(last - first + 1, "record", "records")
            ),
        })?;
        Ok(())
    }
}

/// Verifies the hash chain of an exported file and, if `keys` is given, its signed heads.
fn verify_file(path: &PathBuf, keys: Option<&PathBuf>) -> Result<VerifiedRange, Failure> {
    let headline = format!("cannot verify {}", path.display());
    let open = |path: &PathBuf| {
        File::open(path)
            .map_err(|error| Failure::new(Exit::NotFound, &headline).because(error.to_string()))
    };
    let failed = |cause: String| Failure::new(Exit::Failed, &headline).because(cause);
    let file = open(path)?;
    let keys = keys.map(|path| {
        serde_json::from_reader::<_, Value>(open(path)?)
            .map_err(|error| failed(format!("invalid keys file: {error}")))
    });
    let keys = keys.transpose()?;
    let mut chain = AuditChainVerifier::default();
    let mut range = VerifiedRange::default();
    // A signed head whose record has not been reached yet.
    let mut signed: Option<jwt::AuditHead> = None;
    for line in BufReader::new(file).lines() {
        let line = line.map_err(|error| failed(error.to_string()))?;
        match (serde_json::from_str::<AuditHead>(&line), &keys) {
            (Ok(_), None) => {}
            (Ok(head), Some(keys)) => {
                let forged = || {
                    failed(format!(
                        "the signature of record {} matches none of the keys",
                        head.number
                    ))
                };
                signed = Some(jwt::verify_head(&head.signed, keys).ok_or_else(forged)?);
            }
            (Err(_), _) => {
                let row: AuditRecord = serde_json::from_str(&line)
                    .map_err(|error| failed(format!("after record {}: {error}", range.last)))?;
                range.verify_next(&mut chain, &row)?;
            }
        }
        if let (Some(head), Some((number, hash))) = (&signed, chain.last())
            && number >= head.number
        {
            if (number, &hash) != (head.number, &head.hash) {
                return Err(
                    Failure::new(Exit::Failed, "audit log verification failed").because(format!(
                        "record {} does not match its signature",
                        head.number
                    )),
                );
            }
            signed = None;
        }
    }
    match signed {
        Some(head) => Err(Failure::new(Exit::Failed, "audit log verification failed")
            .because(format!("records up to {} are missing", head.number))),
        None => Ok(range),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::{ClusterId, Timestamp};

    use super::*;

    #[test]
    fn export_of_the_first_release_still_verifies() {
        let export = PathBuf::from(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/data/audit-55e745ef.jsonl"
        ));
        let verified = verify_file(&export, None).unwrap();
        assert_eq!((verified.first, verified.last), (1, 22));
    }

    #[test]
    fn signed_head_detects_truncated_export() {
        let signer = jwt::Signer::new(&[7; 32]).unwrap();
        let signed = signer.sign_head(
            ClusterId(uuid::Uuid::nil()),
            2,
            "ab".into(),
            Timestamp(5_000),
        );
        let x = base64::Engine::encode(
            &base64::engine::general_purpose::URL_SAFE_NO_PAD,
            signer.public(),
        );
        let keys = serde_json::json!({"keys": [{"kid": signer.id, "crv": "Ed25519", "x": x}]});
        let head = jwt::verify_head(&signed, &keys).unwrap();
        assert_eq!((head.number, &*head.hash), (2, "ab"));
        assert_eq!(
            jwt::verify_head(&signed, &serde_json::json!({"keys": []})),
            None
        );

        let dir = tempfile::tempdir().unwrap();
        let export = dir.path().join("audit.jsonl");
        let keys_file = dir.path().join("keys.json");
        std::fs::write(&keys_file, keys.to_string()).unwrap();
        std::fs::write(
            &export,
            format!(
                "{}\n",
                serde_json::to_string(&AuditHead { number: 2, signed }).unwrap()
            ),
        )
        .unwrap();
        assert!(verify_file(&export, None).is_ok());
        let failure = verify_file(&export, Some(&keys_file)).err().unwrap();
        assert!(
            failure
                .causes
                .iter()
                .any(|cause| cause.contains("records up to 2 are missing")),
            "{failure:?}"
        );
    }
}
