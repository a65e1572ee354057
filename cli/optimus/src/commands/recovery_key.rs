//! `optimus backup keys create` and `verify-recovery-key`, which use the backup engine's key derivation.

use std::io::BufRead as _;
use std::time::{Duration, Instant};

use optimus_api_types::v1::{
    RecoveryKey, RecoveryKeyCheck, RecoveryKeyRequest, RepositoryKeyCheck, SetBucketRequest,
    SetBucketResponse,
};
use optimus_backup_engine::recovery;
use optimus_cli::client::Session;
use optimus_cli::commands::backup::KEY_PATH;
use optimus_cli::commands::backup::setup::{BUCKET_PATH, overview};
use optimus_cli::ui::change_report::warn;
use optimus_cli::ui::confirm::{confirm_if_interactive, confirm_required};
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::output::{Terminal, pluralize};
use optimus_cli::ui::password_prompt;
use optimus_common::backup::DerivedRecoveryKey;
use optimus_common::secret::SecretValue;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// Maximum wait for the cluster to add a new key to the repositories that it can reach.
const ADD_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn create_key(session: &Session, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning = "This will replace the cluster's recovery key, if it has one. Keep the old key for existing backups.";
    match overview(&session.client)
        .await
        .is_ok_and(|found| found.bucket.is_some())
    {
        true => confirm_required(
            &terminal,
            yes,
            "This will replace the recovery key. The saved one will no longer restore the cluster from its bucket.",
        )?,
        false => confirm_if_interactive(&terminal, yes, warning)?,
    }
    let key = recovery::generate();
    let DerivedRecoveryKey { salt, derived } = recovery::derive_with_new_salt(&key);
    let request = RecoveryKeyRequest { salt, derived };
    session
        .client
        .put::<RecoveryKey>(KEY_PATH, &request, "cannot set the recovery key")
        .await?;
    terminal.line(&key)?;
    terminal.note("Store this recovery key outside the cluster; it will not be shown again.");
    if let Err(error) = use_key_for_bucket(session, &key).await {
        let cause = error.causes.join(": ");
        warn(
            &terminal,
            &format!(
                "the cluster's bucket still needs the previous key, until you run `optimus backup setup`: {cause}"
            ),
        );
    }
    match open_repositories(session, Instant::now() + ADD_TIMEOUT).await {
        Ok(checks) => {
            for cause in checks.iter().filter_map(describe_failure) {
                warn(
                    &terminal,
                    &format!(
                        "the key does not open this repository yet, and the cluster will keep trying: {cause}"
                    ),
                );
            }
            let opened = checks.iter().filter(|check| check.error.is_none());
            terminal.note(&format!(
                "It opens {}, and every new one.",
                count_repositories(opened.count())
            ));
        }
        Err(error) => warn_unchecked(&terminal, &error),
    }
    terminal.note("  hint: test your saved copy with optimus backup verify-recovery-key");
    Ok(())
}

/// Has the server encrypt the key of the state in its bucket with a new recovery key. Without a bucket, the recovery
/// key is never sent.
async fn use_key_for_bucket(session: &Session, key: &str) -> Result<(), Failure> {
    let Some(bucket) = overview(&session.client).await?.bucket else {
        return Ok(());
    };
    let request = SetBucketRequest {
        to: bucket.to,
        credentials: None,
        recovery_key: SecretValue::new(key.to_owned()).ok(),
    };
    let client = &session.client;
    let sent = client.put::<SetBucketResponse>(BUCKET_PATH, &request, "cannot update the bucket");
    sent.await.map(drop)
}

/// Reads a recovery key from a prompt or from standard input, and returns its printed form.
pub fn read_key(terminal: &Terminal) -> Result<Zeroizing<String>, Failure> {
    let mut typed = Zeroizing::new(String::new());
    if terminal.stdin_tty {
        *typed = password_prompt::prompt_hidden("Recovery key: ", terminal)?;
    } else {
        std::io::stdin().lock().read_line(&mut typed)?;
    }
    Ok(recovery::normalize(&typed))
}

/// Has the agents open every repository with the recovery key. Waits until `deadline` for those that are about to get it.
async fn open_repositories(
    session: &Session,
    deadline: Instant,
) -> Result<Vec<RepositoryKeyCheck>, Failure> {
    let path = format!("{KEY_PATH}/check");
    let mut checks = Vec::new();
    let mut next = Some(0);
    while let Some(offset) = next {
        let query = [("offset", offset.to_string())];
        let sent =
            session
                .client
                .get::<RecoveryKeyCheck>(&path, &query, "cannot open the repositories");
        let page = sent.await?.value;
        if page.repositories.iter().any(|check| check.pending) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        checks.extend(page.repositories);
        next = page.next_offset;
    }
    Ok(checks)
}

fn describe_failure(check: &RepositoryKeyCheck) -> Option<String> {
    let error = check.error.as_ref()?;
    Some(format!(
        "{}/{} in {}: {error}",
        check.project, check.environment, check.location
    ))
}

fn count_repositories(count: usize) -> String {
    pluralize(count as u64, "repository", "repositories")
}

fn warn_unchecked(terminal: &Terminal, error: &Failure) {
    let cause = error.causes.join(": ");
    warn(
        terminal,
        &format!("the key was not tried on the repositories: {cause}"),
    );
}

pub async fn verify_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let stored = session
        .client
        .get::<RecoveryKey>(KEY_PATH, &[], "cannot read the recovery key status")
        .await?
        .value;
    let derived = recovery::derive(&read_key(&terminal)?, &stored.salt).map_err(|error| {
        Failure::new(Exit::Failed, "cannot verify the recovery key").because(error.to_string())
    })?;
    let check: String = Sha256::digest(derived.reveal())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    if check != stored.check {
        return Err(Failure::new(
            Exit::Failed,
            "the key does not match the cluster's recovery key",
        )
        .because(format!(
            "the current recovery key was created {}",
            local_time(stored.created_at)
        ))
        .hint("if the key is lost, replace it with `optimus backup keys create`"));
    }
    terminal.note(&format!(
        "the key matches the recovery key created {}",
        local_time(stored.created_at)
    ));
    let checks = match open_repositories(session, Instant::now()).await {
        Ok(checks) => checks,
        // A viewer can only compare the key.
        Err(error) if error.exit == Exit::Denied => {
            warn_unchecked(&terminal, &error);
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let causes: Vec<String> = checks.iter().filter_map(describe_failure).collect();
    let total = count_repositories(checks.len());
    if !causes.is_empty() {
        let headline = format!("the recovery key did not open {} of {total}", causes.len());
        let failure = Failure::new(Exit::Failed, headline)
            .hint("fix the cause and try again; the cluster adds the key to each repository that it can write to. If a destination is gone for good, remove its backups with `optimus backup rm --keep-copies`");
        return Err(causes.into_iter().fold(failure, Failure::because));
    }
    terminal.note(&format!("it opens {total}"));
    Ok(())
}
