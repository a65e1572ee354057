//! Starts a changed database on empty data beside the running one, so that a mistake in the change stops nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use optimus_common::protocol::{Blob, DesiredAlloc, TEXT_MAX};
use optimus_common::secret::SecretValue;
use optimus_common::spec::database::SCRIPT_FILE;
use optimus_common::spec::{
    CommandLine, Driver as DriverSpec, Placement, RuntimeSpec, WorkloadSpec,
};
use optimus_common::{AllocId, Bytes, Reason, WorkloadKey, WorkloadText};
use tokio_util::sync::CancellationToken;

use crate::alloc::context::AllocContext;
use crate::data_dir::alloc_dir;
use crate::driver::{Driver, StartRequest};
use crate::logs;
use crate::storage::volumes::variable_name;

const TIME_MAX: Duration = Duration::from_secs(60);
/// The workload that the run belongs to, which decides only its user.
const KEY: [&str; 3] = ["optimus", "trial", "database"];
/// The number of log lines that are searched for the error, and that are quoted.
const LINES_READ: usize = 200;
const LINES_QUOTED: usize = 3;

/// The settings that size a cache, with the bytes that a number without a unit counts.
const CACHE_SETTINGS: [(&str, u64); 3] = [
    ("shared_buffers", 8192),
    ("innodb_buffer_pool_size", 1),
    ("maxmemory", 1),
];

#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "{engine} does not start with this change, so the running server was not stopped; {output}"
    )]
    Start {
        engine: &'static str,
        output: WorkloadText,
    },
    #[error(
        "`settings.{0}` does not fit in the memory limit of {1}, so the running server was not stopped; lower it, or raise `memory`"
    )]
    Cache(&'static str, Bytes),
}

/// A server starts with a cache that exceeds its memory limit, and is killed once the cache has filled.
fn check_caches(settings: &BTreeMap<String, String>, limit: Bytes) -> Result<(), Refusal> {
    for (name, value) in settings {
        let name = name.to_ascii_lowercase().replace('-', "_");
        let Some((name, unit)) = CACHE_SETTINGS.into_iter().find(|(known, _)| *known == name)
        else {
            continue;
        };
        let size = match value.parse::<u64>() {
            Ok(count) => Ok(Bytes(count.saturating_mul(unit))),
            Err(_) => value.parse::<Bytes>(),
        };
        if size.is_ok_and(|size| size >= limit) {
            return Err(Refusal::Cache(name, limit));
        }
    }
    Ok(())
}

/// Fails only for a certain mistake. A trial that cannot run proves nothing, and must not block a repair.
pub(super) async fn run(
    ctx: &AllocContext,
    driver: &dyn Driver,
    spec: &WorkloadSpec,
) -> Result<(), Refusal> {
    let Some(database) = &spec.database else {
        return Ok(());
    };
    check_caches(&database.settings, spec.resources.memory_limit)?;
    let engine = database.engine.facts().title;
    let spec = Arc::new(without_data(spec.clone()));
    let id = AllocId(ctx.runtime.env.new_id());
    let [project, environment, workload] =
        KEY.map(|name| name.parse().expect("the names are valid"));
    let alloc = Arc::new(DesiredAlloc {
        id,
        key: WorkloadKey {
            project,
            environment,
            workload,
        },
        index: 0,
        release: 0,
        run: true,
        ports: vec![],
        spec: Blob::encode(&*spec),
    });
    let (files, _) = ctx.files.render(&alloc, &spec, 1);
    let request = StartRequest {
        alloc,
        spec,
        attempt: 1,
        files: files.map(Arc::new),
        lease: None,
        cancel: CancellationToken::new(),
        network: Default::default(),
    };
    let ended = match driver.start(request).await {
        Ok(run) => tokio::time::timeout(TIME_MAX, run.wait())
            .await
            .ok()
            .map(|end| end.reason),
        Err(error) => Some(error.reason),
    };
    let dir = alloc_dir(&ctx.allocs_dir, id);
    let lines = logs::tail(&dir, 1, LINES_READ).unwrap_or_default();
    crate::backup::remove_run(&ctx.for_backups(vec![]), driver, id).await;
    match ended {
        Some(Reason::Exited { exit }) if exit.code == Some(0) => Ok(()),
        Some(Reason::Exited { exit }) if exit.code.is_some() => Err(Refusal::Start {
            engine,
            output: quote_error(&lines),
        }),
        reason => {
            tracing::warn!(?reason, "the trial of a changed database has no result");
            Ok(())
        }
    }
}

/// Returns the spec without its volumes, ports and secrets. Its data is in the run's temporary directory.
fn without_data(mut spec: WorkloadSpec) -> WorkloadSpec {
    let volume = variable_name("");
    let script = format!(
        "export {volume}=\"${{TMPDIR:-/tmp}}/trial\"; mkdir \"${volume}\" && exec /bin/sh \"$OPTIMUS_FILES/{SCRIPT_FILE}\" trial"
    );
    spec.run = CommandLine::Shell(script);
    spec.ports = vec![];
    spec.network = Default::default();
    spec.backup = None;
    spec.placement = Placement {
        constraints: spec.placement.constraints,
        ..Placement::default()
    };
    spec.runtime = RuntimeSpec {
        sandbox: spec.runtime.sandbox,
        ..RuntimeSpec::default()
    };
    if let DriverSpec::Container(container) = &mut spec.driver {
        container.mounts = vec![];
        container.ports = BTreeMap::new();
    }
    spec.secrets = vec![];
    if let Some(database) = &mut spec.database {
        database.standby_secret = None;
        let password =
            SecretValue::new("password-of-a-trial".to_owned()).expect("the password is valid");
        spec.secret_values = BTreeMap::from([(database.password_secret.clone(), password)]);
    }
    spec
}

/// MariaDB marks its errors, and follows them with pages of advice. The other engines end with theirs.
fn quote_error(lines: &[String]) -> WorkloadText {
    let marked = lines
        .iter()
        .map(String::as_str)
        .filter(|line| line.contains("[ERROR]"));
    let mut quoted = Vec::from_iter(marked.take(LINES_QUOTED));
    if quoted.is_empty() {
        let last = &lines[lines.len().saturating_sub(LINES_QUOTED)..];
        quoted = last.iter().map(String::as_str).collect();
    }
    let mut text = WorkloadText::from(quoted.join(" "));
    text.truncate(TEXT_MAX);
    text
}
