//! Resolves the references in `env` that depend on other workloads. A release stores the result, so that a changed URL
//! takes effect through a deployment.

use std::sync::Arc;

use optimus_common::model::pipelines::is_pipeline_job;
use optimus_common::spec::{Bindings, BoundName, WorkloadSpec};
use optimus_common::{Name, WorkloadKey};

use crate::ingress::public_url;
use crate::state::{DatabaseError, Release, State};

/// Returns `spec` with current bindings. `deployed` are the specs that are deployed with it.
pub(crate) fn bind(
    state: &State,
    key: &WorkloadKey,
    spec: &Arc<WorkloadSpec>,
    deployed: &[(&WorkloadKey, &WorkloadSpec)],
) -> Result<Arc<WorkloadSpec>, DatabaseError> {
    let spec = &state.with_declarations(key, Arc::clone(spec));
    let find = |name: &Name| match *name == key.workload {
        true => Some(&**spec),
        false => {
            let other = sibling(key, name);
            let new = deployed.iter().find(|(key, _)| **key == other);
            new.map(|(_, spec)| *spec)
                .or_else(|| current_spec(state, &other))
        }
    };
    let service = |name: &Name| {
        find(name).ok_or_else(|| DatabaseError::NoSuchService {
            key: key.clone(),
            name: name.clone(),
        })
    };
    let mut bindings = Bindings::default();
    for reference in spec.bound_names() {
        match reference {
            BoundName::Database(name) => {
                match find(&name).and_then(|spec| spec.database.as_ref()) {
                    Some(database) => drop(bindings.databases.insert(name, database.engine)),
                    None => {
                        return Err(DatabaseError::NoSuchDatabase {
                            key: key.clone(),
                            name,
                        });
                    }
                }
            }
            BoundName::PublicUrl(name) => {
                match public_url(state, &sibling(key, &name), service(&name)?) {
                    Some(url) => drop(bindings.public_urls.insert(name, url)),
                    None => {
                        return Err(DatabaseError::NoPublicUrl {
                            key: key.clone(),
                            name,
                        });
                    }
                }
            }
            BoundName::OwnPort(name) => {
                // The agent fills in a replica's own port. A pipeline's job has the variables of a service, but no port.
                let is_later =
                    (name == key.workload && !spec.ports.is_empty()) || is_pipeline_job(spec);
                match listening_port(service(&name)?).or(is_later.then_some(0)) {
                    Some(port) => drop(bindings.own_ports.insert(name, port)),
                    None => {
                        return Err(DatabaseError::NoOwnPort {
                            key: key.clone(),
                            name,
                        });
                    }
                }
            }
        }
    }
    Ok(match bindings == spec.bindings {
        true => spec.clone(),
        false => Arc::new(WorkloadSpec {
            bindings,
            ..WorkloadSpec::clone(spec)
        }),
    })
}

/// Returns a service whose public URL is no longer the one in the release's variables, with its current URL.
pub fn outdated_url<'r>(state: &State, release: &'r Release) -> Option<(&'r Name, String)> {
    release
        .spec
        .bindings
        .public_urls
        .iter()
        .find_map(|(name, bound)| {
            let key = sibling(&release.key, name);
            let url = public_url(state, &key, current_spec(state, &key)?)?;
            (url != *bound).then_some((name, url))
        })
}

fn sibling(key: &WorkloadKey, name: &Name) -> WorkloadKey {
    WorkloadKey {
        workload: name.clone(),
        ..key.clone()
    }
}

fn current_spec<'s>(state: &'s State, key: &WorkloadKey) -> Option<&'s WorkloadSpec> {
    let row = state.workload(key).filter(|row| !row.removing)?;
    Some(&state.release(key, row.release)?.spec)
}

/// Returns the value of `PORT`, if it is the same in every replica.
fn listening_port(spec: &WorkloadSpec) -> Option<u16> {
    let Some(port) = spec.ports.first() else {
        return spec.network.expose.first().map(|port| port.port);
    };
    let inner = spec
        .container()
        .and_then(|container| container.ports.get(port.name.as_str()));
    inner.copied().or(port.fixed)
}
