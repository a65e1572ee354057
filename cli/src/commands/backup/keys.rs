//! `optimus backup keys` and `verify-recovery-key`: manage the recovery key and repository passwords.

use std::io::BufRead as _;

use optimus_backup_engine::recovery;
use optimus_common::Name;
use optimus_common::api::v1::{BackupKeyResponse, RecoveryKey, RecoveryKeyRequest};
use optimus_common::backup::DerivedRecoveryKey;
use sha2::{Digest as _, Sha256};

use crate::client::Session;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::format::local_time;
use crate::ui::password_prompt;

pub(super) async fn rotate_key(session: &Session, environment: &str, yes: bool) -> Result<(), Failure> {
    let names = environment.split_once('/').and_then(|(project, env)| Name::new(project).ok().zip(Name::new(env).ok()));
    let Some((project, env)) = names else {
        return Err(Failure::usage(format!("`{}` is not in the form PROJECT/ENV", escape_control(environment)))
            .hint("optimus backup keys rotate shop/prod"));
    };
    let warning = format!("This will replace the password of the backup repositories of {project}/{env}, starting with the next backup.");
    confirm_if_interactive(&session.terminal, yes, &warning)?;
    let path = format!("/v1/projects/{project}/envs/{env}:rotate-backup-key");
    let response =
        session.client.post::<BackupKeyResponse>(&path, &serde_json::json!({}), "cannot rotate the repository password").await?.value;
    if session.terminal.json {
        session.terminal.json_document(&response)?;
        return Ok(());
    }
    session.terminal.note(&format!("the repositories of {project}/{env} will use the new password from the next backup"));
    session.terminal.note("if the password leaked, also start a new repository: rotation does not change a repository's master key");
    Ok(())
}

const KEY_PATH: &str = "/v1/backups/recovery-key";

pub(super) async fn show_recovery_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = session.client.get::<RecoveryKey>(KEY_PATH, &[], "cannot read the recovery key status").await?.value;
    if terminal.json {
        terminal.json_document(&key)?;
        return Ok(());
    }
    terminal.line(&format!("recovery key created {}", local_time(key.created_at)))?;
    terminal.note("  hint: verify your saved key with optimus backup verify-recovery-key");
    Ok(())
}

pub(super) async fn create_key(session: &Session, yes: bool) -> Result<(), Failure> {
    let terminal = session.terminal;
    let warning = "This will replace the cluster's recovery key, if it has one. Keep the old key for existing backups.";
    confirm_if_interactive(&terminal, yes, warning)?;
    let key = recovery::generate();
    let DerivedRecoveryKey { salt, derived } = recovery::derive_with_new_salt(&key);
    let request = RecoveryKeyRequest { salt, derived };
    session.client.put::<RecoveryKey>(KEY_PATH, &request, "cannot set the recovery key").await?;
    // The key itself is only printed to standard output. It is never sent to the server.
    terminal.line(&key)?;
    terminal.note("Store this recovery key outside the cluster; it will not be shown again.");
    terminal.note("It opens each repository from the next backup on: RESTIC_PASSWORD=KEY restic -r REPOSITORY snapshots");
    terminal.note("  hint: optimus backup verify-recovery-key");
    Ok(())
}

pub(super) async fn verify_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let stored = session.client.get::<RecoveryKey>(KEY_PATH, &[], "cannot read the recovery key status").await?.value;
    let typed = if terminal.stdin_tty {
        password_prompt::prompt_hidden("Recovery key: ", &terminal)?
    } else {
        let mut line = String::new();
        std::io::stdin().lock().read_line(&mut line)?;
        line
    };
    let derived = recovery::derive(&recovery::normalize(&typed), &stored.salt)
        .map_err(|error| Failure::new(Exit::Failed, "cannot verify the recovery key").because(error.to_string()))?;
    let check: String = Sha256::digest(derived.reveal()).iter().map(|byte| format!("{byte:02x}")).collect();
    if check != stored.check {
        return Err(Failure::new(Exit::Failed, "the key does not match the cluster's recovery key")
            .because(format!("the current recovery key was created {}", local_time(stored.created_at)))
            .hint("if the key is lost, replace it with `optimus backup keys create`"));
    }
    terminal.note(&format!("the key matches the recovery key created {}", local_time(stored.created_at)));
    Ok(())
}
