//! The API's view of the needs that no node can meet, and of the database versions that can run.

use optimus_api_types::v1::{DatabaseOffer, NeedView};
use optimus_common::WorkloadKey;
use optimus_common::reason::{NeedFix, UnmetNeed};
use optimus_common::spec::build::toolchains::{Availability, Requirement};
use optimus_common::spec::database::Engine;
use optimus_common::spec::{Kind, ParseContext, WorkloadSpec, parse_toml};
use optimus_core::databases::{adapt_to_cluster, data_format};
use optimus_core::scheduler::{packaged_series, unmet_build_need, unmet_need};
use optimus_core::state::{DataFormat, State};

/// Returns the need that a deploy of `spec` would leave unmet. The spec must include its defaults and overrides.
pub fn planned_need(state: &State, key: &WorkloadKey, spec: &WorkloadSpec) -> Option<NeedView> {
    // The deploy is refused on any node, and that error names the way to upgrade.
    let formats = data_format(state, key).zip(DataFormat::of(spec));
    if formats.is_some_and(|(stored, wanted)| stored != wanted) {
        return None;
    }
    let need = unmet_need(state, key, spec)?;
    let row = state.workload(key);
    let replicas = spec.replicas.or(row.map(|row| row.replicas));
    let is_stopped = row.is_some_and(|row| row.stopped);
    let starts_replicas = spec.kind == Kind::Service && replicas != Some(0) && !is_stopped;
    // A workload that has been deployed with the same need may be unchanged, or reuse its build.
    let stable = row.and_then(|row| state.release(key, row.stable?));
    let is_known = stable.is_some_and(|release| {
        let mut stable = WorkloadSpec::clone(&release.spec);
        if let Some(plan) = stable.build.as_mut().filter(|_| needs_build(spec)) {
            plan.provenance = None;
        }
        unmet_need(state, key, &stable).as_ref() == Some(&need)
    });
    let blocks = !is_known && (starts_replicas || unmet_build_need(state, key, spec).is_some());
    Some(NeedView::new(need, blocks))
}

/// Returns the tools that no node has yet, in plain words. Only the download shows whether their source has them.
pub fn planned_downloads(state: &State, spec: &WorkloadSpec) -> Vec<String> {
    let plan = spec.build.as_ref().filter(|_| needs_build(spec));
    let mut tools = plan.map(Requirement::for_build).unwrap_or_default();
    tools.extend(Requirement::for_run(spec));
    let mut titles = Vec::new();
    for tool in tools {
        let nodes = state.nodes.values();
        let best = nodes.map(|node| tool.availability(&node.facts.attributes));
        if best.max() == Some(Availability::Fetchable) && !titles.contains(&tool.title()) {
            titles.push(tool.title());
        }
    }
    titles
}

fn needs_build(spec: &WorkloadSpec) -> bool {
    (spec.build.as_ref()).is_some_and(|plan| plan.provenance.is_none())
}

/// Returns the version to propose for a new database: the current one if it can run, or else an installed one. If
/// none can run, it is the version that is easiest to install.
pub fn database_offer(state: &State, engine: Engine) -> DatabaseOffer {
    let current = engine.facts().example_version.trim_matches('"');
    let version = match need_of_new_database(state, engine, current).map(|need| need.fix) {
        None => current.to_owned(),
        Some(NeedFix::SetVersion { version }) => version,
        Some(_) => (state.nodes.values())
            .find_map(|node| packaged_series(node, engine.facts().name))
            .unwrap_or(current)
            .to_owned(),
    };
    DatabaseOffer {
        engine,
        unmet_need: need_of_new_database(state, engine, &version)
            .map(|need| NeedView::new(need, true)),
        version,
    }
}

fn need_of_new_database(state: &State, engine: Engine, version: &str) -> Option<UnmetNeed> {
    // The names must not be those of an existing database, whose volume would select the node.
    let text = format!(
        "project = 'optimus-offer'\n[database.optimus-offer]\nengine = '{engine}'\nversion = '{version}'\n"
    );
    let context = ParseContext {
        default_project: None,
        base_dir: "/".into(),
        environment: None,
    };
    let project = parse_toml("", &text, &context).ok()?.spec;
    let (workload, mut spec) = project.workloads.into_iter().next()?;
    let key = WorkloadKey {
        project: project.project,
        environment: project.environment,
        workload,
    };
    adapt_to_cluster(state, &key, &mut spec);
    Some(UnmetNeed {
        subject: "a new database".into(),
        ..unmet_need(state, &key, &spec)?
    })
}
