//! `optimus api`: sends raw authenticated requests, and lists the CLI equivalent of each API operation.

use std::io::{Read, Write};

use optimus_control_plane::api::openapi;
use reqwest::Method;
use serde_json::Value;

use crate::args::Global;
use crate::commands::{ScopeArgs, Session};
use crate::error::{Failure, nearest};
use crate::output::Terminal;

pub const EXAMPLES: &str = "Examples:
  optimus api                                       what can be asked, and the verb that does the same
  optimus api /v1/workloads?page_size=5
  optimus api --paginate '/v1/audit?after=0'        everything, an item a line
  optimus api POST /v1/projects/shop/envs/prod/workloads/web:scale '{\"copies\": 5}'
  optimus api PATCH /v1/projects/shop/envs/prod '{\"protected\": true}'
  optimus api PUT /v2/pools/gpu @pool.json -H 'If-Match: *'";

/// Maximum size of a request body.
const BODY_MAX: u64 = optimus_control_plane::api::BODY_MAX as u64;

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
enum By {
    Verb(&'static str),
    /// The operation is meant for programs, or is one step of a command.
    Nobody(&'static str),
}

use By::{Nobody, Verb};

/// The CLI equivalent of every API operation. A test checks that the table is complete, so the CLI keeps up with the
/// API.
const VERBS: &[(&str, By)] = &[
    ("healthz", Nobody("for load balancers")),
    ("readyz", Nobody("for load balancers")),
    ("version", Verb("version")),
    ("metrics", Nobody("for Prometheus")),
    ("federate", Nobody("for Prometheus")),
    ("openapi", Verb("api")),
    ("get_status", Verb("status")),
    ("get_fleet_summary", Verb("status")),
    ("summarize_workloads", Verb("status")),
    ("fleet_metrics", Nobody("the last hour in one line, for the console; `optimus top` tells who uses it")),
    ("get_analytics", Nobody("figures of one server, for the console")),
    ("deploy", Verb("deploy")),
    ("plan", Verb("plan")),
    ("batch", Nobody("several of the others in one request")),
    ("read_project_file", Nobody("for the console; `optimus validate` reads files here")),
    ("list_workloads", Verb("status")),
    ("get_workload", Verb("status")),
    ("explain_workload", Verb("explain")),
    ("remove_workload", Verb("rm")),
    ("patch_workload", Nobody("one field of what `optimus deploy` sets, for programs without a project file")),
    ("scale_workload", Verb("scale")),
    ("restart_workload", Verb("restart")),
    ("stop_workload", Verb("stop")),
    ("promote", Verb("promote")),
    ("pause", Verb("pause")),
    ("resume", Verb("resume")),
    ("abort", Verb("abort")),
    ("retry", Verb("retry")),
    ("rollback", Verb("rollback")),
    ("approve", Verb("approve")),
    ("list_artifacts", Nobody("what `optimus deploy` has uploaded; `optimus releases` tells what is made of it")),
    ("get_artifact", Nobody("a part of `optimus deploy`")),
    ("put_artifact", Nobody("a part of `optimus deploy`")),
    ("list_workload_allocations", Verb("ps")),
    ("list_allocations", Verb("ps")),
    ("get_allocation", Verb("explain")),
    ("explain_allocation", Verb("explain")),
    ("allocation_metrics", Verb("top")),
    ("get_usage", Verb("top")),
    ("node_metrics", Verb("top")),
    ("exec", Verb("exec")),
    ("run_action", Verb("action")),
    ("forward", Verb("port-forward")),
    ("download", Verb("cp")),
    ("upload", Verb("cp")),
    ("signal", Verb("signal")),
    ("list_checks", Verb("explain")),
    ("workload_logs", Verb("logs")),
    ("list_releases", Verb("releases")),
    ("get_release", Verb("releases")),
    ("list_deployments", Verb("deployments")),
    ("get_deployment", Verb("deployments show")),
    ("list_builds", Verb("builds")),
    ("get_build", Verb("builds")),
    ("build_logs", Verb("builds")),
    ("cancel_build", Verb("builds")),
    ("list_operations", Nobody("deployments, builds and backups at once, for programs that wait")),
    ("get_operation", Nobody("the same")),
    ("cancel_operation", Verb("backup cancel")),
    ("list_endpoints", Nobody("for routers")),
    ("ack_endpoints", Nobody("for routers")),
    ("list_nodes", Verb("nodes ls")),
    ("get_node", Verb("nodes show")),
    ("remove_node", Verb("nodes rm")),
    ("patch_node", Nobody("several of these in one step, for programs")),
    ("label_node", Verb("nodes label")),
    ("set_node_pool", Verb("nodes pool")),
    ("cordon_node", Verb("nodes cordon")),
    ("uncordon_node", Verb("nodes uncordon")),
    ("drain_node", Verb("nodes drain")),
    ("preview_drain", Verb("nodes drain")),
    ("cancel_drain", Verb("nodes uncordon")),
    ("get_rebalance", Verb("rebalance")),
    ("set_rebalance", Verb("rebalance")),
    ("rebalance", Verb("rebalance")),
    ("list_quotas", Verb("quota ls")),
    ("get_project_quota", Verb("quota show")),
    ("set_project_quota", Verb("quota set")),
    ("remove_project_quota", Verb("quota rm")),
    ("get_environment_quota", Verb("quota show")),
    ("set_environment_quota", Verb("quota set")),
    ("remove_environment_quota", Verb("quota rm")),
    ("list_pools", Verb("pool ls")),
    ("get_pool", Verb("pool show")),
    ("set_pool", Verb("pool set")),
    ("remove_pool", Verb("pool rm")),
    ("list_volumes", Verb("volume ls")),
    ("get_volume", Verb("volume inspect")),
    ("set_volume", Verb("volume create")),
    ("remove_volume", Verb("volume rm")),
    ("list_secrets", Verb("secret ls")),
    ("get_secret", Verb("secret show")),
    ("set_secret", Verb("secret set")),
    ("remove_secret", Verb("secret rm")),
    ("list_backups", Verb("backup ls")),
    ("list_recovery_points", Verb("backup ls")),
    ("get_backup_run", Verb("backup run")),
    ("get_backup_progress", Verb("backup run")),
    ("back_up", Verb("backup run")),
    ("restore", Verb("backup restore")),
    ("preview_restore", Verb("backup restore")),
    ("check_backups", Verb("backup check")),
    ("drill_backup", Verb("backup drill")),
    ("remove_backups", Verb("backup rm")),
    ("download_backup", Verb("backup get")),
    ("list_backup_files", Verb("backup show")),
    ("get_backup_usage", Verb("backup usage")),
    ("list_backup_repositories", Verb("backup usage")),
    ("rotate_backup_key", Verb("backup keys rotate")),
    ("get_recovery_key", Verb("backup keys")),
    ("set_recovery_key", Verb("backup keys")),
    ("list_projects", Verb("projects")),
    ("get_project", Verb("projects")),
    ("list_environments", Verb("env ls")),
    ("get_environment", Verb("env show")),
    ("set_environment", Verb("env set")),
    ("remove_environment", Verb("env rm")),
    ("diff_environments", Verb("env diff")),
    ("promote_releases", Verb("promote")),
    ("list_jobs", Verb("jobs")),
    ("get_job", Verb("jobs")),
    ("list_runs", Verb("runs")),
    ("get_run", Verb("runs")),
    ("start_run", Verb("run")),
    ("cancel_run", Verb("runs")),
    ("create_join_token", Verb("nodes join-token")),
    ("list_join_tokens", Verb("nodes join-token ls")),
    ("revoke_join_token", Verb("nodes join-token rm")),
    ("create_login_code", Verb("console")),
    ("log_in", Nobody("for browsers")),
    ("login_options", Nobody("for the login page")),
    ("begin_login", Nobody("for the login page")),
    ("log_out", Verb("logout")),
    ("create_tokens", Verb("login")),
    ("admit_device", Nobody("in a browser, for `optimus login`")),
    ("openid_configuration", Nobody("for whoever checks tokens")),
    ("get_identity_issuer", Verb("access issuer")),
    ("set_identity_issuer", Verb("access issuer")),
    ("jwks", Nobody("for whoever checks tokens")),
    ("whoami", Verb("whoami")),
    ("change_password", Verb("access passwd")),
    ("check_access", Verb("access can")),
    ("list_sessions", Verb("access sessions")),
    ("get_session", Verb("access sessions")),
    ("revoke_session", Verb("access sessions rm")),
    ("list_users", Verb("access users")),
    ("get_user", Verb("access users show")),
    ("add_user", Verb("access users add")),
    ("set_user", Verb("access users passwd")),
    ("remove_user", Verb("access users rm")),
    ("list_roles", Verb("access roles")),
    ("get_role", Verb("access roles show")),
    ("set_role", Verb("access roles set")),
    ("remove_role", Verb("access roles rm")),
    ("list_bindings", Verb("access ls")),
    ("bind_role", Verb("access grant")),
    ("unbind_role", Verb("access revoke")),
    ("list_keys", Verb("access keys")),
    ("get_key", Verb("access keys")),
    ("create_key", Verb("access keys add")),
    ("revoke_key", Verb("access keys rm")),
    ("list_identity_providers", Verb("access providers")),
    ("get_identity_provider", Verb("access providers show")),
    ("set_identity_provider", Verb("access providers set")),
    ("remove_identity_provider", Verb("access providers rm")),
    ("replace_signing_keys", Verb("access replace-signing-key")),
    ("list_audit", Verb("audit")),
    ("get_audit_head", Verb("audit export")),
    ("list_events", Verb("events")),
    ("list_webhooks", Verb("webhooks")),
    ("get_webhook", Verb("webhooks show")),
    ("set_webhook", Verb("webhooks set")),
    ("remove_webhook", Verb("webhooks rm")),
    ("test_webhook", Verb("webhooks test")),
    ("stream", Nobody("what changes, live, for the console and for programs")),
    ("create_stream_ticket", Nobody("for who cannot send a header with the stream")),
    ("get_cluster", Verb("cluster")),
    ("get_state_digest", Nobody("for tests of the control plane")),
    ("snapshot", Verb("cluster snapshot")),
    ("transfer_leader", Verb("cluster transfer-leader")),
    ("resume_cluster", Verb("cluster resume")),
    ("rotate_ca", Verb("cluster rotate-ca")),
    ("rotate_root_key", Verb("cluster root-key")),
    ("remove_server", Verb("cluster leave")),
];

/// Looks up the CLI equivalent of an operation. A `patch_*` operation falls back to the entry for `set_*`.
fn by(id: &str) -> Option<By> {
    let of = |id: &str| VERBS.iter().find(|(known, _)| *known == id).map(|(_, by)| *by);
    of(id).or_else(|| of(&format!("set_{}", id.strip_prefix("patch_")?)))
}

/// An operation in the embedded OpenAPI document.
struct Operation {
    id: String,
    method: String,
    path: String,
    about: String,
}

fn operations() -> Vec<Operation> {
    let document: Value = serde_json::from_slice(&openapi::served(1)).expect("the document is JSON");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let paths = document["paths"].as_object().into_iter().flatten();
    let all = paths.flat_map(|(path, methods)| methods.as_object().into_iter().flatten().map(move |(method, of)| (path, method, of)));
    let shown = |(path, method, of): (&String, &String, &Value)| Operation {
        id: text(&of["operationId"]),
        method: method.to_uppercase(),
        path: path.clone(),
        about: text(&of["summary"]),
    };
    all.map(shown).collect()
}

fn list(terminal: Terminal) -> Result<(), Failure> {
    let row = |of: Operation| {
        let by = match by(&of.id) {
            Some(Verb(verb)) => format!("optimus {verb}"),
            Some(Nobody(why)) => format!("({why})"),
            None => String::new(),
        };
        vec![of.method, of.path, by, of.about]
    };
    terminal.table(&["METHOD", "PATH", "THE SAME AS", "WHAT"], operations().into_iter().map(row).collect())?;
    Ok(())
}

fn body(given: &str) -> Result<Vec<u8>, Failure> {
    let read = |source: &mut dyn Read| {
        let mut bytes = Vec::new();
        source.take(BODY_MAX + 1).read_to_end(&mut bytes).map(|_| bytes)
    };
    let bytes = match given {
        "-" => read(&mut std::io::stdin().lock()),
        file if file.starts_with('@') => std::fs::File::open(&file[1..]).and_then(|mut file| read(&mut file)),
        text => Ok(text.as_bytes().to_vec()),
    };
    let bytes = bytes.map_err(|error| Failure::usage("cannot read the body").because(error.to_string()))?;
    if bytes.len() as u64 > BODY_MAX { Err(Failure::usage(format!("the body is larger than {BODY_MAX} bytes"))) } else { Ok(bytes) }
}

pub async fn run(args: &Args, global: &Global, terminal: Terminal) -> Result<(), Failure> {
    let (method, path, given) = match (&args.first, &args.second, &args.body) {
        (None, ..) => return list(terminal),
        (Some(path), second, None) if path.starts_with('/') => ("GET", path, second),
        (Some(method), Some(path), body) if path.starts_with('/') => (method.as_str(), path, body),
        (Some(word), ..) => return Err(Failure::usage(format!("`{word}` is no path")).hint("optimus api GET /v1/workloads")),
    };
    let known = ["GET", "POST", "PUT", "PATCH", "DELETE"];
    let method = known.into_iter().find(|known| known.eq_ignore_ascii_case(method)).ok_or_else(|| {
        let near = nearest(method, known).unwrap_or("GET");
        Failure::usage(format!("`{method}` is no method of the API")).hint(format!("did you mean {near}?"))
    })?;
    let header = |text: &String| match text.split_once(':') {
        Some((name, value)) => Ok((name.trim().to_owned(), value.trim().to_owned())),
        None => Err(Failure::usage(format!("`{text}` is no header")).hint("-H 'If-Match: *'")),
    };
    let headers = args.header.iter().map(header).collect::<Result<Vec<_>, _>>()?;
    let body = given.as_deref().map(body).transpose()?;
    let session = Session::open(global, &ScopeArgs::default(), terminal)?;
    let method = Method::from_bytes(method.as_bytes()).map_err(|error| Failure::usage(error.to_string()))?;
    let what = format!("cannot {method} {path}");
    if args.paginate {
        if method != Method::GET {
            return Err(Failure::usage("--paginate is for lists, which are read with GET"));
        }
        return pages(&session, path, &headers, &what).await;
    }
    let mut out = std::io::stdout().lock();
    let mut last = b'\n';
    // Write chunks as they arrive: the response may be an endless stream.
    session
        .client
        .raw(method, path, &headers, body, &what, |piece| {
            last = piece.last().copied().unwrap_or(last);
            out.write_all(piece)?;
            out.flush()
        })
        .await?;
    if terminal.stdout_tty && last != b'\n' {
        writeln!(out)?;
    }
    Ok(())
}

/// Prints every item of a list, page by page.
async fn pages(session: &Session, path: &str, headers: &[(String, String)], what: &str) -> Result<(), Failure> {
    let mut target = path.to_owned();
    loop {
        let mut whole = Vec::new();
        let read = |piece: &[u8]| {
            whole.extend_from_slice(piece);
            Ok(())
        };
        session.client.raw(Method::GET, &target, headers, None, what, read).await?;
        let page: Value = serde_json::from_slice(&whole).unwrap_or_default();
        let Some(items) = page["items"].as_array() else {
            return Err(Failure::usage(format!("{path} is no list")).hint("leave out --paginate"));
        };
        let mut out = std::io::stdout().lock();
        items.iter().try_for_each(|item| writeln!(out, "{item}"))?;
        let Some(next) = page["next_page_token"].as_str() else { return Ok(()) };
        let joint = if path.contains('?') { '&' } else { '?' };
        target = format!("{path}{joint}page_token={next}");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    /// Returns whether `words` names an existing subcommand.
    fn is_verb(words: &str) -> bool {
        let mut command = Cli::command();
        words.split(' ').all(|word| match command.find_subcommand(word).cloned() {
            Some(found) => {
                command = found;
                true
            }
            None => false,
        })
    }

    #[test]
    fn what_programs_can_do_people_can() {
        let known: BTreeSet<&str> = VERBS.iter().map(|(id, _)| *id).collect();
        assert_eq!(known.len(), VERBS.len(), "an operation is there twice");
        let served = operations();
        let served: BTreeSet<&str> = served.iter().map(|of| of.id.as_str()).collect();
        let without: Vec<_> = served.iter().filter(|id| by(id).is_none()).collect();
        assert!(without.is_empty(), "say in VERBS which verb does the same as {without:?}, or why none does");
        let gone: Vec<_> = known.difference(&served).collect();
        assert!(gone.is_empty(), "there is no operation {gone:?} any more");
        for (id, by) in VERBS {
            if let Verb(verb) = by {
                assert!(is_verb(verb), "{id}: there is no `optimus {verb}`");
            }
        }
    }
}
