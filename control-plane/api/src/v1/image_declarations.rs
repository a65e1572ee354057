//! Asks nodes for the `VOLUME` and `HEALTHCHECK` instructions of the images in a deploy, before it is proposed.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::StatusCode;
use optimus_common::WorkloadKey;
use optimus_common::protocol::ImageInspection;
use optimus_common::reason::code;
use optimus_common::spec::{Container, Driver, ProjectSpec, PullPolicy, WorkloadSpec};
use optimus_core::image_declarations::inspecting_nodes;
use optimus_core::state::{SecretKey, State};

use crate::problem::ApiError;
use crate::request::context::{Ctx, Freshness};

/// Maximum number of requests to agents at once.
const REQUESTS_MAX: usize = 32;
/// Maximum number of nodes that are asked for one image. An image that is in no registry may be on any of them.
const NODES_MAX: usize = 8;
/// The time for all inspections of one request, well within its timeout.
const DEADLINE: Duration = Duration::from_secs(12);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Records the declarations in each spec that uses them. Only with `may_pull` are missing images pulled. An image that
/// no node can get is left to the deployment, which reports why.
///
/// # Errors
/// Fails with a retryable error while an image is being pulled, and if an image that is always pulled cannot be.
pub(super) async fn record(
    ctx: &Ctx,
    project: &mut ProjectSpec,
    may_pull: bool,
) -> Result<(), ApiError> {
    let wanted = |spec: &WorkloadSpec| {
        spec.build.is_none() && spec.container().is_some_and(Container::uses_declarations)
    };
    if !project.workloads.values().any(wanted) {
        return Ok(());
    }
    let state = ctx.read(Freshness::default()).await?;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    let mut requests = Vec::new();
    for (name, spec) in project.workloads.iter().filter(|(_, spec)| wanted(spec)) {
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload: name.clone(),
        };
        let merged = state.merged_spec(&key, spec);
        let state = &state;
        requests.push(async move {
            let image = merged.container().map(|found| found.image.clone());
            let inspection =
                tokio::time::timeout_at(deadline, inspect(ctx, state, &key, merged, may_pull))
                    .await;
            (
                key.workload,
                image,
                inspection.unwrap_or(Some(ImageInspection::Pulling)),
            )
        });
    }
    let results: Vec<_> = stream::iter(requests)
        .buffer_unordered(REQUESTS_MAX)
        .collect()
        .await;
    let mut pending = BTreeSet::new();
    for (name, image, inspection) in results {
        match (inspection, project.workloads.get_mut(&name)) {
            (Some(ImageInspection::Found(declared)), Some(spec)) => spec.set_declarations(declared),
            (Some(ImageInspection::Pulling), _) => pending.extend(image),
            (Some(ImageInspection::Unavailable(why)), _) => {
                let detail = format!("{name} always pulls its image, but that failed: {why}");
                return Err(
                    ApiError::new(StatusCode::CONFLICT, code::MISSING_DEPENDENCY, detail)
                        .hint("check the image's name and the registry"),
                );
            }
            _ => {}
        }
    }
    let Some(first) = pending.first().filter(|_| may_pull) else {
        return Ok(());
    };
    let detail = match pending.len() - 1 {
        0 => format!("pulling image {first}"),
        more => format!("pulling image {first} and {more} more"),
    };
    Err(
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::IMAGE_PENDING, detail)
            .retry(RETRY_AFTER),
    )
}

/// Returns the first result of a node that has the image or is pulling it.
async fn inspect(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    mut spec: WorkloadSpec,
    may_pull: bool,
) -> Option<ImageInspection> {
    let deps = &ctx.shared.deps;
    let nodes = inspecting_nodes(state, key, &spec);
    let login = spec.container()?.auth_secret.clone();
    spec.secret_values
        .extend(login.filter(|_| may_pull).and_then(|name| {
            let secret = SecretKey::for_workload(key, &name);
            let version = state.secrets.get(&secret)?.versions.last()?;
            Some((name, deps.secrets.open(state, &secret, version).ok()?))
        }));
    for (index, node) in nodes.into_iter().take(NODES_MAX).enumerate() {
        if let Driver::Container(container) = &mut spec.driver {
            // One failed pull is enough.
            container.pull = if may_pull && index == 0 {
                container.pull
            } else {
                PullPolicy::Never
            };
        }
        let must_pull = spec.container()?.pull == PullPolicy::Always;
        match deps.agents.inspect_image(node, &spec).await {
            Ok(ImageInspection::Unavailable(_)) if !must_pull => {}
            Err(_) => {}
            Ok(inspection) => return Some(inspection),
        }
    }
    None
}
