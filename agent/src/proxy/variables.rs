//! Decides how a run addresses services, and derives its environment variables from that. Pure.

use std::collections::BTreeMap;
use std::path::Path;

use optimus_common::routing::{Service, internal_name};
use optimus_common::spec::{ContainerNetwork, Driver, SandboxProfile, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};
use optimus_proxy::control::FALLBACK_PORT;

use super::hosts::defined_names;
use super::state::{State, visible_services};
use crate::driver::HOSTS_PATH;

/// Maximum number of `OPTIMUS_SERVICE_*` variables of a run.
const SERVICE_VARIABLES_MAX: usize = 256;

/// Whether a run gets a hosts file on a node that has service names.
pub fn wants_hosts_file(spec: &WorkloadSpec) -> bool {
    let is_left_alone = match &spec.driver {
        Driver::Process => spec.runtime.sandbox == Some(SandboxProfile::None),
        Driver::Container(container) => container.network == ContainerNetwork::None,
    };
    (!is_left_alone || !spec.network.expose.is_empty()) && !mounts_over(spec, HOSTS_PATH)
}

/// Whether one of the workload's own files, mounts or volumes provides `path`.
pub fn mounts_over(spec: &WorkloadSpec, path: &str) -> bool {
    let covers = |target: &str| Path::new(path).starts_with(target);
    spec.runtime
        .files
        .values()
        .filter_map(|file| file.at.as_deref())
        .any(covers)
        || spec
            .placement
            .mounts
            .iter()
            .any(|mount| covers(&mount.path))
        || matches!(&spec.driver, Driver::Container(container) if container.mounts.iter().any(|mount| covers(&mount.target)))
}

/// Returns the host and port at which a run of `caller` reaches a service of its environment.
pub fn endpoint(
    state: &State,
    caller: &WorkloadKey,
    spec: &WorkloadSpec,
    name: &Name,
) -> Option<(String, u16)> {
    let service = state.service(&WorkloadKey {
        workload: name.clone(),
        ..caller.clone()
    })?;
    let port = service.ports.first()?.number;
    if state.has_names && wants_hosts_file(spec) {
        // The host's own entries win over short names.
        let is_taken = defined_names(&state.host_entries)
            .any(|defined| defined.eq_ignore_ascii_case(name.as_str()));
        return Some((
            if is_taken {
                internal_name(&service.key)
            } else {
                name.to_string()
            },
            port,
        ));
    }
    Some((
        state.addresses.get(&service.key)?.to_string(),
        if state.has_names { port } else { FALLBACK_PORT },
    ))
}

/// Returns `OPTIMUS_SERVICE_NAME=host:port` for the services of the caller's environment.
pub fn service_variables(
    state: &State,
    caller: &WorkloadKey,
    spec: &WorkloadSpec,
) -> BTreeMap<String, String> {
    let variable = |service: &Service| {
        let name = &service.key.workload;
        let (host, port) = endpoint(state, caller, spec, name)?;
        Some((
            format!(
                "OPTIMUS_SERVICE_{}",
                name.as_str().to_ascii_uppercase().replace('-', "_")
            ),
            format!("{host}:{port}"),
        ))
    };
    let services = visible_services(&state.table, caller)
        .take_while(|service| service.shares_environment_with(caller));
    services
        .filter_map(variable)
        .take(SERVICE_VARIABLES_MAX)
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_common::spec::ConfigFile;
    use optimus_common::spec::network::ExposedPort;
    use optimus_test_support::spec;

    use super::*;
    use crate::proxy::addresses::Addresses;
    use crate::proxy::fixtures::{key, put, service};

    #[test]
    fn service_variables_use_the_best_address_that_works() {
        let mut state = State::new(Default::default(), Addresses::new(70), String::new());
        let caller = key("p/dev/web");
        let mut spec = spec(&[]);
        state.update_table(put(
            1,
            vec![service("p/dev/main-db"), service("p/prod/cache")],
        ));
        state.assign_addresses(&caller);
        let only = |value: &str| {
            BTreeMap::from([("OPTIMUS_SERVICE_MAIN_DB".to_owned(), value.to_owned())])
        };
        assert_eq!(
            service_variables(&state, &caller, &spec),
            only("127.70.0.2:7604")
        );
        state.has_names = true;
        assert_eq!(
            service_variables(&state, &caller, &spec),
            only("main-db:5432")
        );
        state.host_entries = "127.0.1.1 main-db\n".into();
        assert_eq!(
            service_variables(&state, &caller, &spec),
            only("main-db.dev.p.internal:5432")
        );
        spec.runtime.sandbox = Some(SandboxProfile::None);
        assert_eq!(
            service_variables(&state, &caller, &spec),
            only("127.70.0.2:5432")
        );
    }

    #[test]
    fn unsandboxed_process_gets_a_hosts_file_only_if_it_exposes_ports() {
        let mut spec = spec(&[]);
        assert!(wants_hosts_file(&spec));
        spec.runtime.sandbox = Some(SandboxProfile::None);
        assert!(!wants_hosts_file(&spec));
        spec.network.expose = vec![ExposedPort {
            name: "main".parse().unwrap(),
            port: 5432,
        }];
        assert!(wants_hosts_file(&spec));
    }

    #[test]
    fn workloads_own_hosts_file_wins() {
        let mut spec = spec(&[]);
        let file = ConfigFile {
            at: Some(HOSTS_PATH.into()),
            ..ConfigFile::from_template(String::new()).unwrap()
        };
        spec.runtime.files.insert("hosts".into(), file);
        assert!(!wants_hosts_file(&spec));
    }
}
