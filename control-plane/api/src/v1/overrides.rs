//! Handlers that read a workload's settings and change them outside the project file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::response::Response;
use optimus_api_types::v1::{
    ChangeReport, DeploymentPhase, DnsRecord, UpdateSettingsRequest, UpdateSettingsResponse,
    WorkloadSettings,
};
use optimus_common::reason::code;
use optimus_common::security_policy::NON_ROOT_LABEL;
use optimus_common::spec::overrides::{Change, changed_leaves, table_of};
use optimus_common::spec::{ProjectSpec, WorkloadSpec};
use optimus_common::{DeploymentId, Name, WorkloadKey};
use optimus_core::admission;
use optimus_core::state::command::CommandError;
use optimus_core::state::{ApplyResult, Command, Release, State};
use optimus_core::{dry_run, settings};
use optimus_insight::view::{self, OperationRow};
use serde::Deserialize;
use utoipa::IntoParams;

use super::workloads::find_workload;
use super::{deploy, plan};
use crate::auth::{Permission, Scope};
use crate::json;
use crate::listing::paging::run_blocking;
use crate::problem::ApiError;
use crate::request::commit::{ChangeQuery, as_caller, commit};
use crate::request::context::{Ctx, Freshness};
use crate::request::idempotency::RequestFingerprint;

/// Maximum number of ingress nodes in the DNS records of one domain.
const DNS_TARGETS_MAX: usize = 8;

/// Get a workload's current settings and overrides, in the syntax of the project file.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/settings", tag = "workloads",
    operation_id = "get_workload_settings", responses((status = 200, body = WorkloadSettings)))]
pub(crate) async fn get_workload_settings(ctx: Ctx) -> Result<Response, ApiError> {
    let key = ctx.workload_key()?;
    let state = ctx.read(Freshness::default()).await?;
    let base = edit_base(&state, &key)?;
    let spec = with_current_count(&state, base);
    let values = settings::values(&spec);
    // The addresses of the ingress nodes are only for users who can add a domain.
    let scope = Scope::Environment(key.project.clone(), key.environment.clone());
    let may_deploy = ctx.principal().may(Permission::Deploy, &scope);
    let response = WorkloadSettings {
        release: base.number,
        held: state
            .held_deployment(find_workload(&state, &key)?)
            .is_some(),
        toml: settings::document(&key.workload, &base.spec, &settings::values(&base.spec)),
        values: values.into_iter().collect(),
        backup_in_force: optimus_core::backups::policy(&state, &key)
            .map(|(_, policy)| settings::backup_table(policy)),
        overrides: settings::overrides(base),
        overrides_toml: settings::overrides_toml(base),
        build_variables: spec
            .build
            .is_some()
            .then(|| spec.expected_build_values().into_keys().collect()),
        stale_build_variables: spec.stale_build_variables(),
        dns_records: if may_deploy {
            dns_records(&state, &public_hosts(&spec))
        } else {
            vec![]
        },
    };
    ctx.json(state.index, &response)
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CompareQuery {
    /// The release to start from. Defaults to the current one.
    from: Option<u64>,
    /// The environment of the release to start from. Defaults to the workload's own.
    from_env: Option<Name>,
    /// The release to compare it with. Defaults to the current one.
    to: Option<u64>,
}

/// Compare two retained releases of a workload. To preview a rollback, which keeps some fields, use its dry run.
#[utoipa::path(get, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/changes", tag = "workloads",
    operation_id = "compare_releases", params(CompareQuery), responses((status = 200, body = ChangeReport)))]
pub(crate) async fn compare_releases(ctx: Ctx) -> Result<Response, ApiError> {
    let query: CompareQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let state = ctx.read(Freshness::default()).await?;
    let environment = query.from_env.unwrap_or_else(|| key.environment.clone());
    ctx.require(
        Permission::View,
        &Scope::Environment(key.project.clone(), environment.clone()),
    )?;
    let before = find_release(
        &state,
        &WorkloadKey {
            environment,
            ..key.clone()
        },
        query.from,
    )?;
    let after = find_release(&state, &key, query.to)?;
    ctx.json(state.index, &settings::report(before, after, None))
}

fn find_release<'s>(
    state: &'s State,
    key: &WorkloadKey,
    number: Option<u64>,
) -> Result<&'s Arc<Release>, ApiError> {
    let release = number.unwrap_or(find_workload(state, key)?.release);
    let missing = || CommandError::NoSuchRelease {
        key: key.clone(),
        release,
    };
    Ok(state.release(key, release).ok_or_else(missing)?)
}

/// Change settings of one workload, or reset its overrides. This starts a deployment of only that workload.
///
/// Each changed field becomes an override, which stays in force until the project file changes that field. A dry run
/// returns a plan, and reports missing secrets as warnings.
#[utoipa::path(post, path = "/v1/projects/{project}/envs/{env}/workloads/{workload}/settings", tag = "workloads",
    operation_id = "update_workload_settings", params(ChangeQuery), request_body = UpdateSettingsRequest,
    responses((status = 200, body = UpdateSettingsResponse)))]
pub(crate) async fn update_workload_settings(mut ctx: Ctx) -> Result<Response, ApiError> {
    let query: ChangeQuery = ctx.query()?;
    let key = ctx.workload_key()?;
    let body = ctx.take_body();
    let bytes = json::body_bytes(&ctx.parts.headers, body, false).await?;
    let request: UpdateSettingsRequest = json::parse(&bytes)?;
    check_shape(&request)?;
    let fingerprint = RequestFingerprint::from_request(&ctx, &bytes)?;
    let env = ctx.store().env.clone();
    let mut response = UpdateSettingsResponse::default();
    let mut previous = None;
    let committed = commit(&ctx, fingerprint, &query, |state| {
        let base = edit_base(state, &key)?;
        let change = prepare(state, base, &request, &mut response.warnings)?;
        let project = ProjectSpec {
            project: key.project.clone(),
            environment: key.environment.clone(),
            workloads: [(key.workload.clone(), change.spec.clone())].into(),
        };
        deploy::check_spec(&project)?;
        let added = &public_hosts(&change.spec) - &public_hosts(&base.spec);
        response.dns_records = dns_records(state, &added);
        response.warnings.extend(side_effect(state, base));
        let count = with_current_count(state, base).replicas;
        previous = Some((
            base.clone(),
            count.filter(|_| change.set.contains("replicas")),
        ));
        let concerns_followers = change.set.iter().chain(&change.reset).any(|field| {
            matches!(
                field.split('.').next(),
                Some("env" | "secrets" | "build_variables" | "image" | "user")
            )
        });
        let command = Command::Override {
            key: key.clone(),
            based_on: base.number,
            change: Box::new(change),
            deployment: DeploymentId(env.new_id()),
        };
        if query.dry_run {
            let trial = as_caller(&ctx, command.clone());
            let simulate =
                || dry_run::plan_command(state, vec![key.clone()], trial, env.clock.now());
            response.plan = Some(plan::describe(
                state,
                &run_blocking(simulate)?,
                &project,
                &project,
            )?);
        }
        // A form shows its preview before it stores its secrets.
        let mut edit = admission::Request {
            is_draft: query.dry_run,
            ..command.into()
        };
        if concerns_followers {
            let bases = std::slice::from_ref(&key);
            response
                .warnings
                .extend(super::followers::follow_edit(&ctx, state, &mut edit, bases));
        }
        Ok(edit)
    })
    .await?;
    response.warnings.splice(..0, committed.missing.clone());
    let ApplyResult::Deployed {
        index,
        deployments,
        unchanged,
    } = &committed.applied
    else {
        return Err(ApiError::internal(
            "unexpected result for an override command",
        ));
    };
    let state = &committed.state;
    let row = deployments.first().and_then(|id| state.deployments.get(id));
    let after = row.map_or_else(
        || state.edit_base(&key),
        |row| state.release(&key, row.release),
    );
    response.report = match previous.zip(after) {
        Some(((before, count), after)) => {
            let mut report = settings::report(&before, after, count);
            if let Some(data) = state.local_data.get(&key) {
                report.ties = settings::new_ties(state, data, *index);
                settings::add_data_left(&mut report, state, data, &after.spec);
            }
            report
        }
        None => row
            .and_then(|row| settings::deployment_report(state, row))
            .unwrap_or_default(),
    };
    if let Some(plan) = &mut response.plan {
        plan.hazards.clone_from(&committed.hazards);
        plan.reports
            .insert(key.workload.clone(), response.report.clone());
    }
    response
        .deployments
        .extend(row.map(|row| view::deployment(state, row)));
    response.unchanged.clone_from(unchanged);
    response.index = *index;
    let response = committed.respond(&ctx, &response)?;
    Ok(committed.with_operation_location(
        &ctx,
        response,
        row.map(|row| OperationRow::Deployment(row)),
    ))
}

fn is_reset(request: &UpdateSettingsRequest) -> bool {
    request.reset_all || !request.reset.is_empty()
}

fn check_shape(request: &UpdateSettingsRequest) -> Result<(), ApiError> {
    let edits = request.set.len() + request.unset.len() + request.add.len() + request.remove.len();
    let kinds = [edits > 0, is_reset(request), request.toml.is_some()];
    if kinds.into_iter().filter(|is_used| *is_used).count() != 1 {
        return Err(ApiError::bad_request(
            "the request needs exactly one kind of change: `toml`, a reset, or any of `set`, `unset`, `add` and `remove`",
        ));
    }
    if request.toml.is_some() && request.if_release.is_none() {
        return Err(ApiError::bad_request(
            "`toml` requires `if_release`, so that it cannot undo a concurrent change",
        ));
    }
    Ok(())
}

fn edit_base<'s>(state: &'s State, key: &WorkloadKey) -> Result<&'s Arc<Release>, ApiError> {
    find_workload(state, key)?;
    state
        .edit_base(key)
        .ok_or_else(|| ApiError::conflict(format!("{key} has no release to change")))
}

/// Returns the release's spec with the replica count that `optimus scale` may have set since.
fn with_current_count(state: &State, release: &Release) -> WorkloadSpec {
    let mut spec = WorkloadSpec::clone(&release.spec);
    let running = state
        .workload(&release.key)
        .filter(|row| row.release == release.number);
    if let Some(row) =
        running.filter(|row| spec.autoscale.is_none() && row.replicas != spec.replicas.unwrap_or(1))
    {
        spec.replicas = Some(row.replicas);
    }
    spec
}

/// Turns a request into a change of the overrides of `base`.
fn prepare(
    state: &State,
    base: &Release,
    request: &UpdateSettingsRequest,
    warnings: &mut Vec<String>,
) -> Result<Change, ApiError> {
    let key = &base.key;
    if let Some(expected) = request
        .if_release
        .filter(|expected| *expected != base.number)
    {
        let detail = format!(
            "{key} has changed: its settings are now those of release {}, not {expected}",
            base.number
        );
        return Err(
            ApiError::conflict(detail).hint("read the settings again, and repeat the change")
        );
    }
    let change_to = |wanted: &WorkloadSpec, reset: &[String]| {
        Change::new(&base.spec, base.overrides.as_deref(), wanted, reset)
            .map_err(|detail| ApiError::invalid(code::INVALID_SPEC, detail, vec![]))
    };
    if is_reset(request) {
        let all = settings::overrides(base)
            .into_iter()
            .map(|entry| entry.field);
        let fields = if request.reset_all {
            all.collect()
        } else {
            request.reset.clone()
        };
        return change_to(&base.spec, &fields);
    }
    // `if_release` does not cover `optimus scale`, so a text with the current count could undo a concurrent one.
    let shown = match request.toml {
        Some(_) => WorkloadSpec::clone(&base.spec),
        None => with_current_count(state, base),
    };
    let edited = settings::edit(key, &shown, request)
        .map_err(|error| ApiError::invalid(code::INVALID_SPEC, error.detail, error.fields))?;
    warnings.extend(edited.warnings);
    if edited.inherited.secrets {
        warnings.push(
            "outside the project file, `secrets = \"all\"` adds only the secrets that exist now"
                .into(),
        );
    }
    let mut wanted = edited.spec;
    deploy::apply_defaults_to_workload(state, key, &mut wanted, edited.inherited);
    // Only the project file decides these.
    wanted.runtime.all_secrets = base.spec.runtime.all_secrets;
    (wanted.runtime.env_defaults).clone_from(&base.spec.runtime.env_defaults);
    let names_count = request.set.contains_key("replicas") && shown.replicas != base.spec.replicas;
    let sets_count = names_count || wanted.replicas != shown.replicas;
    if !sets_count {
        wanted.replicas = base.spec.replicas;
    }
    let mut change = change_to(&wanted, &[])?;
    change.set.extend(sets_count.then(|| "replicas".to_owned()));
    // Naming a value that only `optimus scale` or a patch has set makes it an override too.
    let lasting = base
        .overrides
        .as_ref()
        .map_or(&*base.spec, |overrides| &overrides.values);
    let temporary = changed_leaves(lasting, &wanted).into_iter();
    change.set.extend(temporary.filter(|field| {
        request.set.keys().any(|named| {
            named == field
                || named.split('.').next() == Some(field.as_str())
                || table_of(field) == Some(named)
        })
    }));
    // Naming a variable rebuilds a release whose build has another value, even if the variable does not change.
    let stale = base
        .spec
        .stale_build_variables()
        .into_iter()
        .map(|name| format!("env.{name}"));
    change
        .set
        .extend(stale.filter(|field| request.set.contains_key(field)));
    // Adding a secret selects its newest version, even if the workload has the secret already.
    let added = request.add.get("secrets").into_iter().flatten();
    change
        .set
        .extend(added.map(|name| format!("secrets.{name}")));
    // The security policy sets this label, not the user.
    change.set.remove(&format!("labels.{NON_ROOT_LABEL}"));
    Ok(change)
}

/// Describes an effect of the deployment that the changed settings do not show.
fn side_effect(state: &State, base: &Release) -> Option<String> {
    let key = &base.key;
    let workload = state.workload(key)?;
    if let Some(held) = state.held_deployment(workload) {
        let effect = if held.release == base.number {
            "includes"
        } else {
            "goes ahead of"
        };
        return Some(format!(
            "this change {effect} release {} of {key}, which has not started yet",
            held.release
        ));
    }
    if !workload.is_meant_to_run() {
        let effect = if workload.stable.is_some() {
            "takes effect when it is started"
        } else {
            "starts it"
        };
        return Some(format!("{key} is stopped, and this change {effect}"));
    }
    let latest = state.deployments.get(&workload.deployment?)?;
    let status = match latest.phase {
        _ if workload.stable == Some(base.number) => return None,
        DeploymentPhase::Failed if latest.from_release.is_some() => "failed to deploy",
        phase if phase.is_forward() => "is still being deployed",
        _ => return None,
    };
    Some(format!(
        "this change includes release {} of {key}, which {status}",
        base.number
    ))
}

/// Returns the hosts of a spec that need DNS records.
fn public_hosts(spec: &WorkloadSpec) -> BTreeSet<String> {
    let hosts = spec
        .network
        .claimed_routes()
        .map(|route| route.host.clone());
    hosts
        .filter(|host| host.rsplit('.').next() != Some("localhost"))
        .collect()
}

fn dns_records(state: &State, hosts: &BTreeSet<String>) -> Vec<DnsRecord> {
    let nodes = view::ingress_nodes(state)
        .into_iter()
        .filter(|node| node.up);
    let kind = |address: &str| match address.parse() {
        Ok(IpAddr::V4(_)) => "A",
        Ok(IpAddr::V6(_)) => "AAAA",
        Err(_) => "CNAME",
    };
    let targets: BTreeSet<(&str, String)> = nodes
        .flat_map(|node| match node.public_addresses.is_empty() {
            true => vec![node.address],
            false => node.public_addresses,
        })
        .map(|address| (kind(&address), address))
        .collect();
    // A name with a CNAME record can have no other record. Those targets sort last.
    let count = targets
        .iter()
        .filter(|(kind, _)| *kind != "CNAME")
        .count()
        .clamp(1, DNS_TARGETS_MAX);
    let mut records = Vec::new();
    let is_unmanaged = |host: &&String| !optimus_core::ingress::dns::is_followed(state, host);
    for host in hosts.iter().filter(is_unmanaged) {
        records.extend(targets.iter().take(count).map(|(kind, value)| DnsRecord {
            name: host.clone(),
            kind: (*kind).to_owned(),
            value: value.clone(),
        }));
    }
    records
}
