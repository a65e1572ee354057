//! Compares and copies the part of a spec that one field of the project file controls.
//!
//! A field is a top-level key such as `memory`, a key of `ingress` or of [another table](super::leaves), or one entry:
//! `env.NAME`, `labels.NAME`, `secrets.NAME`, `volumes.NAME` or `domain.ROUTE`. The names are stored, so they never change.

use std::collections::{BTreeMap, BTreeSet};

use super::leaves;
use crate::spec::{Autoscale, Container, Driver, MIN_READY_UNCHECKED, UpdatePolicy, WorkloadSpec};
use crate::time::Span;

/// Defines the fields that correspond directly to members of the spec.
macro_rules! plain_fields {
    ($($name:literal => $($($member:ident).+),+;)+) => {
        pub(super) const PLAIN: &[&str] = &[$($name),+];

        fn same_plain(field: &str, a: &WorkloadSpec, b: &WorkloadSpec) -> bool {
            match field {
                $($name => $(a.$($member).+ == b.$($member).+)&&+,)+
                _ => true,
            }
        }

        fn copy_plain(field: &str, from: &WorkloadSpec, to: &mut WorkloadSpec) {
            match field {
                $($name => { $(to.$($member).+.clone_from(&from.$($member).+);)+ })+
                _ => {}
            }
        }
    };
}

plain_fields! {
    "actions" => runtime.actions;
    "affinity" => placement.affinity;
    "after" => update.after;
    "after_stop" => runtime.after_stop;
    "alerts" => monitoring.alerts;
    "allow_from" => network.allow_from;
    "anti_affinity" => placement.anti_affinity;
    "aliases" => network.aliases;
    "all_ports" => network.all_ports;
    "arch" => placement.arch;
    "backup" => backup;
    "before" => runtime.before;
    "before_stop" => runtime.before_stop;
    "build_variables" => runtime.build_variables;
    "constraints" => placement.constraints;
    "cpu" => resources.cpu, resources.cpu_request;
    "devices" => placement.devices;
    "disconnect" => disconnect;
    "disk" => placement.disk;
    "distinct_hosts" => placement.distinct_hosts;
    "exclusive" => placement.exclusive;
    "expose" => network.expose;
    "files" => runtime.files;
    "health" => health.readiness;
    "identity" => runtime.identity;
    "ingress.access_log" => network.ingress.access_log;
    "ingress.allow" => network.ingress.allow;
    "ingress.auth" => network.ingress.auth;
    "ingress.auth_exempt" => network.ingress.auth_exempt;
    "ingress.basic_auth" => network.ingress.basic_auth;
    "ingress.compress" => network.ingress.compress;
    "ingress.default_url" => network.ingress.default_url;
    "ingress.deny" => network.ingress.deny;
    "ingress.error_page" => network.ingress.error_page;
    "ingress.headers" => network.ingress.headers;
    "ingress.hold" => network.ingress.hold;
    "ingress.maintenance_page" => network.ingress.maintenance_page;
    "ingress.max_body" => network.ingress.max_body;
    "ingress.path_limits" => network.ingress.path_limits;
    "ingress.port" => network.ingress.port;
    "ingress.ports" => network.ingress.ports;
    "ingress.rate_limit" => network.ingress.rate_limit;
    "ingress.redirect_from" => network.ingress.redirect_from;
    "ingress.sticky" => network.ingress.sticky;
    "ingress.strip_prefix" => network.ingress.strip_prefix;
    "ingress.timeout" => network.ingress.timeout;
    "ingress.uploads" => network.ingress.uploads;
    "io" => resources.io;
    "liveness" => health.liveness;
    "logs" => logs;
    "memory" => resources.memory_request, resources.memory_limit;
    "metrics" => monitoring.metrics;
    "open_ports" => network.open_ports;
    "pids" => resources.pids;
    "pool" => placement.pool;
    "ports" => ports;
    "priority" => placement.priority;
    "publish" => network.publish;
    "release_command" => update.release;
    "restart" => restart;
    "run" => run;
    "runs" => runs;
    "sandbox" => runtime.sandbox;
    "schedule" => schedule;
    "sidecars" => runtime.sidecars;
    "spread" => placement.spread;
    "timeout" => timeout;
    "user" => user;
    "volumes" => placement.volumes, placement.shared, placement.sizes, placement.mounts, placement.file_mounts;
}

/// The fields that share a member of the spec with another field.
pub(super) const COMPOSITE: &[&str] = &[
    "replicas",
    "autoscale",
    "image",
    "container",
    "stop",
    "update",
];

/// Returns the fields in which two specs differ. `build` and `dir` cannot be overridden, and are not compared.
pub fn changed_fields(a: &WorkloadSpec, b: &WorkloadSpec) -> Vec<String> {
    if a == b {
        return Vec::new();
    }
    let mut fields: BTreeSet<String> = PLAIN
        .iter()
        .chain(COMPOSITE)
        .map(|name| (*name).to_owned())
        .collect();
    for spec in [a, b] {
        fields.extend(spec.env.keys().map(|name| format!("env.{name}")));
        fields.extend(spec.labels.keys().map(|name| format!("labels.{name}")));
        fields.extend(spec.secrets.iter().map(|name| format!("secrets.{name}")));
        fields.extend(
            spec.network
                .domains
                .iter()
                .map(|route| format!("domain.{route}")),
        );
    }
    fields
        .into_iter()
        .filter(|field| !same_field(field, a, b))
        .collect()
}

/// Returns whether two specs have the same value for `field`, or both lack it.
pub fn same_field(field: &str, a: &WorkloadSpec, b: &WorkloadSpec) -> bool {
    let range = |spec: &WorkloadSpec| {
        spec.autoscale
            .as_ref()
            .map(|policy| (policy.min, policy.max))
    };
    if let Some(leaf) = leaves::find(field) {
        return (leaf.same)(a, b);
    }
    match field.split_once('.').unwrap_or((field, "")) {
        ("volumes", name) if !name.is_empty() => {
            leaves::same_volume(name, &a.placement, &b.placement)
        }
        ("env", name) => a.env.get(name) == b.env.get(name),
        ("labels", name) => a.labels.get(name) == b.labels.get(name),
        ("secrets", name) => find(&a.secrets, name) == find(&b.secrets, name),
        ("domain", route) => find(&a.network.domains, route) == find(&b.network.domains, route),
        ("replicas", _) => a.replicas == b.replicas && range(a) == range(b),
        ("autoscale", _) => targets(a, 0, 0) == targets(b, 0, 0),
        ("image", _) => a.container().map(|c| &c.image) == b.container().map(|c| &c.image),
        ("container", _) => match (a.container(), b.container()) {
            (Some(a), Some(b)) => with_options_of(a, b) == *b,
            (a, b) => a == b,
        },
        ("stop", _) => a.stop == b.stop && has_stop_signal(a) == has_stop_signal(b),
        ("update", _) => {
            let min_ready = b.update.min_ready;
            let same_wait = a.update.min_ready == min_ready || min_ready_for(a, b) == min_ready;
            same_wait
                && b.update
                    == UpdatePolicy {
                        min_ready,
                        ..with_update_of(a, b)
                    }
        }
        _ => same_plain(field, a, b),
    }
}

/// Gives `to` the value that `from` has for `field`. It has no effect if `to` cannot have the field: `autoscale` needs
/// a range of replicas, and `image` needs a container that is not built from source.
pub fn copy_field(field: &str, from: &WorkloadSpec, to: &mut WorkloadSpec) {
    if let Some(leaf) = leaves::find(field) {
        return (leaf.copy)(from, to);
    }
    match field.split_once('.').unwrap_or((field, "")) {
        ("volumes", name) if !name.is_empty() => {
            leaves::copy_volume(name, &from.placement, &mut to.placement)
        }
        ("env", name) => {
            copy_entry(name, &from.env, &mut to.env);
            copy_entry(
                name,
                &from.runtime.env_references,
                &mut to.runtime.env_references,
            );
        }
        ("labels", name) => copy_entry(name, &from.labels, &mut to.labels),
        ("secrets", name) => copy_item(name, &from.secrets, &mut to.secrets),
        ("domain", route) => copy_item(route, &from.network.domains, &mut to.network.domains),
        ("replicas", _) => {
            to.replicas = from.replicas;
            to.autoscale = match &from.autoscale {
                Some(range) if to.autoscale.is_some() => {
                    Some(Box::new(targets(to, range.min, range.max)))
                }
                policy => policy.clone(),
            };
        }
        ("autoscale", _) => {
            if let Some(policy) = &mut to.autoscale {
                **policy = targets(from, policy.min, policy.max);
            }
        }
        ("image", _) => {
            if let (Some(from), Driver::Container(container), None) =
                (from.container(), &mut to.driver, &to.build)
            {
                container.image.clone_from(&from.image);
            }
        }
        ("container", _) => {
            if let (Some(from), Driver::Container(container)) = (from.container(), &mut to.driver) {
                **container = with_options_of(from, container);
            }
        }
        ("stop", _) => {
            to.stop.clone_from(&from.stop);
            if let Driver::Container(container) = &mut to.driver {
                container.explicit_stop_signal = has_stop_signal(from);
            }
        }
        ("update", _) => to.update = with_update_of(from, to),
        _ => copy_plain(field, from, to),
    }
}

/// Returns the `update.min_ready` that `file` would have with the readiness check of `spec`, on which its default
/// depends.
pub(super) fn min_ready_for(file: &WorkloadSpec, spec: &WorkloadSpec) -> Span {
    let default = |spec: &WorkloadSpec| match spec.health.readiness {
        Some(_) => Span(0),
        None => MIN_READY_UNCHECKED,
    };
    if file.update.min_ready == default(file) {
        default(spec)
    } else {
        file.update.min_ready
    }
}

fn targets(spec: &WorkloadSpec, min: u32, max: u32) -> Autoscale {
    match spec.autoscale.as_deref() {
        Some(policy) => Autoscale {
            min,
            max,
            ..policy.clone()
        },
        None => Autoscale::new(min, max),
    }
}

pub(super) fn has_stop_signal(spec: &WorkloadSpec) -> bool {
    spec.container()
        .is_some_and(|container| container.explicit_stop_signal)
}

fn with_options_of(from: &Container, to: &Container) -> Container {
    Container {
        image: to.image.clone(),
        explicit_stop_signal: to.explicit_stop_signal,
        declared: to.declared.clone(),
        resolved: to.resolved.clone(),
        ..from.clone()
    }
}

fn with_update_of(from: &WorkloadSpec, to: &WorkloadSpec) -> UpdatePolicy {
    UpdatePolicy {
        after: to.update.after.clone(),
        release: to.update.release.clone(),
        ..from.update.clone()
    }
}

fn find<'l, T: ToString>(list: &'l [T], name: &str) -> Option<&'l T> {
    list.iter().find(|item| T::to_string(item) == name)
}

fn copy_item<T: ToString + Clone>(name: &str, from: &[T], to: &mut Vec<T>) {
    to.retain(|item| item.to_string() != name);
    to.extend(find(from, name).cloned());
}

fn copy_entry<T: Clone>(name: &str, from: &BTreeMap<String, T>, to: &mut BTreeMap<String, T>) {
    to.remove(name);
    to.extend(from.get(name).map(|value| (name.to_owned(), value.clone())));
}
