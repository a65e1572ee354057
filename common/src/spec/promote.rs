//! Computes the spec of a release that is promoted to another environment. Only the fields that the project file sets
//! differently there change.
//!
//! The file is parsed twice, for the source and the target environment. A field that is the same in both comes from the
//! release itself, including values that were set outside the file. A field that differs comes from the target's
//! overlay. Limits always come from the file, because they may have been changed at runtime.
//!
//! Domains, published ports and access grants belong to an environment, so they never come from the release.

use std::path::Path;

use super::build::{BuildPlan, PLACEHOLDER_IMAGE, changed_variables};
use super::network::{NetworkSpec, Route};
use super::{
    Driver, InheritedFields, ParseContext, ParsedProject, RuntimeSpec, SpecError, SpecErrors,
    WorkloadSpec, parse_stored_toml,
};
use crate::artifact::Digest;
use crate::ids::{Name, WorkloadKey};

/// A placeholder for the project file's directory, which is unknown here. A path with this prefix was relative in the
/// file.
pub(super) const PLACEHOLDER_BASE_DIR: &str = "/.project-file";

/// A release's spec, adapted to another environment.
#[derive(Debug, Clone, PartialEq)]
pub struct PromotedSpec {
    pub spec: WorkloadSpec,
    pub inherited: InheritedFields,
    pub warnings: Vec<String>,
    /// Whether a project file defined the workload for the target environment.
    from_file: bool,
}

impl PromotedSpec {
    /// Keeps the domains, published ports, grants and ingress policy of `current`, the workload's spec in the target
    /// environment, unless a project file defined them.
    pub fn keep_network_of(&mut self, current: &WorkloadSpec) {
        if !self.from_file {
            self.spec.network = NetworkSpec {
                expose: std::mem::take(&mut self.spec.network.expose),
                all_ports: self.spec.network.all_ports,
                aliases: std::mem::take(&mut self.spec.network.aliases),
                ..current.network.clone()
            };
        }
    }
}

/// Adapts `release`, which runs as `key`, to the environment `to`. `source` is the text of its project file, if it has
/// one.
///
/// # Errors
/// Fails if this build cannot parse the file, or if the target needs a template that the release does not contain.
pub fn promote_spec(
    release: &WorkloadSpec,
    key: &WorkloadKey,
    source: Option<&str>,
    to: &Name,
) -> Result<PromotedSpec, SpecErrors> {
    let mut promoted = apply_overlay(release, key, source, to)?;
    if *to != key.environment {
        remove_source_network(&mut promoted, &release.network, &key.environment, to);
    }
    Ok(promoted)
}

/// Removes the network settings that belong to the source environment. A route or published port has only one owner.
fn remove_source_network(
    promoted: &mut PromotedSpec,
    source: &NetworkSpec,
    from: &Name,
    to: &Name,
) {
    let NetworkSpec {
        domains,
        publish,
        open_ports,
        allow_from,
        ingress,
        ..
    } = &mut promoted.spec.network;
    let mut warn = |what: String| {
        promoted.warnings.push(format!("{what} belongs to environment {from} and was not promoted; set it for {to} under [env.{to}]"));
    };
    let is_claimed = |route: &Route| source.claimed_routes().any(|claimed| claimed == route);
    for route in domains.iter().filter(|route| is_claimed(route)) {
        warn(format!("domain {route}"));
    }
    domains.retain(|route| !is_claimed(route));
    let has_target = domains.iter().any(|route| !route.host.starts_with('*'));
    let is_dropped = |route: &mut Route| !has_target || is_claimed(route);
    for route in ingress.redirect_from.extract_if(.., is_dropped) {
        warn(format!("the redirect from {route}"));
    }
    let is_taken = |number: &u16| source.publish.values().any(|taken| taken == number);
    for number in publish.values().filter(|number| is_taken(number)) {
        warn(format!("published port {number}"));
    }
    publish.retain(|_, number| !is_taken(number));
    if !promoted.from_file && !allow_from.is_empty() {
        warn("`allow_from`".into());
        allow_from.clear();
    }
    if !promoted.from_file && *open_ports == Some(true) {
        warn("`open_ports`".into());
        *open_ports = None;
    }
}

fn apply_overlay(
    release: &WorkloadSpec,
    key: &WorkloadKey,
    source: Option<&str>,
    to: &Name,
) -> Result<PromotedSpec, SpecErrors> {
    let unchanged = || PromotedSpec {
        spec: release.clone(),
        inherited: InheritedFields::default(),
        warnings: vec![],
        from_file: false,
    };
    let Some(source) = source else {
        return Ok(unchanged());
    };
    let read = |environment: &Name| {
        let default_project = Some(key.project.clone());
        let environment = Some(environment.clone());
        parse_stored_toml(
            source,
            &ParseContext {
                default_project,
                base_dir: PLACEHOLDER_BASE_DIR.into(),
                environment,
            },
        )
    };
    let mut source_project = read(&key.environment)?;
    let mut target_project = read(to)?;
    let take_workload = |parsed: &mut ParsedProject| parsed.spec.workloads.remove(&key.workload);
    // The workload was deployed under a name that is not in the file, so no overlay applies.
    let (Some(old), Some(new)) = (
        take_workload(&mut source_project),
        take_workload(&mut target_project),
    ) else {
        return Ok(unchanged());
    };
    let inherited_fields = target_project
        .inherited
        .get(&key.workload)
        .copied()
        .unwrap_or_default();
    let declared = old.network.ingress.clone();
    let plans = old.build.clone().zip(new.build.clone());
    let mut spec = merge_spec(release, old, new);
    if let Some((old, new)) = plans {
        merge_build_env(&mut spec, &old, &new);
    }
    spec.keep_uploads_of(release);
    let mut missing = fill_templates(&mut spec, release);
    let pages = spec.network.ingress.read_pages(|path| {
        let html = release.network.ingress.page_read_from(&declared, path);
        html.ok_or_else(|| {
            "the release does not contain it; deploy instead of promoting".to_owned()
        })
    });
    missing.extend(pages.err().map(|message| SpecError::new(None, message)));
    if !missing.is_empty() {
        return Err(SpecErrors::new("optimus.toml", source, missing));
    }
    Ok(PromotedSpec {
        spec,
        inherited: inherited_fields,
        warnings: target_project.warnings,
        from_file: true,
    })
}

/// Returns the release's value, unless the two environments' values differ.
fn merge_field<T: PartialEq + Clone>(release: &T, old: &T, new: T) -> T {
    if *old == new { release.clone() } else { new }
}

/// Merges the driver like any other field, but keeps the built image, which the file cannot name.
fn merge_driver(release: &Driver, old: &Driver, new: Driver) -> Driver {
    let mut driver = merge_field(release, old, new);
    if let (Driver::Container(container), Driver::Container(built)) = (&mut driver, release)
        && container.image == PLACEHOLDER_IMAGE
    {
        container.image.clone_from(&built.image);
    }
    if let (Driver::Container(container), Driver::Container(source)) = (&mut driver, release)
        && container.image == source.image
    {
        container.declared.clone_from(&source.declared);
        container.resolved.clone_from(&source.resolved);
    }
    driver
}

fn merge_spec(release: &WorkloadSpec, old: WorkloadSpec, new: WorkloadSpec) -> WorkloadSpec {
    // Destructure exhaustively, so that adding a field forces a decision here.
    let (dir, artifact) = merge_directory(release, old.dir.as_deref(), new.dir);
    let WorkloadSpec {
        kind,
        driver: new_driver,
        run,
        artifact: _,
        dir: _,
        env,
        user,
        replicas,
        ports,
        network,
        resources,
        health,
        restart,
        stop,
        update,
        logs,
        secrets,
        secret_values: _,
        labels,
        placement,
        schedule,
        timeout,
        disconnect,
        runs,
        build: _,
        runtime: inside,
        backup,
        monitoring,
        autoscale,
        database,
        generated_secrets,
        bindings: _,
    } = new;
    // The references describe `env`, so both must come from the same spec.
    let env_references = if old.env == env {
        release.runtime.env_references.clone()
    } else {
        inside.env_references.clone()
    };
    let with_references = |runtime: &RuntimeSpec| RuntimeSpec {
        env_references: env_references.clone(),
        // The target environment decides this, from its own `secrets`.
        all_secrets: false,
        ..runtime.clone()
    };
    WorkloadSpec {
        kind,
        driver: merge_driver(&release.driver, &old.driver, new_driver),
        run: merge_field(&release.run, &old.run, run),
        artifact,
        dir,
        env: merge_field(&release.env, &old.env, env),
        user: merge_field(&release.user, &old.user, user),
        replicas,
        ports: merge_field(&release.ports, &old.ports, ports),
        network: NetworkSpec {
            expose: merge_field(
                &release.network.expose,
                &old.network.expose,
                network.expose.clone(),
            ),
            ..network
        },
        resources,
        health: merge_field(&release.health, &old.health, health),
        restart: merge_field(&release.restart, &old.restart, restart),
        stop: merge_field(&release.stop, &old.stop, stop),
        update: merge_field(&release.update, &old.update, update),
        logs: merge_field(&release.logs, &old.logs, logs),
        secrets: merge_field(&release.secrets, &old.secrets, secrets),
        secret_values: Default::default(),
        labels: merge_field(&release.labels, &old.labels, labels),
        placement: merge_field(&release.placement, &old.placement, placement),
        schedule: merge_field(&release.schedule, &old.schedule, schedule),
        timeout: merge_field(&release.timeout, &old.timeout, timeout),
        disconnect: merge_field(&release.disconnect, &old.disconnect, disconnect),
        runs: merge_field(&release.runs, &old.runs, runs),
        runtime: merge_field(
            &with_references(&release.runtime),
            &with_references(&old.runtime),
            with_references(&inside),
        ),
        backup: merge_field(&release.backup, &old.backup, backup),
        monitoring: merge_field(&release.monitoring, &old.monitoring, monitoring),
        autoscale,
        database: merge_field(&release.database, &old.database, database),
        generated_secrets,
        bindings: Default::default(),
        build: release.build.clone(),
    }
}

/// Applies the target's `build.env`. The source environment's values may be compiled in, so a difference needs a build.
fn merge_build_env(spec: &mut WorkloadSpec, old: &BuildPlan, new: &BuildPlan) {
    for name in changed_variables(&old.env, &new.env) {
        spec.discard_build_output();
        if let Some(plan) = &mut spec.build {
            match new.env.get(&name) {
                Some(value) => plan.env.insert(name, value.clone()),
                None => plan.env.remove(&name),
            };
        }
    }
}

/// Fills in external templates from the release, which read them at deploy time. Returns an error for each template
/// that only the target environment uses.
fn fill_templates(spec: &mut WorkloadSpec, release: &WorkloadSpec) -> Vec<SpecError> {
    let mut missing = Vec::new();
    for (name, file) in spec
        .runtime
        .files
        .iter_mut()
        .filter(|(_, file)| file.is_unread())
    {
        let loaded = release
            .runtime
            .files
            .values()
            .find(|loaded| loaded.source == file.source && !loaded.is_unread());
        if loaded.is_none_or(|loaded| file.set_template(loaded.template.clone()).is_err()) {
            let path = file.source.clone().unwrap_or_default();
            missing.push(SpecError::new(
                None,
                format!("the release does not contain the template {path} for file `{name}`; deploy instead of promoting"),
            ));
        }
    }
    missing
}

/// Returns the working directory and artifact. The artifact is unchanged unless the overlay names an absolute directory
/// on the node.
pub(super) fn merge_directory(
    release: &WorkloadSpec,
    old: Option<&str>,
    new: Option<String>,
) -> (Option<String>, Option<Digest>) {
    let unchanged = || (release.dir.clone(), release.artifact);
    if old == new.as_deref() {
        return unchanged();
    }
    let relative_path = |dir: &str| {
        Path::new(dir)
            .strip_prefix(PLACEHOLDER_BASE_DIR)
            .ok()
            .map(Path::to_owned)
    };
    let Some(path) = new.as_deref().and_then(relative_path) else {
        return (new, None);
    };
    if release.artifact.is_some() {
        return (
            Some(path.display().to_string()).filter(|path| !path.is_empty()),
            release.artifact,
        );
    }
    // Recover the project file's directory by removing the file's relative `dir` from the release's directory.
    let depth = old
        .and_then(relative_path)
        .map_or(0, |old| old.components().count());
    match release
        .dir
        .as_deref()
        .and_then(|dir| Path::new(dir).ancestors().nth(depth))
    {
        Some(base) => (
            Some(
                base.join(path)
                    .components()
                    .collect::<std::path::PathBuf>()
                    .display()
                    .to_string(),
            ),
            None,
        ),
        None => unchanged(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::spec::Container;
    use crate::units::{Bytes, Millicores};

    const SOURCE: &str = "name = \"web\"\nrun = \"./app\"\ndir = \"api\"\nport = \"auto\"\nsecrets = [\"URL\"]\nmemory = \"64M\"\n\
        [env]\nLEVEL = \"debug\"\n[env.prod]\nreplicas = 5\nmemory = \"1G\"\nenv = { LEVEL = \"warn\" }\n";

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn key() -> WorkloadKey {
        WorkloadKey {
            project: name("shop"),
            environment: name("staging"),
            workload: name("web"),
        }
    }

    fn deployed(source: &str) -> WorkloadSpec {
        let context = ParseContext {
            default_project: Some(name("shop")),
            base_dir: "/home/ana/shop".into(),
            environment: Some(name("staging")),
        };
        crate::spec::parse_toml("optimus.toml", source, &context)
            .unwrap()
            .spec
            .workloads
            .remove(&name("web"))
            .unwrap()
    }

    #[test]
    fn promotion_applies_target_overlay_and_keeps_other_fields() {
        let mut release = deployed(SOURCE);
        // Values that were set outside the file or changed at runtime.
        release.labels = BTreeMap::from([("commit".into(), "ab12".into())]);
        release.replicas = Some(2);
        release.resources.cpu = Millicores(4000);
        let PromotedSpec {
            spec,
            inherited: inherited_fields,
            warnings,
            ..
        } = promote_spec(&release, &key(), Some(SOURCE), &name("prod")).unwrap();
        assert_eq!(
            (
                spec.replicas,
                spec.resources.memory_limit,
                spec.env["LEVEL"].as_str()
            ),
            (Some(5), Bytes::mib(1024), "warn")
        );
        assert_eq!(
            (spec.dir.as_deref(), spec.labels["commit"].as_str()),
            (Some("/home/ana/shop/api"), "ab12")
        );
        assert_eq!(
            (spec.resources.cpu, inherited_fields),
            (
                Millicores(250),
                InheritedFields {
                    cpu: true,
                    ..InheritedFields::default()
                }
            )
        );
        assert!(
            warnings.is_empty() && spec.secrets == ["URL"],
            "{warnings:?}"
        );
    }

    #[test]
    fn all_secrets_is_inherited_unless_target_lists_its_own() {
        let source = SOURCE.replace("[\"URL\"]", "\"all\"");
        // The server has expanded "all" into a list.
        let release = WorkloadSpec {
            secrets: vec!["URL".into()],
            ..deployed(&source)
        };
        let promoted =
            |source: &str| promote_spec(&release, &key(), Some(source), &name("prod")).unwrap();
        let PromotedSpec {
            spec,
            inherited: inherited_fields,
            ..
        } = promoted(&source);
        assert_eq!(
            (spec.secrets, inherited_fields.secrets),
            (vec!["URL".to_owned()], true)
        );
        let named = promoted(&source.replace("replicas = 5", "replicas = 5\nsecrets = [\"KEY\"]"));
        assert_eq!(
            (named.spec.secrets, named.inherited.secrets),
            (vec!["KEY".to_owned()], false)
        );
    }

    #[test]
    fn overlay_can_change_the_working_directory() {
        for (overlay, expected) in [
            ("dir = \"web\"", "/home/ana/shop/web"),
            ("dir = \".\"", "/home/ana/shop"),
            ("replicas = 1", "/home/ana/shop/api"),
        ] {
            let source = SOURCE.replace("replicas = 5", overlay);
            let promoted =
                promote_spec(&deployed(&source), &key(), Some(&source), &name("prod")).unwrap();
            assert_eq!(promoted.spec.dir.as_deref(), Some(expected), "{overlay}");
            // With an artifact, only the directory inside it changes.
            let release = WorkloadSpec {
                artifact: Some(Digest([7; 32])),
                dir: Some("api".into()),
                ..deployed(&source)
            };
            let promoted = promote_spec(&release, &key(), Some(&source), &name("prod"))
                .unwrap()
                .spec;
            let inside = expected
                .strip_prefix("/home/ana/shop")
                .unwrap()
                .trim_start_matches('/');
            assert_eq!(
                (promoted.dir.unwrap_or_default().as_str(), promoted.artifact),
                (inside, release.artifact),
                "{overlay}"
            );
        }
    }

    #[test]
    fn built_image_survives_container_overlay() {
        let source = "name = \"web\"\nbuild = { dockerfile = \"Dockerfile\" }\n[env.prod]\ncontainer = { entrypoint = [\"/prod\"] }\n";
        let mut release = deployed(source);
        release.driver = Driver::Container(Box::new(Container::from_image("sha256:ab")));
        let promoted = promote_spec(&release, &key(), Some(source), &name("prod"))
            .unwrap()
            .spec;
        let expected = Container {
            entrypoint: Some(vec!["/prod".into()]),
            ..Container::from_image("sha256:ab")
        };
        assert_eq!(promoted.driver, Driver::Container(Box::new(expected)));
    }

    #[test]
    fn without_a_file_there_is_no_overlay() {
        let release = deployed(SOURCE);
        assert_eq!(
            promote_spec(&release, &key(), None, &name("prod"))
                .unwrap()
                .spec,
            release
        );
        assert!(promote_spec(&release, &key(), Some("name = "), &name("prod")).is_err());
    }
}
