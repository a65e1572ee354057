//! `optimus backup keys create` and `verify-recovery-key`, which use the backup engine's key derivation.

use std::io::BufRead as _;

use optimus_api_types::v1::{RecoveryKey, RecoveryKeyRequest};
use optimus_backup_engine::recovery;
use optimus_cli::client::Session;
use optimus_cli::commands::backup::KEY_PATH;
use optimus_cli::ui::confirm::confirm_if_interactive;
use optimus_cli::ui::error::{Exit, Failure};
use optimus_cli::ui::format::local_time;
use optimus_cli::ui::password_prompt;
use optimus_common::backup::DerivedRecoveryKey;
use sha2::{Digest as _, Sha256};

pub async fn create_key(session: &Session, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning = "This will replace the cluster's recovery key, if it has one. Keep the old key for existing backups.";
    confirm_if_interactive(&terminal, yes, warning)?;
    let key = recovery::generate();
    let DerivedRecoveryKey { salt, derived } = recovery::derive_with_new_salt(&key);
    let request = RecoveryKeyRequest { salt, derived };
    session
        .client
        .put::<RecoveryKey>(KEY_PATH, &request, "cannot set the recovery key")
        .await?;
    // The key itself is only printed to standard output. It is never sent to the server.
    terminal.line(&key)?;
    terminal.note("Store this recovery key outside the cluster; it will not be shown again.");
    terminal.note("It opens each repository from the next backup on: RESTIC_PASSWORD=KEY restic -r REPOSITORY snapshots");
    terminal.note("  hint: optimus backup verify-recovery-key");
    Ok(())
}

pub async fn verify_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let stored = session
        .client
        .get::<RecoveryKey>(KEY_PATH, &[], "cannot read the recovery key status")
        .await?
        .value;
    let typed = if terminal.stdin_tty {
        password_prompt::prompt_hidden("Recovery key: ", &terminal)?
    } else {
        let mut line = String::new();
        std::io::stdin().lock().read_line(&mut line)?;
        line
    };
    let derived =
        recovery::derive(&recovery::normalize(&typed), &stored.salt).map_err(|error| {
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
    Ok(())
}
