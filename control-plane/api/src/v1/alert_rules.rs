//! Handlers for alert rules.

use axum::response::Response;
use optimus_api_types::alerts::{AlertRule, AlertRuleSource, AlertScope};
use optimus_api_types::v1::{Page, RemoveResponse};
use optimus_common::Name;
use optimus_common::alert::AlertRuleSpec;
use optimus_common::workload_text::HIDDEN;
use optimus_core::state::{AlertChange, Command, State};
use optimus_insight::alerts;
use serde::Deserialize;
use utoipa::IntoParams;

use super::alerts::{access_scope, may_view, overlaps, require_change};
use super::settings::read_body;
use super::{ScopedQuery, actions};
use crate::auth::{Permission, Scope};
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, commit};
use crate::request::context::Ctx;
use crate::request::idempotency::RequestFingerprint;
use crate::request::search_rules;

/// The scope of the rule to change. Without any parameter, it is all workloads of the cluster.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct RuleQuery {
    /// The rule applies to all nodes and the control plane.
    #[serde(default)]
    nodes: bool,
    /// The rule applies to this project.
    project: Option<Name>,
    /// The rule applies to this environment of the project.
    environment: Option<Name>,
    /// The rule applies to this workload of the environment.
    workload: Option<Name>,
    /// Validate the request and show the result without changing anything.
    #[serde(default)]
    dry_run: bool,
}

fn parse_query(ctx: &Ctx) -> Result<(AlertScope, ChangeQuery), ApiError> {
    let RuleQuery {
        nodes,
        project,
        environment,
        workload,
        dry_run,
    } = ctx.query()?;
    let scope = AlertScope {
        nodes,
        project,
        environment,
        workload,
    };
    match scope.error() {
        Some(error) => Err(ApiError::bad_request(format!("query: {error}"))),
        None => Ok((scope, ChangeQuery { dry_run })),
    }
}

/// Users see the broader rules that apply to their workloads, too.
fn is_visible(ctx: &Ctx, scope: &AlertScope) -> bool {
    match scope {
        _ if *scope == AlertScope::WORKLOADS => true,
        AlertScope {
            project: Some(_),
            environment: None,
            ..
        } => ctx.principal().may_know_of(&access_scope(scope)),
        _ => may_view(ctx, scope),
    }
}

/// Hides a rule's query, unless the caller may read some of the logs that it searches. With the query, a firing alert would
/// show what the logs contain. A query in a project file is as visible as the rest of that file.
fn hide_query(ctx: &Ctx, state: &State, mut rule: AlertRule) -> AlertRule {
    if rule.spec.search.is_none() || rule.source != AlertRuleSource::Api {
        return rule;
    }
    let scope = access_scope(&rule.scope);
    let environments = state.environments.keys();
    let covered = environments
        .filter(|key| {
            rule.scope
                .project
                .as_ref()
                .is_none_or(|name| *name == key.project)
        })
        .filter(|_| rule.scope.environment.is_none())
        .map(|key| Scope::Environment(key.project.clone(), key.environment.clone()));
    let mut scopes = std::iter::once(scope).chain(covered);
    if !scopes.any(|scope| ctx.principal().may(Permission::Logs, &scope)) {
        rule.spec.search = Some(HIDDEN.to_owned());
    }
    rule
}

/// Returns the position of a rule in the list: by name, and then each rule after those that it replaces.
fn list_key(rule: &AlertRule) -> String {
    let AlertScope {
        nodes,
        project,
        environment,
        workload,
    } = &rule.scope;
    let names = [project, environment, workload].map(|name| name.as_ref().map_or("", Name::as_str));
    format!(
        "{} {} {} {}",
        rule.name,
        u8::from(!nodes),
        names.join(" "),
        rule.source as u8
    )
}

/// List the alert rules from all sources. Each rule comes after those that it replaces.
#[utoipa::path(get, path = "/v1/alert-rules", tag = "events", operation_id = "list_alert_rules", params(ScopedQuery),
    responses((status = 200, body = Page<AlertRule>)))]
pub(crate) async fn list_alert_rules(ctx: Ctx) -> Result<Response, ApiError> {
    let query: ScopedQuery = ctx.query()?;
    let request = query.page(&ctx, "alert rules")?;
    let state = ctx.read(query.fresh()).await?;
    let selected = alerts::all_rules(&state)
        .filter(|rule| overlaps(&query, &rule.scope) && is_visible(&ctx, &rule.scope));
    let mut rows: Vec<(String, AlertRule)> = selected.map(|rule| (list_key(&rule), rule)).collect();
    rows.retain(|(key, _)| {
        request
            .after
            .as_deref()
            .is_none_or(|after| key.as_str() > after)
    });
    rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    ctx.page(&request.list(
        state.index,
        rows.into_iter(),
        |(key, _)| key.clone(),
        |(_, rule)| Some(hide_query(&ctx, &state, rule)),
    )?)
}

/// Add or replace an alert rule in a scope. It replaces broader rules of the same name there. A rule for nodes also needs
/// `nodes:admin`, and one with `search` needs `logs`.
#[utoipa::path(put, path = "/v1/alert-rules/{rule}", tag = "events", operation_id = "set_alert_rule", params(RuleQuery),
    request_body = AlertRuleSpec, responses((status = 200, body = AlertRule)))]
pub(crate) async fn set_alert_rule(mut ctx: Ctx) -> Result<Response, ApiError> {
    let (bytes, mut spec) = read_body::<AlertRuleSpec>(&mut ctx).await?;
    let name = ctx.name("rule")?;
    let (scope, query) = parse_query(&ctx)?;
    require_change(&ctx, &scope)?;
    // Clients disable a rule by sending it back, and a disabled rule needs no query.
    if spec.disabled && spec.search.as_deref() == Some(HIDDEN) {
        spec = AlertRuleSpec {
            disabled: true,
            ..AlertRuleSpec::default()
        };
    }
    if let Some(error) = alerts::rule_error(&scope, &spec) {
        return Err(ApiError::bad_request(format!("alert rule {name}: {error}")));
    }
    search_rules::check(&ctx, &access_scope(&scope), &name, &spec)?;
    let command = Command::Alerts(AlertChange::SetRule {
        scope: scope.clone(),
        name: name.clone(),
        spec: spec.clone(),
    });
    let committed = commit(
        &ctx,
        RequestFingerprint::from_request(&ctx, &bytes)?,
        &query,
        |state| match alerts::search_limit_error(state, &scope, &name, &spec) {
            Some(error) => Err(ApiError::conflict(format!("alert rule {name}: {error}"))
                .hint("narrow the rule with --workload, or remove another rule with a search")),
            None => Ok(command),
        },
    )
    .await?;
    committed.respond(
        &ctx,
        &AlertRule {
            name,
            scope,
            source: AlertRuleSource::Api,
            spec,
        },
    )
}

/// Remove an alert rule that was set through the API. A broader rule of the same name applies again.
#[utoipa::path(delete, path = "/v1/alert-rules/{rule}", tag = "events", operation_id = "remove_alert_rule", params(RuleQuery),
    responses((status = 200, body = RemoveResponse)))]
pub(crate) async fn remove_alert_rule(mut ctx: Ctx) -> Result<Response, ApiError> {
    let bytes = actions::read_empty_body(&mut ctx).await?;
    let name = ctx.name("rule")?;
    let (scope, query) = parse_query(&ctx)?;
    let committed = commit(&ctx, RequestFingerprint::from_request(&ctx, &bytes)?, &query, |state| {
        if !is_visible(&ctx, &scope) || !state.alerts.rules.get(&scope).is_some_and(|rules| rules.contains_key(&name)) {
            return Err(ApiError::not_found(format!("alert rule {name} is not set for {scope}"))
                .hint("a default rule or a rule from a project file can only be disabled: `optimus alerts rules set NAME --disable`"));
        }
        require_change(&ctx, &scope)?;
        Ok(Command::Alerts(AlertChange::RemoveRule { scope, name }))
    })
    .await?;
    committed.respond_removed(&ctx)
}
