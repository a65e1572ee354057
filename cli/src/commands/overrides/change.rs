//! Sends a change of one workload's settings, and follows its deployment.

use optimus_api_types::v1::{
    DeployResponse, DeploymentPhase, DnsRecord, UpdateSettingsRequest, UpdateSettingsResponse,
    WorkloadSettings,
};
use optimus_common::WorkloadKey;

use super::stored::StoredSecrets;
use crate::client::change::Change;
use crate::client::{Session, site_warnings, target};
use crate::commands::plan;
use crate::commands::scale::resolve_workload;
use crate::commands::vars::INITIAL_VARIABLE_HINT;
use crate::flags::{ScopeArgs, WaitArgs};
use crate::ui::change_report;
use crate::ui::error::{Exit, Failure, escape_control};
use crate::ui::output::Terminal;

#[derive(Debug, clap::Args)]
pub struct ChangeArgs {
    /// `web`, `env/web` or `project/env/web`
    pub workload: String,
    /// Show what would change without deploying
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    pub dry_run: bool,
    /// Fail if the workload has changed since this release
    #[arg(long, value_name = "RELEASE")]
    pub if_release: Option<u64>,
    #[command(flatten)]
    pub scope: ScopeArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub fn settings_path(key: &WorkloadKey) -> String {
    format!("{}/settings", target::path(key))
}

/// Sends the request, and returns the response with its request ID.
pub async fn send(
    session: &Session,
    key: &WorkloadKey,
    request: &UpdateSettingsRequest,
    dry_run: bool,
) -> Result<(UpdateSettingsResponse, Option<String>), Failure> {
    let query = [("dry_run", dry_run.to_string())];
    let headline = format!("cannot change {key}");
    let response = Change::post(&settings_path(key), &headline)
        .query(&query)
        .send(session, request)
        .await?;
    Ok((response.value, response.request_id))
}

impl ChangeArgs {
    /// Applies or previews the request on behalf of `optimus COMMAND`.
    pub async fn apply(
        &self,
        session: &Session,
        command: &str,
        request: UpdateSettingsRequest,
    ) -> Result<(), Failure> {
        let stored = StoredSecrets::default();
        Box::pin(self.apply_with_secrets(session, command, request, &stored)).await
    }

    /// Like [`ChangeArgs::apply`], but fails unless the resulting release has the `stored` secrets.
    pub(super) async fn apply_with_secrets(
        &self,
        session: &Session,
        command: &str,
        mut request: UpdateSettingsRequest,
        stored: &StoredSecrets,
    ) -> Result<(), Failure> {
        let terminal = &session.terminal;
        let sets_variable = request.set.keys().any(|field| field.starts_with("env."));
        let key = resolve_workload(session, &self.workload, command)
            .await
            .map_err(|mut failure| {
                if sets_variable && failure.exit == Exit::NotFound {
                    failure.hint = failure
                        .hint
                        .take()
                        .map(|hint| format!("{hint}; {INITIAL_VARIABLE_HINT}"));
                }
                failure
            })?;
        request.if_release = self.if_release;
        let (mut response, request_id) = send(session, &key, &request, self.dry_run).await?;
        for warning in &response.warnings {
            change_report::warn(terminal, warning);
        }
        print_dns_records(terminal, &response.dns_records)?;
        if self.dry_run {
            return print_preview(terminal, &response);
        }
        for change in &response.report.changes {
            let from = change_report::value(&change.from);
            let to = change_report::value(&change.to);
            terminal.note(&format!(
                "{key}: {}: {from} -> {to}",
                escape_control(&change.field)
            ));
        }
        for note in response
            .report
            .ties
            .iter()
            .chain(&response.report.build_note())
        {
            terminal.note(&format!("{key}: {}", escape_control(note)));
        }
        for effect in response
            .report
            .removals
            .iter()
            .chain(&response.report.build_warnings)
        {
            change_report::warn(terminal, &format!("{key}: this deployment {effect}"));
        }
        for removal in change_report::removed_gates(&response.report) {
            change_report::warn(terminal, &format!("{key}: this deployment {removal}"));
        }
        if site_warnings::adds_gate(&response.report) {
            site_warnings::down_nodes(session).await;
        }
        let mut held = None;
        if !stored.versions.is_empty() {
            let (release, is_held) = resulting_release(session, &key, &response).await?;
            stored.verify(session, &key, release).await?;
            if is_held {
                stored.note_kept(terminal);
                held = Some(release);
            }
        }
        let started = DeployResponse {
            deployments: std::mem::take(&mut response.deployments),
            unchanged: response.unchanged.clone(),
            index: response.index,
            ..DeployResponse::default()
        };
        let document = |latest: &DeployResponse| UpdateSettingsResponse {
            deployments: latest.deployments.clone(),
            ..response
        };
        Box::pin(crate::client::deploy_wait::follow_with_document(
            session,
            started,
            self.wait.limit(),
            request_id.as_deref(),
            document,
        ))
        .await?;
        // A held release can get newer versions when it starts.
        if let Some(release) = held {
            stored.verify(session, &key, release).await?;
        }
        Ok(())
    }
}

/// Returns the number of the release that has the change, and whether a deployment is held.
async fn resulting_release(
    session: &Session,
    key: &WorkloadKey,
    response: &UpdateSettingsResponse,
) -> Result<(u64, bool), Failure> {
    if let Some(deployment) = response.deployments.first() {
        let is_held = matches!(
            deployment.phase,
            DeploymentPhase::Held | DeploymentPhase::Building
        );
        return Ok((deployment.release, is_held));
    }
    let headline = format!("cannot read the settings of {key}");
    let settings = session
        .client
        .get::<WorkloadSettings>(&settings_path(key), &[], &headline)
        .await?
        .value;
    Ok((settings.release, settings.held))
}

fn print_preview(terminal: &Terminal, response: &UpdateSettingsResponse) -> Result<(), Failure> {
    if terminal.json {
        return Ok(terminal.json_document(response)?);
    }
    if let Some(planned) = &response.plan {
        plan::print_workloads(planned, terminal)?;
    }
    terminal.note("dry run: nothing was changed");
    Ok(())
}

fn print_dns_records(terminal: &Terminal, records: &[DnsRecord]) -> Result<(), Failure> {
    if terminal.json || records.is_empty() {
        return Ok(());
    }
    terminal
        .note("create these DNS records; behind NAT or a load balancer, use its public address:");
    for DnsRecord { name, kind, value } in records {
        terminal.line(&escape_control(&format!("  {name}  {kind}  {value}")))?;
    }
    Ok(())
}
