//! The keys inside the tables of a project file, such as `backup.to`, and the entries of `volumes`. An override holds one
//! of these, so that a change to its neighbour in the file does not end it.

use super::field::{changed_fields, has_stop_signal, min_ready_for};
use crate::ids::Name;
use crate::spec::{
    BackupPolicy, Container, Driver, Logs, Placement, Probe, ReleaseStep, Restart, UpdatePolicy,
    WorkloadSpec,
};

/// Compares and copies one key. A spec without the key's table has no value for it, and gets none.
pub(super) struct Leaf {
    name: &'static str,
    pub same: fn(&WorkloadSpec, &WorkloadSpec) -> bool,
    pub copy: fn(&WorkloadSpec, &mut WorkloadSpec),
}

/// Defines the keys of a table, from the functions that find the table in a spec and the members that each key sets.
macro_rules! table {
    ($table:literal, $get:ident, $get_mut:ident; $($key:ident $(= $($($member:ident).+),+)?;)+) => {
        [$(table!(@leaf $table, $get, $get_mut, $key $(, $($($member).+),+)?)),+]
    };
    (@leaf $table:literal, $get:ident, $get_mut:ident, $key:ident) => {
        table!(@leaf $table, $get, $get_mut, $key, $key)
    };
    (@leaf $table:literal, $get:ident, $get_mut:ident, $key:ident, $($($member:ident).+),+) => {
        Leaf {
            name: concat!($table, ".", stringify!($key)),
            same: |a, b| $($get(a).map(|it| &it.$($member).+) == $get(b).map(|it| &it.$($member).+))&&+,
            copy: |from, to| {
                if let (Some(from), Some(to)) = ($get(from), $get_mut(to)) {
                    $(to.$($member).+.clone_from(&from.$($member).+);)+
                }
            },
        }
    };
}

/// Defines the two functions that find a table.
macro_rules! finders {
    ($($get:ident, $get_mut:ident: $table:ty = |$spec:ident| $found:expr, $found_mut:expr;)+) => {$(
        fn $get($spec: &WorkloadSpec) -> Option<&$table> {
            $found
        }

        fn $get_mut($spec: &mut WorkloadSpec) -> Option<&mut $table> {
            $found_mut
        }
    )+};
}

finders! {
    backup, backup_mut: BackupPolicy = |spec| spec.backup.as_deref(), spec.backup.as_deref_mut();
    container, container_mut: Container = |spec| spec.container(), match &mut spec.driver {
        Driver::Container(container) => Some(container),
        Driver::Process => None,
    };
    health, health_mut: Probe = |spec| spec.health.readiness.as_ref(), spec.health.readiness.as_mut();
    liveness, liveness_mut: Probe = |spec| spec.health.liveness.as_ref(), spec.health.liveness.as_mut();
    logs, logs_mut: Logs = |spec| Some(&spec.logs), Some(&mut spec.logs);
    release, release_mut: ReleaseStep = |spec| spec.update.release.as_ref(), spec.update.release.as_mut();
    restart, restart_mut: Restart = |spec| Some(&spec.restart), Some(&mut spec.restart);
    update, update_mut: UpdatePolicy = |spec| Some(&spec.update), Some(&mut spec.update);
}

static TABLES: &[&[Leaf]] = &[
    &table! { "backup", backup, backup_mut;
        schedule; window; volumes; directories; tolerate; exclude; keep; consistency; pre; post; to; secondary_destinations;
        continuous; wal_retention; dump; load; restore_test; rpo; rto; failover_after; rate; cpu; io;
    },
    &table! { "container", container, container_mut;
        pull; pull_timeout; auth; auth_secret; entrypoint; network; ports = ports, protocols; mounts; bind; capabilities; ulimits;
        hostname = options.hostname; workdir = options.workdir; shm_size = options.shm_size; tmpfs = options.tmpfs;
        sysctls = options.sysctls; extra_hosts = options.extra_hosts; read_only = options.read_only;
        read_only_volumes = options.read_only_volumes; subpaths = options.subpaths; init = options.init; tty = options.tty;
        stdin_open = options.stdin_open; drop_capabilities = options.drop_capabilities; groups = options.groups;
        new_privileges = options.new_privileges; privileged = options.privileged; host_devices = options.host_devices;
        host_pid = options.host_pid; host_root = options.host_root; shared_paths = options.shared_paths;
        engine_dns = options.engine_dns; image_volumes = options.image_volumes; image_health = options.image_health;
        pull_on_deploy = options.pull_on_deploy; skip_update_check = options.skip_update_check;
    },
    &table! { "health", health, health_mut;
        check = check, connect_only; port; host; interval; timeout; grace; healthy_after; unhealthy_after;
    },
    &table! { "liveness", liveness, liveness_mut;
        check = check, connect_only; port; host; interval; timeout; grace; healthy_after; unhealthy_after;
    },
    &table! { "logs", logs, logs_mut; size; age; mask; },
    &table! { "release_command", release, release_mut; run; timeout; rehearse; lock_limit; },
    &table! { "restart", restart, restart_mut; when; delay; delay_max; reset_after; },
    &table! { "update", update, update_mut;
        strategy; parallel; percent; deadline; max_surge; max_unavailable; canary; steps; hold; auto_promote; auto_rollback;
    },
    &[
        Leaf {
            name: "stop.grace",
            same: |a, b| a.stop.grace == b.stop.grace,
            copy: |from, to| to.stop.grace = from.stop.grace,
        },
        Leaf {
            name: "stop.signal",
            same: |a, b| a.stop.signal == b.stop.signal && has_stop_signal(a) == has_stop_signal(b),
            copy: |from, to| {
                to.stop.signal.clone_from(&from.stop.signal);
                if let Some(container) = container_mut(to) {
                    container.explicit_stop_signal = has_stop_signal(from);
                }
            },
        },
        Leaf {
            name: "update.min_ready",
            same: |a, b| [a.update.min_ready, min_ready_for(a, b)].contains(&b.update.min_ready),
            copy: |from, to| to.update.min_ready = from.update.min_ready,
        },
    ],
];

fn leaves() -> impl Iterator<Item = &'static Leaf> {
    TABLES.iter().copied().flatten()
}

pub(super) fn find(field: &str) -> Option<&'static Leaf> {
    // Most fields have no dot.
    field
        .contains('.')
        .then(|| leaves().find(|leaf| leaf.name == field))?
}

/// Returns the table that has the key `field`, such as `backup` for `backup.to`.
pub fn table_of(field: &str) -> Option<&str> {
    let (table, _) = field.split_once('.')?;
    (table == "volumes" || find(field).is_some()).then_some(table)
}

/// Like [`changed_fields`], but with the keys of each table that both specs have.
pub fn changed_leaves(a: &WorkloadSpec, b: &WorkloadSpec) -> Vec<String> {
    let fields = changed_fields(a, b).into_iter();
    fields.flat_map(|field| split(field, a, b)).collect()
}

/// Returns the keys in which two specs differ in the table `field`, or else the field itself.
pub(super) fn split(field: String, a: &WorkloadSpec, b: &WorkloadSpec) -> Vec<String> {
    if field == "volumes" {
        let (a, b) = (&a.placement, &b.placement);
        let added = b.volumes.iter().filter(|name| !a.volumes.contains(name));
        return (a.volumes.iter().chain(added))
            .filter(|name| !same_volume(name.as_str(), a, b))
            .map(|name| format!("volumes.{name}"))
            .collect();
    }
    let is_key = |leaf: &&Leaf| leaf.name.split('.').next() == Some(field.as_str());
    let has_table = |spec: &WorkloadSpec| match field.as_str() {
        "backup" => backup(spec).is_some(),
        "container" => container(spec).is_some(),
        "health" => health(spec).is_some(),
        "liveness" => liveness(spec).is_some(),
        "release_command" => release(spec).is_some(),
        _ => leaves().any(|leaf| is_key(&leaf)),
    };
    if !has_table(a) || !has_table(b) {
        return vec![field];
    }
    let changed = leaves().filter(is_key).filter(|leaf| !(leaf.same)(a, b));
    changed.map(|leaf| leaf.name.to_owned()).collect()
}

pub(super) fn same_volume(name: &str, a: &Placement, b: &Placement) -> bool {
    let entry = |from: &Placement| {
        let mut only = Placement::default();
        copy_volume(name, from, &mut only);
        only
    };
    entry(a) == entry(b)
}

pub(super) fn copy_volume(name: &str, from: &Placement, to: &mut Placement) {
    let is_named = |other: &Name| other.as_str() == name;
    for (from, to) in [
        (&from.volumes, &mut to.volumes),
        (&from.shared, &mut to.shared),
        (&from.file_mounts, &mut to.file_mounts),
    ] {
        copy_in_place(from, to, is_named);
    }
    copy_in_place(&from.mounts, &mut to.mounts, |mount| {
        is_named(&mount.volume)
    });
    to.sizes.retain(|other, _| !is_named(other));
    let size = from.sizes.iter().find(|(other, _)| is_named(other));
    to.sizes
        .extend(size.map(|(name, size)| (name.clone(), *size)));
}

/// Copies an item to its position in `from`, so that lists with the same items end in the same order.
fn copy_in_place<T: Clone>(from: &[T], to: &mut Vec<T>, is_item: impl Fn(&T) -> bool) {
    to.retain(|item| !is_item(item));
    if let Some(position) = from.iter().position(is_item) {
        to.insert(position.min(to.len()), from[position].clone());
    }
}
