//! Inspects the images of a deploy before it is proposed: the image behind each tag, and its `VOLUME` and `HEALTHCHECK`
//! instructions.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use optimus_common::WorkloadKey;
use optimus_common::protocol::ImageInspection;
use optimus_common::reason::code;
use optimus_common::spec::{
    Container, Driver, ImageDeclarations, Kind, ProjectSpec, PullPolicy, WorkloadSpec,
};
use optimus_core::image_declarations::inspecting_nodes;
use optimus_core::recorded_images::{is_leftover, is_moved_by_update};
use optimus_core::stack_updates::follows_tag;
use optimus_core::state::State;
use optimus_insight::diagnosis::pull_fix;

use crate::problem::ApiError;
use crate::request::context::Ctx;

/// Maximum number of requests to agents at once.
const REQUESTS_MAX: usize = 32;
/// Maximum number of nodes that are asked for one image. An image that is in no registry may be on any of them.
const NODES_MAX: usize = 8;
/// The time for all inspections of one request, well within its timeout.
const DEADLINE: Duration = Duration::from_secs(12);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The images that an inspection may pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pulls {
    None,
    /// Those that the deploy needs, and those whose containers ask for it.
    Needed,
    /// Also the present image of every tag.
    Newest,
}

/// Records the image in each spec, and the declarations in those that use them. Only for these are missing images
/// pulled. An image that no node can get is left to the deployment, which reports why.
///
/// # Errors
/// Fails with a retryable error while an image is being pulled, and if an image that is always pulled cannot be.
pub(super) async fn record(
    ctx: &Ctx,
    state: &State,
    project: &mut ProjectSpec,
    pulls: Pulls,
) -> Result<(), ApiError> {
    let may_pull = pulls != Pulls::None;
    let is_pulled = |spec: &WorkloadSpec| spec.build.is_none() && spec.container().is_some();
    for spec in project.workloads.values_mut() {
        spec.set_recorded_image(None);
    }
    if !project.workloads.values().any(is_pulled) {
        return Ok(());
    }
    let deadline = tokio::time::Instant::now() + DEADLINE;
    let mut requests = Vec::new();
    for (name, spec) in project.workloads.iter().filter(|(_, spec)| is_pulled(spec)) {
        let key = WorkloadKey {
            project: project.project.clone(),
            environment: project.environment.clone(),
            workload: name.clone(),
        };
        let mut merged = state.merged_spec(&key, spec);
        let current = state.current_image(&key, &merged).cloned();
        merged.set_recorded_image(current);
        let pulls_on_deploy = merged
            .container()
            .is_some_and(|found| found.options.pull_on_deploy);
        let updates =
            may_pull && follows_tag(&merged) && (pulls == Pulls::Newest || pulls_on_deploy);
        let records = updates || records_at_deploy(state, &key, &merged);
        let declares = spec.container().is_some_and(Container::uses_declarations);
        // Without a pull, a node's tag says nothing about an image that is always pulled.
        let trusts_nodes = merged
            .container()
            .is_some_and(|found| found.pull != PullPolicy::Always);
        let is_needed = declares || updates || (records && trusts_nodes);
        if !is_needed {
            continue;
        }
        requests.push(async move {
            // A deploy waits for a pull only if it needs the result.
            let image = merged
                .container()
                .filter(|_| declares || updates)
                .map(|found| found.image.clone());
            let request = async {
                match updates {
                    true => Box::pin(inspect_newest(ctx, state, &key, merged)).await,
                    false => inspect(ctx, state, &key, merged, may_pull && declares).await,
                }
            };
            let mut inspection = tokio::time::timeout_at(deadline, request)
                .await
                .unwrap_or(Some(ImageInspection::Pulling));
            if let Some(ImageInspection::Found(declared)) = &mut inspection {
                declared.resolved.take_if(|_| !records);
            }
            (key.workload, image, inspection)
        });
    }
    let results: Vec<_> = stream::iter(requests)
        .buffer_unordered(REQUESTS_MAX)
        .collect()
        .await;
    let mut pending = BTreeSet::new();
    for (name, image, inspection) in results {
        match (inspection, project.workloads.get_mut(&name)) {
            (Some(ImageInspection::Found(mut declared)), Some(spec)) => {
                spec.set_recorded_image(declared.resolved.take().map(|image| *image));
                spec.set_declarations(declared);
            }
            (Some(ImageInspection::Pulling), _) => pending.extend(image),
            (Some(ImageInspection::Unavailable(why)), _) => {
                let detail = format!("the image of {name} must be pulled, but that failed: {why}");
                return Err(
                    ApiError::new(StatusCode::CONFLICT, code::MISSING_DEPENDENCY, detail)
                        .hint(pull_fix(&why)),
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
    Err(self::pending(detail))
}

/// Pulls the image of a database again, on each node that runs it.
///
/// # Errors
/// Fails with a retryable error while the image is being pulled, and if it cannot be.
pub(super) async fn pull_newest(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
) -> Result<(), ApiError> {
    let Some(release) = optimus_core::databases::release(state, key) else {
        return Ok(());
    };
    let mut spec = WorkloadSpec::clone(&release.spec);
    let tag = match &mut spec.driver {
        Driver::Container(container) if container.pull != PullPolicy::Never => {
            container.pull = PullPolicy::Always;
            container.image.clone()
        }
        _ => return Ok(()),
    };
    ctx.shared
        .deps
        .secrets
        .add_registry_login(state, key, &mut spec);
    let pulls = state.allocs_of(key).filter(|alloc| alloc.run).map(|alloc| {
        tokio::time::timeout(
            DEADLINE,
            ctx.shared.deps.agents.inspect_image(alloc.node, &spec),
        )
    });
    for result in join_all(pulls).await {
        let why = match result {
            Ok(Ok(ImageInspection::Found(_))) => continue,
            Ok(Ok(ImageInspection::Pulling)) | Err(_) => {
                return Err(pending(format!("pulling image {tag}")));
            }
            Ok(Ok(ImageInspection::Unavailable(why))) => why,
            Ok(Err(error)) => error.to_string(),
        };
        let detail = format!("image {tag} cannot be pulled: {why}");
        return Err(
            ApiError::new(StatusCode::CONFLICT, code::MISSING_DEPENDENCY, detail)
                .hint(pull_fix(&why)),
        );
    }
    Ok(())
}

fn pending(detail: String) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, code::IMAGE_PENDING, detail).retry(RETRY_AFTER)
}

/// Returns whether the deploy records the image. A single replica of a new tag records it when it starts, because only
/// then is its node known.
fn records_at_deploy(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> bool {
    let replicas = spec
        .replicas
        .or(state.workload(key).map(|row| row.replicas));
    let has_several =
        spec.kind == Kind::Daemon || spec.autoscale.is_some() || replicas.unwrap_or(1) > 1;
    spec.image_tag().is_some() && (has_several || spec.recorded_image().is_some())
}

/// Pulls the tag of `spec`. A release whose image came from no registry keeps the node's image if that fails.
async fn inspect_newest(
    ctx: &Ctx,
    state: &State,
    key: &WorkloadKey,
    spec: WorkloadSpec,
) -> Option<ImageInspection> {
    let mut pulled = spec.clone();
    if let Driver::Container(container) = &mut pulled.driver {
        container.pull = PullPolicy::Always;
    }
    match inspect(ctx, state, key, pulled, true).await {
        Some(ImageInspection::Unavailable(_))
            if spec
                .recorded_image()
                .is_some_and(|image| image.digests.is_empty()) =>
        {
            inspect(ctx, state, key, spec, false).await
        }
        // Otherwise the deploy would report that nothing has changed.
        None if spec.recorded_image().is_some() => Some(ImageInspection::Unavailable(
            "no node that could run it is connected".into(),
        )),
        inspection => inspection,
    }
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
    if may_pull {
        ctx.shared
            .deps
            .secrets
            .add_registry_login(state, key, &mut spec);
    }
    let is_pulled_by_hand = spec.container()?.pull == PullPolicy::Never;
    let mut has_response = false;
    for node in nodes.into_iter().take(NODES_MAX) {
        if let Driver::Container(container) = &mut spec.driver {
            // One failed pull is enough.
            container.pull = if may_pull && !has_response {
                container.pull
            } else {
                PullPolicy::Never
            };
        }
        let must_pull = spec.container()?.pull == PullPolicy::Always;
        let response = deps.agents.inspect_image(node, &spec).await;
        has_response |= response.is_ok();
        match response {
            Ok(ImageInspection::Unavailable(_)) if !must_pull => {}
            Err(_) => {}
            Ok(ImageInspection::Found(mut declared)) => {
                if let Some(found) = &mut declared.resolved {
                    found.node = Some(node);
                    found.is_from_update = must_pull;
                }
                let images = declared.resolved.as_deref().zip(spec.recorded_image());
                let is_ignored = images.is_some_and(|(found, known)| {
                    is_leftover(found, known)
                        || (!is_pulled_by_hand && is_moved_by_update(state, found, known))
                });
                if must_pull || !is_ignored {
                    let declared = with_current_ids(state, key, &spec, declared);
                    return Some(ImageInspection::Found(declared));
                }
            }
            Ok(inspection) => return Some(inspection),
        }
    }
    None
}

/// Keeps the IDs of the current release if a node found its image, because the ID of one image differs between nodes.
fn with_current_ids(
    state: &State,
    key: &WorkloadKey,
    spec: &WorkloadSpec,
    mut declared: ImageDeclarations,
) -> ImageDeclarations {
    if let (Some(found), Some(known)) = (&mut declared.resolved, spec.recorded_image())
        && found.is_same_as(known)
    {
        **found = known.clone();
        declared.id = state.current_declared_id(key).cloned();
    }
    declared
}
