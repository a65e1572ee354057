//! The route table.
//!
//! A route's method, path and documentation come from the `#[utoipa::path]` annotation on its handler. A route cannot
//! be listed without the [`Permission`] that it requires. The router, the OpenAPI document and the tests are all built
//! from this table.

use std::sync::OnceLock;

use http::Method;
use utoipa::openapi::RefOr;
use utoipa::openapi::path::HttpMethod;

use crate::auth::Permission;
use crate::request::preconditions::UNVERSIONED_PATHS;
use crate::request::route::{Route, ScopeSource, TimeoutClass, paths_after_v1};
use crate::v1;

/// Declares a route: `route!(module => handler, Permission, TimeoutClass)`. A fourth argument overrides
/// [`ScopeSource::Path`].
macro_rules! route {
    ($($module:ident)::+ => $handler:ident, $permission:ident, $timeout:ident) => {
        route!($($module)::+ => $handler, $permission, $timeout, Path)
    };
    ($($module:ident)::+ => $handler:ident, $permission:ident, $timeout:ident, $scope_source:ident) => {
        pastey::paste! {{
            type Documented = $($module)::+::[<__path_ $handler>];
            Route {
                method: method(&<Documented as utoipa::Path>::methods()),
                path: <Documented as utoipa::Path>::path().leak(),
                later_paths: paths_after_v1(&<Documented as utoipa::Path>::path()),
                permission: Permission::$permission,
                timeout: TimeoutClass::$timeout,
                scope_source: ScopeSource::$scope_source,
                handler: |ctx| Box::pin($($module)::+::$handler(ctx)),
                operation: <Documented as utoipa::Path>::operation(),
                schemas: <Documented as utoipa::__dev::SchemaReferences>::schemas,
                fields: OnceLock::new(),
            }
        }}
    };
}

fn method(methods: &[HttpMethod]) -> Method {
    match methods {
        [HttpMethod::Get] => Method::GET,
        [HttpMethod::Post] => Method::POST,
        [HttpMethod::Delete] => Method::DELETE,
        [HttpMethod::Put] => Method::PUT,
        [HttpMethod::Patch] => Method::PATCH,
        other => {
            unreachable!(
                "a handler must be annotated with exactly one of GET, POST, PUT, PATCH and DELETE, found {} methods",
                other.len()
            )
        }
    }
}

/// Generates a PATCH route for every object with a revision that has a GET and a PUT with a JSON body.
fn patch_routes(routes: &[Route]) -> Vec<Route> {
    let has_get = |path: &str| {
        routes
            .iter()
            .any(|route| route.method == Method::GET && route.path == path)
    };
    let is_json_put = |route: &&Route| {
        let body = route.operation.request_body.as_ref();
        route.method == Method::PUT
            && matches!(body, Some(RefOr::T(body)) if body.content.contains_key("application/json"))
    };
    let patch = |put: &Route| {
        let mut operation = put.operation.clone();
        operation.operation_id = operation
            .operation_id
            .map(|id| id.replacen("set_", "patch_", 1));
        operation.summary = operation
            .summary
            .map(|summary| format!("Partial update: {summary}"));
        Route {
            method: Method::PATCH,
            path: put.path,
            later_paths: put.later_paths.clone(),
            permission: put.permission,
            timeout: put.timeout,
            scope_source: put.scope_source,
            handler: |ctx| Box::pin(v1::patch::patch(ctx)),
            operation,
            schemas: |_| {},
            fields: OnceLock::new(),
        }
    };
    routes
        .iter()
        .filter(is_json_put)
        .filter(|route| has_get(route.path) && !UNVERSIONED_PATHS.contains(&route.path))
        .map(patch)
        .collect()
}

/// Returns every route of the API. The table is built once per process, because it leaks its paths.
pub fn table() -> &'static [Route] {
    static TABLE: OnceLock<Vec<Route>> = OnceLock::new();
    TABLE.get_or_init(|| {
        let mut routes = vec![
            route!(v1::system => healthz, Public, Normal),
            route!(v1::system => readyz, Public, Normal),
            route!(v1::system => version, Public, Normal),
            route!(v1::system => metrics, Metrics, Normal),
            route!(v1::system => openapi, View, Normal, PerRow),
            route!(v1::system => get_status, View, Normal, PerRow),
            route!(v1::deploy => deploy, Deploy, Normal, PerRow),
            route!(v1::plan => plan, Deploy, Normal, PerRow),
            route!(v1::needs => check_needs, Deploy, Normal, PerRow),
            route!(v1::batch => batch, View, Normal, PerRow),
            route!(v1::project_files => read_project_file, Deploy, Normal, PerRow),
            route!(v1::project_files => read_compose_files, Deploy, Normal, PerRow),
            route!(v1::workloads => list_workloads, View, LongPoll, PerRow),
            route!(v1::artifacts => list_artifacts, Deploy, Normal),
            route!(v1::artifacts => get_artifact, Deploy, Normal, PerRow),
            route!(v1::artifacts => put_artifact, Deploy, Normal, PerRow),
            route!(v1::analytics => get_analytics, Metrics, Normal),
            route!(v1::fleet => get_fleet_summary, View, Normal, PerRow),
            route!(v1::fleet => summarize_workloads, View, Normal, PerRow),
            route!(v1::fleet => fleet_metrics, Nodes, Normal),
            route!(v1::workloads => get_workload, View, LongPoll),
            route!(v1::workloads => explain_workload, View, Normal),
            route!(v1::diagnosis => diagnose_workload, View, Normal),
            route!(v1::diagnosis => diagnose_workloads, View, Normal, PerRow),
            route!(v1::deploy => patch_workload, Deploy, Normal),
            route!(v1::overrides => get_workload_settings, View, Normal),
            route!(v1::overrides => update_workload_settings, Deploy, Normal),
            route!(v1::overrides => compare_releases, View, Normal),
            route!(v1::actions => remove_workload, Remove, Normal),
            route!(v1::actions => scale_workload, Scale, Normal),
            route!(v1::actions => restart_workload, Restart, Normal),
            route!(v1::actions => stop_workload, Stop, Normal),
            route!(v1::databases => list_databases, View, Normal, PerRow),
            route!(v1::databases => get_database, View, Normal),
            route!(v1::needs => get_database_offers, Deploy, Normal, PerRow),
            route!(v1::database_history => get_database_history, Backup, LongPoll),
            route!(v1::databases => reveal_url, DatabaseUrl, Normal),
            route!(v1::databases => rotate_password, Secrets, Normal),
            route!(v1::databases => switch_over, Restart, Normal),
            route!(v1::databases => promote_standby, Backup, Normal),
            route!(v1::database_upgrades => upgrade_database, Backup, Normal),
            route!(v1::maintenance => get_maintenance, View, Normal),
            route!(v1::maintenance => set_maintenance, Stop, Normal),
            route!(v1::deployment_actions => promote, Deploy, Normal),
            route!(v1::deployment_actions => pause, Deploy, Normal),
            route!(v1::deployment_actions => resume, Deploy, Normal),
            route!(v1::deployment_actions => abort, Deploy, Normal),
            route!(v1::deployment_actions => retry, Deploy, Normal),
            route!(v1::deployment_actions => rollback, Deploy, Normal),
            route!(v1::deployment_actions => approve, Approve, Normal),
            route!(v1::allocations => list_workload_allocations, View, Normal),
            route!(v1::allocations => list_allocations, View, Normal, PerRow),
            route!(v1::allocations => get_allocation, View, Normal),
            route!(v1::allocations => explain_allocation, View, Normal),
            route!(v1::attach => exec, Exec, Normal),
            route!(v1::one_offs => run_one_off, Exec, Normal),
            route!(v1::attach => run_action, Actions, Normal),
            route!(v1::attach => forward, Forward, Normal),
            route!(v1::attach => download, Files, Normal),
            route!(v1::attach => upload, Files, Normal),
            route!(v1::kept_files => list_kept_files, Files, Normal),
            route!(v1::kept_files => download_kept_files, Files, Normal),
            route!(v1::attach => signal, Signal, Normal),
            route!(v1::attach => list_checks, View, Normal),
            route!(v1::unsaved_files => get_unsaved_files, Deploy, Normal),
            route!(v1::logs => workload_logs, Logs, Normal),
            route!(v1::log_history => search_logs, Logs, Normal, PerRow),
            route!(v1::log_history => log_histogram, Logs, Normal, PerRow),
            route!(v1::log_history => list_errors, Logs, Normal, PerRow),
            route!(v1::log_history => list_request_routes, Logs, Normal, PerRow),
            route!(v1::log_history => purge_logs, Environments, Normal),
            route!(v1::releases => list_releases, View, Normal),
            route!(v1::releases => get_release, View, Normal),
            route!(v1::changes => list_changes, View, Normal, PerRow),
            route!(v1::deployments => list_deployments, View, Normal, PerRow),
            route!(v1::deployments => get_deployment, View, LongPoll, PerRow),
            route!(v1::builds => list_builds, View, Normal, PerRow),
            route!(v1::builds => get_build, View, LongPoll, PerRow),
            route!(v1::builds => cancel_build, Deploy, Normal, PerRow),
            route!(v1::builds => build_logs, Logs, Normal, PerRow),
            route!(v1::operations => list_operations, View, Normal, PerRow),
            route!(v1::operations => get_operation, View, LongPoll, PerRow),
            route!(v1::operations => cancel_operation, Deploy, Normal, PerRow),
            route!(v1::endpoints => list_endpoints, View, LongPoll, PerRow),
            route!(v1::endpoints => ack_endpoints, Route, Normal),
            route!(v1::domains => list_domains, View, Normal, PerRow),
            route!(v1::domains => get_domain, View, Normal, PerRow),
            route!(v1::domains => renew_domain, Deploy, Normal, PerRow),
            route!(v1::site_tokens => create_site_token, View, Normal, PerRow),
            route!(v1::domains => get_ingress, ClusterAdmin, Normal),
            route!(v1::domains => update_ingress, ClusterAdmin, Normal),
            route!(v1::certificates => list_certificates, ClusterAdmin, Normal),
            route!(v1::certificates => set_certificate, ClusterAdmin, Normal),
            route!(v1::certificates => remove_certificate, ClusterAdmin, Normal),
            route!(v1::traffic => workload_traffic, View, Normal),
            route!(v1::traffic => cluster_traffic, View, Normal, PerRow),
            route!(v1::nodes => list_nodes, Nodes, Normal),
            route!(v1::nodes => get_node, Nodes, Normal),
            route!(v1::nodes => remove_node, NodesAdmin, Normal),
            route!(v1::node_maintenance => patch_node, NodesAdmin, Normal),
            route!(v1::usage => get_usage, View, Normal, PerRow),
            route!(v1::usage => node_metrics, Nodes, Normal),
            route!(v1::history => node_history, Nodes, Normal),
            route!(v1::history => workload_history, View, Normal),
            route!(v1::history => list_gauges, View, Normal, PerRow),
            route!(v1::usage => allocation_metrics, View, Normal),
            route!(v1::prometheus => federate, Metrics, Normal, PerRow),
            route!(v1::prometheus => prometheus_targets, Metrics, Normal, PerRow),
            route!(v1::node_maintenance => label_node, NodesAdmin, Normal),
            route!(v1::node_maintenance => set_node_pool, NodesAdmin, Normal),
            route!(v1::node_maintenance => cordon_node, NodesAdmin, Normal),
            route!(v1::node_maintenance => uncordon_node, NodesAdmin, Normal),
            route!(v1::node_maintenance => drain_node, NodesAdmin, Normal),
            route!(v1::node_maintenance => cancel_drain, NodesAdmin, Normal),
            route!(v1::node_maintenance => preview_drain, Nodes, Normal),
            route!(v1::node_disk => get_node_disk, Nodes, Normal),
            route!(v1::node_disk => prune_node, NodesAdmin, Normal),
            route!(v1::node_security => get_node_security, Nodes, Normal),
            route!(v1::impact => get_impact, Nodes, Normal),
            route!(v1::node_maintenance => get_rebalance, Nodes, Normal),
            route!(v1::node_maintenance => set_rebalance, NodesAdmin, Normal),
            route!(v1::node_maintenance => rebalance, NodesAdmin, Normal),
            route!(v1::quotas => list_quotas, View, Normal, PerRow),
            route!(v1::quotas => get_project_quota, View, Normal),
            route!(v1::quotas => set_project_quota, Quotas, Normal),
            route!(v1::quotas => remove_project_quota, Quotas, Normal),
            route!(v1::quotas => get_environment_quota, View, Normal),
            route!(v1::quotas => set_environment_quota, Quotas, Normal),
            route!(v1::quotas => remove_environment_quota, Quotas, Normal),
            route!(v1::security_policy => get_security_policy, View, Normal),
            route!(v1::security_policy => set_security_policy, Admin, Normal),
            route!(v1::security_policy => grant_privileges, Admin, Normal),
            route!(v1::security_policy => revoke_privileges, Admin, Normal),
            route!(v1::pools => list_pools, Nodes, Normal),
            route!(v1::pools => get_pool, Nodes, Normal),
            route!(v1::pools => set_pool, NodesAdmin, Normal),
            route!(v1::pools => remove_pool, NodesAdmin, Normal),
            route!(v1::volumes => list_volumes, View, Normal, PerRow),
            route!(v1::volumes => get_volume, View, Normal),
            route!(v1::volumes => set_volume, Volumes, Normal),
            route!(v1::volumes => remove_volume, Volumes, Normal),
            route!(v1::recommendations => list_recommendations, View, Normal, PerRow),
            route!(v1::recommendations => get_recommendation, View, Normal, PerRow),
            route!(v1::recommendations => replay_recommendation, View, Normal, PerRow),
            route!(v1::recommendations => apply_recommendation, View, Normal, PerRow),
            route!(v1::recommendations => override_recommendation, Approve, Normal, PerRow),
            route!(v1::recommendations => snooze_recommendation, View, Normal, PerRow),
            route!(v1::recommendations => dismiss_recommendation, View, Normal, PerRow),
            route!(v1::council => get_council, View, Normal, PerRow),
            route!(v1::council => run_council, Scale, Normal, PerRow),
            route!(v1::council => pause_council, Environments, Normal),
            route!(v1::council => resume_council, Environments, Normal),
            route!(v1::council => get_healing_policy, View, Normal),
            route!(v1::council => set_healing_policy, Environments, Normal),
            route!(v1::council => get_workload_outlook, View, Normal),
            route!(v1::council => get_cluster_outlook, Nodes, Normal),
            route!(v1::volume_moves => move_volume, Volumes, Normal),
            route!(v1::volume_moves => cancel_volume_move, Volumes, Normal),
            route!(v1::secrets => list_secrets, View, Normal, PerRow),
            route!(v1::secrets => get_secret, View, Normal),
            route!(v1::secrets => set_secret, Secrets, Normal),
            route!(v1::secrets => remove_secret, Secrets, Normal),
            route!(v1::backups => list_backups, View, Normal, PerRow),
            route!(v1::backups => list_recovery_points, View, Normal),
            route!(v1::backups => get_backup_run, View, LongPoll),
            route!(v1::backups => get_backup_progress, View, Normal),
            route!(v1::backups => start_backup, Backup, Normal),
            route!(v1::restores => restore, Backup, Normal),
            route!(v1::backups => check_backups, Backup, Normal),
            route!(v1::backups => drill_backup, Backup, Normal),
            route!(v1::backups => remove_backups, Backup, Normal),
            route!(v1::restores => preview_restore, Backup, Normal),
            route!(v1::backups => list_backup_files, Backup, Normal),
            route!(v1::backups => download_backup, Backup, Normal),
            route!(v1::backups => get_backup_usage, Backup, Normal),
            route!(v1::backups => list_backup_repositories, View, Normal, PerRow),
            route!(v1::host_paths => choose_host_path, Admin, Normal),
            route!(v1::backup_keys => rotate_backup_key, Secrets, Normal),
            route!(v1::backup_keys => get_recovery_key, View, Normal),
            route!(v1::backup_keys => set_recovery_key, Admin, Normal),
            route!(v1::backup_keys => check_recovery_key, Backup, Normal),
            route!(v1::backup_bucket => get_bucket, Admin, Normal),
            route!(v1::backup_bucket => set_bucket, Admin, Normal),
            route!(v1::backup_bucket => take_over_bucket, Admin, Normal),
            route!(v1::backup_attachments => scan_backup_destination, Admin, Normal),
            route!(v1::backup_attachments => attach_backups, Admin, Normal),
            route!(v1::projects => list_projects, View, Normal, PerRow),
            route!(v1::projects => get_project, View, Normal, PerRow),
            route!(v1::environments => list_environments, View, Normal, PerRow),
            route!(v1::environments => get_environment, View, Normal),
            route!(v1::environments => set_environment, Environments, Normal),
            route!(v1::environments => remove_environment, Environments, Normal),
            route!(v1::environments => diff_environments, View, Normal),
            route!(v1::environments => promote_releases, Deploy, Normal),
            route!(v1::stacks => get_stack, View, Normal),
            route!(v1::stacks => get_stack_restore_plan, Backup, Normal),
            route!(v1::stacks => stop_stack, Stop, Normal),
            route!(v1::stacks => start_stack, Restart, Normal),
            route!(v1::stacks => restart_stack, Restart, Normal),
            route!(v1::stacks => remove_stack, Remove, Normal),
            route!(v1::stack_updates => update_stack, Deploy, Normal),
            route!(v1::stack_updates => list_compose_stacks, View, Normal, PerRow),
            route!(v1::templates => list_templates, View, Normal, PerRow),
            route!(v1::templates => list_template_sources, View, Normal, PerRow),
            route!(v1::templates => get_template_source, View, Normal, PerRow),
            route!(v1::templates => fetch_template_source, Admin, Normal),
            route!(v1::templates => remove_template_source, Admin, Normal),
            route!(v1::jobs => list_jobs, View, Normal, PerRow),
            route!(v1::jobs => get_job, View, Normal),
            route!(v1::jobs => list_runs, View, Normal),
            route!(v1::jobs => get_run, View, LongPoll),
            route!(v1::jobs => start_run, Run, Normal),
            route!(v1::jobs => cancel_run, Run, Normal),
            route!(v1::repositories => list_repositories, View, Normal, PerRow),
            route!(v1::repositories => get_repository, View, Normal),
            route!(v1::repositories::connect => connect_repository, Deploy, Normal),
            route!(v1::repositories => disconnect_repository, Deploy, Normal),
            route!(v1::git_hosts => list_git_hosts, View, Normal, PerRow),
            route!(v1::git_hosts => store_git_host, Admin, Normal),
            route!(v1::git_hosts => remove_git_host, Admin, Normal),
            route!(v1::git_hosts => grant_git_host, Admin, Normal),
            route!(v1::git_hosts => list_hosted_repositories, Deploy, Normal, PerRow),
            route!(v1::git_hosts => list_hosted_branches, Deploy, Normal, PerRow),
            route!(v1::followers => extend_workload, Deploy, Normal),
            route!(v1::shared_variables => update_shared_variables, Deploy, Normal),
            route!(v1::secrets => copy_secret, Secrets, Normal),
            route!(v1::dns_check => check_dns, Deploy, Normal),
            route!(v1::previews => list_previews, View, Normal, PerRow),
            route!(v1::pipeline_runs => list_pipeline_runs, View, Normal, PerRow),
            route!(v1::pipeline_runs => get_pipeline_run, View, LongPoll),
            route!(v1::pipeline_runs => start_pipeline_run, Deploy, Normal),
            route!(v1::pipeline_runs => cancel_pipeline_run, Deploy, Normal),
            route!(v1::pipeline_runs => retry_pipeline_run, Deploy, Normal),
            route!(v1::pipeline_runs => accept_pipeline_run, Deploy, Normal),
            route!(v1::pipeline_runs => approve_pipeline_run, Approve, Normal),
            route!(v1::git_hooks => receive_git_hook, Public, Normal),
            route!(v1::tokens => create_join_token, Tokens, Normal),
            route!(v1::tokens => list_join_tokens, Tokens, Normal),
            route!(v1::tokens => revoke_join_token, Tokens, Normal),
            route!(v1::join_exchange => exchange_join_secret, Public, Normal),
            route!(v1::sessions => create_login_code, Admin, Normal),
            route!(v1::sessions => log_in, Public, Normal),
            route!(v1::sessions => log_out, Own, Normal),
            route!(v1::sessions => list_sessions, Own, Normal),
            route!(v1::sessions => get_session, Own, Normal),
            route!(v1::sessions => revoke_session, Own, Normal),
            route!(v1::sessions => create_tokens, Public, Normal),
            route!(v1::sessions => jwks, Public, Normal),
            route!(v1::sessions => openid_configuration, Public, Normal),
            route!(v1::providers => login_options, Public, Normal),
            route!(v1::providers => begin_login, Public, Normal),
            route!(v1::providers => approve_device_login, Own, Normal),
            route!(v1::providers => list_identity_providers, Access, Normal),
            route!(v1::providers => get_identity_provider, Access, Normal),
            route!(v1::providers => set_identity_provider, Admin, Normal),
            route!(v1::providers => remove_identity_provider, Admin, Normal),
            route!(v1::providers => rotate_signing_keys, Admin, Normal),
            route!(v1::providers => get_identity_issuer, Own, Normal),
            route!(v1::providers => set_identity_issuer, Admin, Normal),
            route!(v1::access => whoami, Own, Normal, PerRow),
            route!(v1::access => change_password, Own, Normal),
            route!(v1::access => check_access, Own, Normal),
            route!(v1::access => list_users, Access, Normal),
            route!(v1::access => get_user, Access, Normal),
            route!(v1::access => add_user, Access, Normal),
            route!(v1::access => set_user, Access, Normal),
            route!(v1::access => remove_user, Access, Normal),
            route!(v1::access => list_roles, Own, Normal),
            route!(v1::access => get_role, Own, Normal),
            route!(v1::access => set_role, Access, Normal),
            route!(v1::access => remove_role, Access, Normal),
            route!(v1::access => list_bindings, Access, Normal, PerRow),
            route!(v1::access => bind_role, Access, Normal, PerRow),
            route!(v1::access => unbind_role, Access, Normal, PerRow),
            route!(v1::invitations => list_invitations, Access, Normal, PerRow),
            route!(v1::invitations => create_invitation, Access, Normal, PerRow),
            route!(v1::invitations => revoke_invitation, Access, Normal, PerRow),
            route!(v1::invitations => inspect_invitation, Public, Normal),
            route!(v1::invitations => accept_invitation, Own, Normal),
            route!(v1::two_factor => get_two_factor, Own, Normal),
            route!(v1::two_factor => begin_two_factor, Public, Normal),
            route!(v1::two_factor => disable_two_factor, Own, Normal),
            route!(v1::two_factor => replace_recovery_codes, Own, Normal),
            route!(v1::two_factor => require_two_factor, Admin, Normal),
            route!(v1::two_factor => reset_two_factor, Access, Normal),
            route!(v1::keys => list_keys, Own, Normal),
            route!(v1::keys => get_key, Own, Normal),
            route!(v1::keys => create_key, Own, Normal),
            route!(v1::keys => revoke_key, Own, Normal),
            route!(v1::audit => list_audit, Audit, Normal),
            route!(v1::audit => get_audit_head, Audit, Normal),
            route!(v1::export => snapshot, Admin, Normal),
            route!(v1::events => list_events, Events, Normal, PerRow),
            route!(v1::problems => get_problems, View, Normal, PerRow),
            route!(v1::alerts => list_alerts, View, Normal, PerRow),
            route!(v1::alerts => get_alert, View, Normal, PerRow),
            route!(v1::alerts => acknowledge_alert, Deploy, Normal, PerRow),
            route!(v1::alerts => list_silences, View, Normal, PerRow),
            route!(v1::alerts => create_silence, Deploy, Normal, PerRow),
            route!(v1::alerts => remove_silence, Deploy, Normal, PerRow),
            route!(v1::alert_rules => list_alert_rules, View, Normal, PerRow),
            route!(v1::alert_rules => set_alert_rule, Deploy, Normal, PerRow),
            route!(v1::alert_rules => remove_alert_rule, Deploy, Normal, PerRow),
            route!(v1::otlp => get_otlp, ClusterAdmin, Normal),
            route!(v1::otlp => set_otlp, Admin, Normal),
            route!(v1::otlp => remove_otlp, Admin, Normal),
            route!(v1::otlp => get_otlp_status, ClusterAdmin, Normal),
            route!(v1::webhooks => list_webhooks, Webhooks, Normal),
            route!(v1::webhooks => get_webhook, Webhooks, Normal),
            route!(v1::webhooks => set_webhook, Webhooks, Normal),
            route!(v1::webhooks => remove_webhook, Webhooks, Normal),
            route!(v1::webhooks => test_webhook, Webhooks, Normal),
            route!(v1::notifications => list_receivers, Webhooks, Normal),
            route!(v1::notifications => get_receiver, Webhooks, Normal),
            route!(v1::notifications => set_receiver, Webhooks, Normal),
            route!(v1::notifications => remove_receiver, Webhooks, Normal),
            route!(v1::notifications => test_receiver, Webhooks, Normal),
            route!(v1::stream => stream, View, Normal, PerRow),
            route!(v1::stream => create_stream_ticket, View, Normal, PerRow),
            route!(v1::cluster => get_cluster, Cluster, Normal),
            route!(v1::cluster => get_state_digest, ClusterAdmin, Normal),
            route!(v1::cluster => transfer_leader, ClusterAdmin, Normal),
            route!(v1::cluster => rotate_ca, ClusterAdmin, Normal),
            route!(v1::cluster => resume_cluster, ClusterAdmin, Normal),
            route!(v1::cluster => rotate_root_key, ClusterAdmin, Normal),
            route!(v1::cluster => remove_server, ClusterAdmin, Normal),
        ];
        routes.extend(patch_routes(&routes));
        routes
    })
}

pub(crate) fn find(method: &Method, path: &str) -> Option<&'static Route> {
    table()
        .iter()
        .find(|route| route.method == *method && route.path == path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::route::V1_ONLY_ROUTES;

    #[test]
    fn route_exists_in_every_version_unless_deprecated() {
        let find = |path: &str| {
            table()
                .iter()
                .find(|route| route.path == path)
                .expect("a route")
        };
        assert_eq!(find("/v1/workloads").path_in(2), Some("/v2/workloads"));
        assert_eq!(find("/healthz").path_in(2), Some("/healthz"));
        assert_eq!(find("/v1/status").path_in(2), None);
        for (v1_path, successor) in V1_ONLY_ROUTES {
            assert!(find(v1_path).later_paths.is_empty());
            assert!(
                table()
                    .iter()
                    .any(|route| route.later_paths.contains(&successor)),
                "successor {successor} is not in the route table"
            );
        }
    }

    #[test]
    fn routes_are_unique() {
        let mut seen = std::collections::BTreeSet::new();
        for route in table() {
            assert!(
                seen.insert((route.path, route.method.as_str())),
                "{} {} is listed twice",
                route.method,
                route.path
            );
        }
    }

    #[test]
    fn only_health_version_webhook_join_and_login_routes_are_public() {
        let public: Vec<_> = table()
            .iter()
            .filter(|r| r.permission == Permission::Public)
            .map(|r| r.path)
            .collect();
        let login_paths = [
            "/v1/sessions",
            "/v1/tokens",
            "/.well-known/jwks.json",
            "/.well-known/openid-configuration",
            "/v1/login-options",
            "/v1/identity-providers/{provider}:begin",
            "/v1/invitations:inspect",
            "/v1/two-factor:begin",
        ];
        let other_paths = [
            "/healthz",
            "/readyz",
            "/v1/version",
            v1::git_hooks::PATH,
            crate::auth::join_secret::PATH,
        ];
        assert_eq!(public, [other_paths.as_slice(), &login_paths].concat());
    }
}
