//! `optimus api`: sends raw authenticated requests, and lists the CLI equivalent of each API operation.

use std::io::{Read, Write};

use CliEquivalent::{ApiOnly, Command};
use reqwest::Method;
use serde_json::Value;

use crate::client::Session;
use crate::flags::{GlobalArgs, ScopeArgs};
use crate::ui::error::{Failure, closest_match};
use crate::ui::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus api                                 # List all API operations
  optimus api --paginate '/v1/audit?after=0'  # Print all items, one per line
  optimus api /v1/workloads?page_size=5
  optimus api POST /v1/projects/shop/envs/prod/workloads/web:scale \\
    '{\"replicas\": 5}'
  optimus api PATCH /v1/projects/shop/envs/prod '{\"protected\": true}'
  optimus api PUT /v2/pools/gpu @pool.json -H 'If-Match: *'";

/// Maximum size of a request body.
const BODY_MAX: u64 = optimus_common::server::REQUEST_BODY_MAX as u64;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// HTTP method [default: GET]
    #[arg(value_name = "METHOD")]
    first: Option<String>,
    /// Path and query, such as `/v1/...`; omit it to list all operations
    #[arg(value_name = "PATH")]
    second: Option<String>,
    /// Request body: JSON, `@FILE`, or `-` for standard input
    #[arg(value_name = "BODY")]
    body: Option<String>,
    /// Add a request header (repeatable)
    #[arg(long, short = 'H', value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// Fetch all pages of a list and print one item per line
    #[arg(long)]
    paginate: bool,
}

/// The CLI command for an API operation, or the reason why there is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CliEquivalent {
    Command(&'static str),
    /// The operation is meant for programs, or is one step of a command.
    ApiOnly(&'static str),
}

/// The CLI equivalent of every API operation. A test checks that the table is complete, so the CLI keeps up with the
/// API.
const CLI_EQUIVALENTS: &[(&str, CliEquivalent)] = &[
    ("healthz", ApiOnly("for load balancers")),
    ("readyz", ApiOnly("for load balancers")),
    ("version", Command("version")),
    ("metrics", ApiOnly("for Prometheus")),
    ("federate", ApiOnly("for Prometheus")),
    ("prometheus_targets", ApiOnly("for Prometheus")),
    ("openapi", Command("api")),
    ("get_status", Command("status")),
    ("get_fleet_summary", Command("status")),
    ("summarize_workloads", Command("status")),
    (
        "fleet_metrics",
        ApiOnly("for the console; see `optimus top`"),
    ),
    ("get_analytics", ApiOnly("server metrics for the console")),
    ("deploy", Command("deploy")),
    ("plan", Command("plan")),
    ("check_needs", Command("plan")),
    ("batch", ApiOnly("several operations in one request")),
    (
        "read_project_file",
        ApiOnly("for the console; see `optimus validate`"),
    ),
    ("list_workloads", Command("status")),
    ("get_workload", Command("status")),
    ("explain_workload", Command("explain")),
    ("remove_workload", Command("rm")),
    (
        "patch_workload",
        ApiOnly("partial update without a project file"),
    ),
    ("get_workload_settings", Command("overrides")),
    ("update_workload_settings", Command("set")),
    (
        "compare_releases",
        ApiOnly("the console's preview of a rollback"),
    ),
    ("scale_workload", Command("scale")),
    ("restart_workload", Command("restart")),
    ("stop_workload", Command("stop")),
    ("get_maintenance", Command("maintenance status")),
    ("set_maintenance", Command("maintenance on")),
    ("promote", Command("promote")),
    ("pause", Command("pause")),
    ("resume", Command("resume")),
    ("abort", Command("abort")),
    ("retry", Command("retry")),
    ("rollback", Command("rollback")),
    ("approve", Command("approve")),
    ("list_artifacts", ApiOnly("uploads of `optimus deploy`")),
    ("get_artifact", ApiOnly("used by `optimus deploy`")),
    ("put_artifact", ApiOnly("used by `optimus deploy`")),
    ("list_workload_allocations", Command("ps")),
    ("list_allocations", Command("ps")),
    ("get_allocation", Command("explain")),
    ("explain_allocation", Command("explain")),
    ("allocation_metrics", Command("top")),
    ("get_usage", Command("top")),
    ("node_metrics", Command("top")),
    ("node_history", Command("top")),
    ("workload_history", Command("top")),
    (
        "list_gauges",
        ApiOnly("describes the metrics for the console"),
    ),
    ("exec", Command("exec")),
    ("run_one_off", Command("run")),
    ("run_action", Command("action")),
    ("forward", Command("port-forward")),
    ("download", Command("cp")),
    ("upload", Command("cp")),
    ("list_kept_files", Command("cp")),
    ("download_kept_files", Command("cp")),
    ("signal", Command("signal")),
    ("list_checks", Command("explain")),
    (
        "get_unsaved_files",
        ApiOnly("a change reports them as a hazard"),
    ),
    ("workload_logs", Command("logs")),
    ("search_logs", Command("logs")),
    ("log_histogram", ApiOnly("draws the console's histogram")),
    ("list_errors", Command("errors")),
    ("list_request_routes", Command("requests")),
    ("purge_logs", Command("logs")),
    ("list_releases", Command("releases")),
    ("get_release", Command("releases")),
    ("list_changes", Command("history")),
    ("list_deployments", Command("deployments")),
    ("get_deployment", Command("deployments show")),
    ("list_builds", Command("builds")),
    ("get_build", Command("builds")),
    ("build_logs", Command("builds")),
    ("cancel_build", Command("builds")),
    (
        "list_operations",
        ApiOnly("for polling long-running operations"),
    ),
    (
        "get_operation",
        ApiOnly("for polling long-running operations"),
    ),
    ("cancel_operation", Command("backup cancel")),
    ("list_endpoints", ApiOnly("for routers")),
    ("ack_endpoints", ApiOnly("for routers")),
    ("list_nodes", Command("nodes ls")),
    ("get_node", Command("nodes show")),
    ("remove_node", Command("nodes rm")),
    ("patch_node", ApiOnly("several node changes in one request")),
    ("label_node", Command("nodes label")),
    ("set_node_pool", Command("nodes pool")),
    ("cordon_node", Command("nodes cordon")),
    ("uncordon_node", Command("nodes uncordon")),
    ("drain_node", Command("nodes drain")),
    ("preview_drain", Command("nodes drain")),
    ("cancel_drain", Command("nodes uncordon")),
    ("get_node_disk", Command("nodes disk")),
    ("get_node_security", Command("nodes show")),
    ("prune_node", Command("nodes prune")),
    ("get_impact", Command("nodes impact")),
    ("get_rebalance", Command("rebalance")),
    ("set_rebalance", Command("rebalance")),
    ("rebalance", Command("rebalance")),
    ("list_quotas", Command("quota ls")),
    ("get_project_quota", Command("quota show")),
    ("set_project_quota", Command("quota set")),
    ("remove_project_quota", Command("quota rm")),
    ("get_environment_quota", Command("quota show")),
    ("set_environment_quota", Command("quota set")),
    ("remove_environment_quota", Command("quota rm")),
    ("get_security_policy", Command("policy show")),
    ("set_security_policy", Command("policy forbid")),
    ("grant_privileges", Command("policy grant")),
    ("revoke_privileges", Command("policy revoke")),
    ("list_pools", Command("pool ls")),
    ("get_pool", Command("pool show")),
    ("set_pool", Command("pool set")),
    ("remove_pool", Command("pool rm")),
    ("list_volumes", Command("volume ls")),
    ("get_volume", Command("volume inspect")),
    ("set_volume", Command("volume create")),
    ("remove_volume", Command("volume rm")),
    ("move_volume", Command("volume move")),
    ("cancel_volume_move", Command("volume move")),
    ("list_secrets", Command("secret ls")),
    ("get_secret", Command("secret show")),
    ("set_secret", Command("secret set")),
    ("remove_secret", Command("secret rm")),
    ("list_databases", Command("db ls")),
    ("get_database", Command("db ls")),
    ("get_database_offers", ApiOnly("for the console")),
    ("reveal_database_url", Command("db url")),
    ("rotate_database_password", Command("db rotate-password")),
    ("upgrade_database", Command("db upgrade")),
    ("switch_over_database", Command("db switchover")),
    ("promote_database_standby", Command("db promote")),
    ("list_backups", Command("backup ls")),
    ("choose_host_path", Command("backup include")),
    ("list_recovery_points", Command("backup ls")),
    ("get_backup_run", Command("backup run")),
    ("get_backup_progress", Command("backup run")),
    ("back_up", Command("backup run")),
    ("restore", Command("backup restore")),
    ("get_database_history", Command("db history")),
    ("preview_restore", Command("backup restore")),
    ("check_backups", Command("backup check")),
    ("drill_backup", Command("backup test-restore")),
    ("remove_backups", Command("backup rm")),
    ("download_backup", Command("backup get")),
    ("list_backup_files", Command("backup show")),
    ("get_backup_usage", Command("backup usage")),
    ("list_backup_repositories", Command("backup usage")),
    ("rotate_backup_key", Command("backup keys rotate")),
    ("get_recovery_key", Command("backup keys")),
    ("set_recovery_key", Command("backup keys")),
    ("check_recovery_key", Command("backup verify-recovery-key")),
    ("get_bucket", Command("backup setup")),
    ("set_bucket", Command("backup setup")),
    ("take_over_bucket", Command("setup")),
    ("scan_backup_destination", Command("backup attach")),
    ("attach_backups", Command("backup attach")),
    ("list_projects", Command("projects")),
    ("get_project", Command("projects")),
    ("list_environments", Command("env ls")),
    ("get_environment", Command("env show")),
    ("set_environment", Command("env set")),
    ("remove_environment", Command("env rm")),
    ("diff_environments", Command("env diff")),
    ("promote_releases", Command("promote")),
    ("get_stack", Command("stack rm")),
    ("get_stack_restore_plan", Command("stack restore")),
    ("stop_stack", Command("stack stop")),
    ("start_stack", Command("stack start")),
    ("restart_stack", Command("stack restart")),
    ("remove_stack", Command("stack rm")),
    ("update_stack", Command("stack update")),
    ("list_compose_stacks", Command("deploy")),
    ("read_compose_files", Command("template install")),
    ("list_templates", Command("template search")),
    ("list_template_sources", Command("template source ls")),
    ("get_template_source", Command("template source update")),
    ("fetch_template_source", Command("template source add")),
    ("remove_template_source", Command("template source rm")),
    ("list_jobs", Command("jobs")),
    ("get_job", Command("jobs")),
    ("list_runs", Command("runs")),
    ("get_run", Command("runs")),
    ("start_run", Command("run")),
    ("cancel_run", Command("runs")),
    ("create_join_token", Command("nodes join-token")),
    ("exchange_join_secret", ApiOnly("used by `--join-via`")),
    ("list_join_tokens", Command("nodes join-token ls")),
    ("revoke_join_token", Command("nodes join-token rm")),
    ("create_login_code", Command("console")),
    ("log_in", ApiOnly("for browsers")),
    ("login_options", ApiOnly("for the login page")),
    ("begin_login", ApiOnly("for the login page")),
    ("log_out", Command("logout")),
    ("create_tokens", Command("login")),
    ("admit_device", ApiOnly("browser step of `optimus login`")),
    ("openid_configuration", ApiOnly("for token verifiers")),
    ("get_identity_issuer", Command("access issuer")),
    ("set_identity_issuer", Command("access issuer")),
    ("jwks", ApiOnly("for token verifiers")),
    ("whoami", Command("whoami")),
    ("change_password", Command("access passwd")),
    ("get_two_factor", Command("access 2fa")),
    ("begin_two_factor", Command("login")),
    ("disable_two_factor", Command("access 2fa disable")),
    (
        "replace_recovery_codes",
        Command("access 2fa recovery-codes"),
    ),
    ("require_two_factor", Command("access 2fa require")),
    ("reset_two_factor", Command("access 2fa reset")),
    ("check_access", Command("access can")),
    ("list_sessions", Command("access sessions")),
    ("get_session", Command("access sessions")),
    ("revoke_session", Command("access sessions rm")),
    ("list_users", Command("access users")),
    ("get_user", Command("access users show")),
    ("add_user", Command("access users add")),
    ("set_user", Command("access users passwd")),
    ("remove_user", Command("access users rm")),
    ("list_roles", Command("access roles")),
    ("get_role", Command("access roles show")),
    ("set_role", Command("access roles set")),
    ("remove_role", Command("access roles rm")),
    ("list_bindings", Command("access ls")),
    ("bind_role", Command("access grant")),
    ("unbind_role", Command("access revoke")),
    ("list_invitations", Command("access invitations")),
    ("create_invitation", Command("access invite")),
    ("revoke_invitation", Command("access invitations rm")),
    ("inspect_invitation", ApiOnly("for the invitation page")),
    ("accept_invitation", Command("access invitations accept")),
    ("list_keys", Command("access keys")),
    ("get_key", Command("access keys")),
    ("create_key", Command("access keys add")),
    ("revoke_key", Command("access keys rm")),
    ("list_identity_providers", Command("access providers")),
    ("get_identity_provider", Command("access providers show")),
    ("set_identity_provider", Command("access providers set")),
    ("remove_identity_provider", Command("access providers rm")),
    ("replace_signing_keys", Command("access rotate-signing-key")),
    ("list_audit", Command("audit")),
    ("get_audit_head", Command("audit export")),
    ("list_events", Command("events")),
    ("list_domains", Command("domains ls")),
    ("get_domain", Command("domains show")),
    ("create_site_token", Command("domains token")),
    ("renew_domain", Command("domains renew")),
    ("get_ingress", Command("domains settings")),
    ("update_ingress", Command("domains set")),
    ("list_certificates", Command("domains cert ls")),
    ("set_certificate", Command("domains cert add")),
    ("remove_certificate", Command("domains cert rm")),
    (
        "workload_traffic",
        ApiOnly("request metrics for the console"),
    ),
    (
        "cluster_traffic",
        ApiOnly("request metrics for the console"),
    ),
    ("get_otlp", Command("otlp show")),
    ("set_otlp", Command("otlp set")),
    ("remove_otlp", Command("otlp rm")),
    ("get_otlp_status", Command("otlp show")),
    ("acknowledge_alert", Command("alerts ack")),
    ("list_alerts", Command("alerts ls")),
    ("get_alert", Command("alerts show")),
    ("list_silences", Command("alerts silences")),
    ("create_silence", Command("alerts silence")),
    ("remove_silence", Command("alerts unsilence")),
    ("list_alert_rules", Command("alerts rules ls")),
    ("set_alert_rule", Command("alerts rules set")),
    ("remove_alert_rule", Command("alerts rules rm")),
    ("diagnose_workload", Command("diagnose")),
    ("diagnose_workloads", Command("diagnose")),
    ("list_recommendations", Command("council ls")),
    ("get_recommendation", Command("council show")),
    ("replay_recommendation", Command("council replay")),
    ("apply_recommendation", Command("council apply")),
    ("override_recommendation", Command("council apply")),
    ("snooze_recommendation", Command("council snooze")),
    ("dismiss_recommendation", Command("council dismiss")),
    ("get_council", Command("council status")),
    ("run_council", Command("council run")),
    ("pause_council", Command("council pause")),
    ("resume_council", Command("council resume")),
    ("get_healing_policy", Command("council policy")),
    ("set_healing_policy", Command("council policy")),
    ("get_workload_outlook", Command("council size")),
    ("get_cluster_outlook", Command("council forecast")),
    ("list_repositories", Command("repo ls")),
    ("get_repository", Command("repo show")),
    ("connect_repository", Command("repo connect")),
    ("disconnect_repository", Command("repo disconnect")),
    ("list_git_hosts", Command("repo token ls")),
    ("store_git_host", Command("repo token add")),
    ("remove_git_host", Command("repo token rm")),
    ("grant_git_host", Command("repo token grant")),
    (
        "list_hosted_repositories",
        ApiOnly("for the console's pickers"),
    ),
    ("list_hosted_branches", ApiOnly("for the console's pickers")),
    (
        "extend_workload",
        ApiOnly("for the console; a project file has `extends`"),
    ),
    ("update_shared_variables", Command("secret import")),
    (
        "copy_secret",
        ApiOnly("for the console's preview variables"),
    ),
    ("check_dns", ApiOnly("for the console's domain form")),
    ("list_previews", Command("pipelines previews")),
    ("list_pipeline_runs", Command("pipelines list")),
    ("get_problems", Command("status")),
    ("get_pipeline_run", Command("pipelines show")),
    ("start_pipeline_run", Command("pipelines run")),
    ("cancel_pipeline_run", Command("pipelines cancel")),
    ("retry_pipeline_run", Command("pipelines retry")),
    ("approve_pipeline_run", Command("pipelines approve")),
    ("accept_pipeline_run", Command("pipelines accept")),
    ("receive_git_hook", ApiOnly("for git hosts")),
    ("list_webhooks", Command("webhooks")),
    ("get_webhook", Command("webhooks show")),
    ("set_webhook", Command("webhooks set")),
    ("remove_webhook", Command("webhooks rm")),
    ("test_webhook", Command("webhooks test")),
    ("list_receivers", Command("notifications")),
    ("get_receiver", Command("notifications show")),
    ("set_receiver", Command("notifications add")),
    ("remove_receiver", Command("notifications rm")),
    ("test_receiver", Command("notifications test")),
    ("stream", ApiOnly("live updates over a WebSocket")),
    (
        "create_stream_ticket",
        ApiOnly("for WebSocket clients that cannot send headers"),
    ),
    ("get_cluster", Command("cluster")),
    (
        "get_state_digest",
        ApiOnly("for tests of the control plane"),
    ),
    ("snapshot", Command("cluster snapshot")),
    ("transfer_leader", Command("cluster transfer-leader")),
    ("resume_cluster", Command("cluster resume")),
    ("rotate_ca", Command("cluster rotate-ca")),
    ("rotate_root_key", Command("cluster root-key")),
    ("remove_server", Command("cluster leave")),
];

/// Looks up the CLI equivalent of an operation. A `patch_*` operation falls back to the entry for `set_*`.
fn cli_equivalent(id: &str) -> Option<CliEquivalent> {
    let lookup = |id: &str| {
        CLI_EQUIVALENTS
            .iter()
            .find(|(operation_id, _)| *operation_id == id)
            .map(|(_, equivalent)| *equivalent)
    };
    lookup(id).or_else(|| lookup(&format!("set_{}", id.strip_prefix("patch_")?)))
}

/// An operation in the embedded OpenAPI document.
struct Operation {
    id: String,
    method: String,
    path: String,
    summary: String,
}

fn operations(json: &[u8]) -> Vec<Operation> {
    let document: Value = serde_json::from_slice(json).expect("the document is JSON");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let paths = document["paths"].as_object().into_iter().flatten();
    let all = paths.flat_map(|(path, methods)| {
        methods
            .as_object()
            .into_iter()
            .flatten()
            .map(move |(method, definition)| (path, method, definition))
    });
    let to_operation = |(path, method, definition): (&String, &String, &Value)| Operation {
        id: text(&definition["operationId"]),
        method: method.to_uppercase(),
        path: path.clone(),
        summary: text(&definition["summary"]),
    };
    all.map(to_operation).collect()
}

fn list(terminal: Terminal) -> Result<(), Failure> {
    let row = |operation: Operation| {
        let equivalent = match cli_equivalent(&operation.id) {
            Some(Command(command)) => format!("optimus {command}"),
            Some(ApiOnly(reason)) => format!("({reason})"),
            None => String::new(),
        };
        vec![
            operation.method,
            operation.path,
            equivalent,
            operation.summary,
        ]
    };
    terminal.table(
        &["METHOD", "PATH", "COMMAND", "DESCRIPTION"],
        operations(&crate::extension::openapi_document())
            .into_iter()
            .map(row)
            .collect(),
    )?;
    Ok(())
}

fn read_body(argument: &str) -> Result<Vec<u8>, Failure> {
    let read = |source: &mut dyn Read| {
        let mut bytes = Vec::new();
        source
            .take(BODY_MAX + 1)
            .read_to_end(&mut bytes)
            .map(|_| bytes)
    };
    let bytes = match argument {
        "-" => read(&mut std::io::stdin().lock()),
        file if file.starts_with('@') => {
            std::fs::File::open(&file[1..]).and_then(|mut file| read(&mut file))
        }
        text => Ok(text.as_bytes().to_vec()),
    };
    let bytes =
        bytes.map_err(|error| Failure::usage("cannot read the body").because(error.to_string()))?;
    if bytes.len() as u64 > BODY_MAX {
        Err(Failure::usage(format!(
            "the body is larger than {BODY_MAX} bytes"
        )))
    } else {
        Ok(bytes)
    }
}

pub async fn run(args: &Args, global: &GlobalArgs, terminal: Terminal) -> Result<(), Failure> {
    let (method, path, body_arg) = match (&args.first, &args.second, &args.body) {
        (None, ..) => return list(terminal),
        (Some(path), second, None) if path.starts_with('/') => ("GET", path, second),
        (Some(method), Some(path), body) if path.starts_with('/') => (method.as_str(), path, body),
        (Some(word), ..) => {
            return Err(Failure::usage(format!("`{word}` is not an API path"))
                .hint("optimus api GET /v1/workloads"));
        }
    };
    let supported = ["GET", "POST", "PUT", "PATCH", "DELETE"];
    let method = supported
        .into_iter()
        .find(|supported| supported.eq_ignore_ascii_case(method))
        .ok_or_else(|| {
            let suggestion = closest_match(method, supported).unwrap_or("GET");
            Failure::usage(format!("unsupported HTTP method `{method}`"))
                .hint(format!("did you mean {suggestion}?"))
        })?;
    let header = |text: &String| match text.split_once(':') {
        Some((name, value)) => Ok((name.trim().to_owned(), value.trim().to_owned())),
        None => Err(Failure::usage(format!("invalid header `{text}`"))
            .hint("use NAME: VALUE, such as -H 'If-Match: *'")),
    };
    let headers = args
        .header
        .iter()
        .map(header)
        .collect::<Result<Vec<_>, _>>()?;
    let body = body_arg.as_deref().map(read_body).transpose()?;
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let method =
        Method::from_bytes(method.as_bytes()).map_err(|error| Failure::usage(error.to_string()))?;
    let headline = format!("cannot {method} {path}");
    if args.paginate {
        if method != Method::GET {
            return Err(Failure::usage("--paginate works only with GET requests"));
        }
        return print_all_pages(&session, path, &headers, &headline).await;
    }
    let mut out = std::io::stdout().lock();
    let mut last = b'\n';
    // Write chunks as they arrive: the response may be an endless stream.
    session
        .client
        .raw(method, path, &headers, body, &headline, |chunk| {
            last = chunk.last().copied().unwrap_or(last);
            out.write_all(chunk)?;
            out.flush()
        })
        .await?;
    if terminal.stdout_tty && last != b'\n' {
        writeln!(out)?;
    }
    Ok(())
}

/// Prints every item of a list, page by page.
async fn print_all_pages(
    session: &Session,
    path: &str,
    headers: &[(String, String)],
    headline: &str,
) -> Result<(), Failure> {
    let mut target = path.to_owned();
    loop {
        let mut body = Vec::new();
        let read = |chunk: &[u8]| {
            body.extend_from_slice(chunk);
            Ok(())
        };
        session
            .client
            .raw(Method::GET, &target, headers, None, headline, read)
            .await?;
        let page: Value = serde_json::from_slice(&body).unwrap_or_default();
        let Some(items) = page["items"].as_array() else {
            return Err(
                Failure::usage(format!("{path} does not return a list")).hint("omit --paginate")
            );
        };
        let mut out = std::io::stdout().lock();
        items.iter().try_for_each(|item| writeln!(out, "{item}"))?;
        let Some(next) = page["next_page_token"].as_str() else {
            return Ok(());
        };
        let separator = if path.contains('?') { '&' } else { '?' };
        target = format!("{path}{separator}page_token={next}");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;
    use crate::commands::args::Cli;

    /// Returns whether `words` names an existing subcommand.
    fn is_command(words: &str) -> bool {
        let mut command = Cli::command();
        words
            .split(' ')
            .all(|word| match command.find_subcommand(word).cloned() {
                Some(found) => {
                    command = found;
                    true
                }
                None => false,
            })
    }

    #[test]
    fn every_api_operation_has_a_cli_equivalent_or_a_reason() {
        let listed: BTreeSet<&str> = CLI_EQUIVALENTS.iter().map(|(id, _)| *id).collect();
        assert_eq!(
            listed.len(),
            CLI_EQUIVALENTS.len(),
            "an operation is listed twice"
        );
        let served = operations(include_bytes!("../../../docs/reference/openapi-v1.json"));
        let served: BTreeSet<&str> = served
            .iter()
            .map(|operation| operation.id.as_str())
            .collect();
        let missing: Vec<_> = served
            .iter()
            .filter(|id| cli_equivalent(id).is_none())
            .collect();
        assert!(missing.is_empty(), "add {missing:?} to CLI_EQUIVALENTS");
        let stale: Vec<_> = listed.difference(&served).collect();
        assert!(
            stale.is_empty(),
            "CLI_EQUIVALENTS lists operations that no longer exist: {stale:?}"
        );
        for (id, equivalent) in CLI_EQUIVALENTS {
            if let Command(command) = equivalent {
                assert!(is_command(command), "{id}: there is no `optimus {command}`");
            }
        }
    }
}
