//! The features that a workload's spec uses. They decide the level of a deploy and the nodes that can run the workload.

#![deny(clippy::wildcard_enum_match_arm)]

use optimus_common::security_policy::NON_ROOT_LABEL;
use optimus_common::spec::php_site::serves_php;
use optimus_common::spec::{Driver, HostAccess, Kind, WorkloadSpec};

use super::Feature;

/// Returns the features that `spec` uses, in the order of the list. Only those that `is_relevant` accepts are checked,
/// because the scheduler calls this for many nodes and some checks parse the environment variables.
pub(crate) fn required_features(
    spec: &WorkloadSpec,
    is_relevant: impl Fn(Feature) -> bool,
) -> Vec<Feature> {
    // An older server would drop a field that it does not know, so a new field must stop the build here. The fields
    // that are ignored have existed since level 1, or are covered by a method of the spec below.
    let WorkloadSpec {
        kind,
        driver,
        run,
        artifact,
        dir: _,
        env: _,
        user: _,
        replicas: _,
        ports: _,
        network,
        resources,
        health,
        restart: _,
        stop: _,
        update,
        logs,
        secrets,
        secret_values: _,
        runtime,
        labels,
        placement,
        schedule: _,
        timeout: _,
        disconnect: _,
        runs: _,
        build,
        backup,
        monitoring,
        autoscale,
        database,
        generated_secrets: _,
        bindings,
    } = spec;
    let mut required = Vec::new();
    let mut require = |feature: Feature, is_used: &dyn Fn() -> bool| {
        if is_relevant(feature) && is_used() {
            required.push(feature);
        }
    };

    match kind {
        Kind::Service => {}
        Kind::Job | Kind::Daemon => require(Feature::Orchestration, &|| true),
    }
    match driver {
        Driver::Process => {}
        Driver::Container(container) => {
            for access in container.host_access() {
                require(host_access_feature(access), &|| true);
            }
            require(Feature::RecordedImages, &|| container.resolved.is_some());
            require(Feature::StackUpdates, &|| {
                container.options.pull_on_deploy || container.options.skip_update_check
            });
            require(Feature::LocalData, &|| {
                !container.options.shared_paths.is_empty()
            });
            require(Feature::SharedNetworks, &|| {
                container.options.engine_dns || spec.network_owner().is_some()
            });
        }
    }
    require(Feature::Orchestration, &|| {
        !secrets.is_empty() || !placement.is_default()
    });
    require(Feature::FirstRelease, &|| {
        artifact.is_some() || backup.is_some() || placement.exclusive || !runtime.is_default()
    });
    require(Feature::Networking, &|| spec.uses_network_features());
    require(Feature::Autoscaling, &|| autoscale.is_some());
    require(Feature::ContainerOptions, &|| {
        spec.uses_container_extensions()
    });
    require(Feature::ContainerExtensions, &|| {
        spec.container_extension().is_some()
    });
    require(Feature::Monitoring, &|| !monitoring.is_default());
    require(Feature::BuildSecrets, &|| {
        build.as_ref().is_some_and(|plan| !plan.secrets.is_empty())
    });
    require(Feature::InlineDockerfiles, &|| {
        build
            .as_ref()
            .is_some_and(|plan| plan.dockerfile_inline.is_some())
    });
    require(Feature::BuildVariables, &|| {
        !runtime.build_variables.is_empty() || !spec.compiled_values().is_empty()
    });
    require(Feature::EnvironmentValues, &|| {
        runtime.all_secrets || !runtime.env_defaults.is_empty()
    });
    require(Feature::Compose, &|| spec.uses_compose_features());
    require(Feature::UnmaskedLogs, &|| !logs.mask);
    require(Feature::Subpaths, &|| spec.subpaths().next().is_some());
    require(Feature::AppVolumes, &|| spec.has_app_volumes());
    require(Feature::FileVolumes, &|| !placement.file_mounts.is_empty());
    require(Feature::PhpSites, &|| serves_php(run));
    require(Feature::CpuRanges, &|| resources.cpu_request.is_some());
    require(Feature::Databases, &|| {
        spec.secret_generators().next().is_some() || !spec.bound_names().is_empty()
    });
    require(Feature::DatabaseRuntime, &|| {
        database.is_some() || !bindings.is_empty()
    });
    require(Feature::Failover, &|| {
        backup
            .as_ref()
            .is_some_and(|policy| policy.failover_after.is_some())
    });
    require(Feature::WalRetention, &|| {
        backup
            .as_ref()
            .is_some_and(|policy| policy.wal_retention.is_some())
    });
    require(Feature::Rehearsals, &|| {
        (update.release.as_ref()).is_some_and(|step| step.rehearse || step.lock_limit.is_some())
    });
    require(Feature::FirstAnswers, &|| {
        let mut probes = health.readiness.iter().chain(&health.liveness);
        probes.any(|probe| probe.connect_only || probe.first_request.is_some())
    });
    require(Feature::NonRoot, &|| labels.contains_key(NON_ROOT_LABEL));
    require(Feature::PrivateSites, &|| {
        network.ingress.has_auth_settings()
    });
    require(Feature::ProblemAlerts, &|| {
        monitoring
            .alerts
            .values()
            .any(|rule| rule.needs_version_7())
    });
    require(Feature::DeploymentAlerts, &|| {
        let mut rules = monitoring.alerts.values();
        rules.any(|rule| rule.needs_version_8())
    });
    require(Feature::LogAlerts, &|| {
        let mut rules = monitoring.alerts.values();
        rules.any(|rule| rule.search.is_some())
    });
    require(Feature::ClosedPorts, &|| network.open_ports.is_some());
    require(Feature::Uploads, &|| !network.ingress.uploads.is_empty());
    require(Feature::DomainPorts, &|| !network.ingress.ports.is_empty());
    require(Feature::ClientBlocking, &|| {
        !network.ingress.deny.is_empty() || !network.ingress.path_limits.is_empty()
    });
    require(Feature::SiteSettings, &|| {
        network.ingress.has_site_settings()
    });

    required.sort_unstable();
    required.dedup();
    required
}

fn host_access_feature(access: HostAccess) -> Feature {
    match access {
        HostAccess::Privileged => Feature::PrivilegedContainers,
        HostAccess::Devices => Feature::HostDevices,
        HostAccess::HostPid => Feature::HostPid,
        HostAccess::EngineSocket => Feature::EngineSocket,
        HostAccess::HostRoot => Feature::HostRoot,
    }
}
