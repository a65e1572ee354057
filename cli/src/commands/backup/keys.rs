//! `optimus backup keys`: shows the status of the recovery key, and rotates repository passwords.

use optimus_api_types::v1::{BackupKeyResponse, RecoveryKey};
use optimus_common::Name;

use crate::client::Session;
use crate::ui::confirm::confirm_if_interactive;
use crate::ui::error::{Failure, escape_control};
use crate::ui::format::local_time;

pub(super) async fn rotate_key(
    session: &Session,
    environment: &str,
    yes: bool,
) -> Result<(), Failure> {
    let names = environment
        .split_once('/')
        .and_then(|(project, env)| Name::new(project).ok().zip(Name::new(env).ok()));
    let Some((project, env)) = names else {
        return Err(Failure::usage(format!(
            "`{}` is not in the form PROJECT/ENV",
            escape_control(environment)
        ))
        .hint("optimus backup keys rotate shop/prod"));
    };
    let warning = format!(
        "This will replace the password of the backup repositories of {project}/{env}, starting with the next backup."
    );
    confirm_if_interactive(&session.terminal, yes, &warning)?;
    let path = format!("/v1/projects/{project}/envs/{env}:rotate-backup-key");
    let response = session
        .client
        .post::<BackupKeyResponse>(
            &path,
            &serde_json::json!({}),
            "cannot rotate the repository password",
        )
        .await?
        .value;
    if session.terminal.json {
        session.terminal.json_document(&response)?;
        return Ok(());
    }
    session.terminal.note(&format!(
        "the repositories of {project}/{env} will use the new password from the next backup"
    ));
    session.terminal.note("if the password leaked, also start a new repository: rotation does not change a repository's master key");
    Ok(())
}

pub const KEY_PATH: &str = "/v1/backups/recovery-key";

pub(super) async fn show_recovery_key(session: &Session) -> Result<(), Failure> {
    let terminal = session.terminal;
    let key = session
        .client
        .get::<RecoveryKey>(KEY_PATH, &[], "cannot read the recovery key status")
        .await?
        .value;
    if terminal.json {
        terminal.json_document(&key)?;
        return Ok(());
    }
    terminal.line(&format!(
        "recovery key created {}",
        local_time(key.created_at)
    ))?;
    terminal.note("  hint: verify your saved key with optimus backup verify-recovery-key");
    Ok(())
}
