//! Classifies the fields of a spec by the requests that may change them.

use crate::spec::backup::NO_BACKUP_LABEL;
use crate::spec::network::{IngressPolicy, NetworkSpec};
use crate::spec::{
    BackupPolicy, Container, Driver, EngineOptions, Health, Monitoring, Placement, ReleaseStep,
    RuntimeSpec, UpdatePolicy, WorkloadSpec,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldKind {
    /// Says how to start and reach one version of the program. Any rollback restores it.
    Code,
    /// A rollback restores it unless it is limited to the code.
    Setting,
    /// Holds data or decides who has access. Only a request that names the field changes it.
    Standing,
}

/// Defines [`kind_of`] from each struct's members, with the fields that set them. The patterns are exhaustive, so a new member
/// does not compile until it has a kind here. `_` marks a member that is listed elsewhere, or that the server derives.
macro_rules! kinds {
    ($($type:ident { $($member:ident: $kind:tt $($field:literal)*,)+ })+) => {
        const KINDS: &[(&[&str], Option<FieldKind>)] = &[$($((&[$($field),*], kinds!(@kind $kind)),)+)+];

        $(const _: fn(&$type) = |$type { $($member: _),+ }| {};)+
    };
    (@kind _) => { None };
    (@kind $kind:ident) => { Some(FieldKind::$kind) };
}

kinds! {
    WorkloadSpec {
        kind: _, driver: _, network: _, health: _, update: _, runtime: _, placement: _, monitoring: _,
        secret_values: _, bindings: _,
        // These four have no field, so a rollback never replaces them with the current ones.
        artifact: Code, build: Code, dir: Code, database: Code,
        run: Code "run",
        // The numbers are code. Whether a port is open to the network is standing, which the rollback itself ensures.
        ports: Code "ports",
        env: Setting "env",
        user: Setting "user",
        replicas: Setting "replicas",
        autoscale: Setting "autoscale",
        resources: Setting "cpu" "memory" "pids" "io",
        restart: Setting "restart",
        stop: Setting "stop",
        logs: Setting "logs",
        secrets: Setting "secrets",
        generated_secrets: Setting,
        labels: Setting "labels",
        schedule: Setting "schedule",
        timeout: Setting "timeout",
        disconnect: Setting "disconnect",
        runs: Setting "runs",
        backup: Standing "backup",
    }
    Health { readiness: Code "health", liveness: Code "liveness", }
    Monitoring { metrics: Setting "metrics", alerts: Setting "alerts", }
    NetworkSpec {
        ingress: _,
        expose: Code "expose",
        aliases: Setting "aliases",
        all_ports: Setting "all_ports",
        allow_from: Standing "allow_from",
        domains: Standing "domain",
        publish: Standing "publish",
        open_ports: Standing "open_ports",
    }
    IngressPolicy {
        port: Code "ingress.port",
        timeout: Setting "ingress.timeout",
        hold: Setting "ingress.hold",
        max_body: Setting "ingress.max_body",
        sticky: Setting "ingress.sticky",
        strip_prefix: Setting "ingress.strip_prefix",
        access_log: Setting "ingress.access_log",
        headers: Setting "ingress.headers",
        compress: Setting "ingress.compress",
        error_page: Setting "ingress.error_page",
        maintenance_page: Setting "ingress.maintenance_page",
        ports: Standing "ingress.ports",
        default_url: Standing "ingress.default_url",
        redirect_from: Standing "ingress.redirect_from",
        rate_limit: Standing "ingress.rate_limit",
        path_limits: Standing "ingress.path_limits",
        deny: Standing "ingress.deny",
        allow: Standing "ingress.allow",
        auth: Standing "ingress.auth",
        basic_auth: Standing "ingress.basic_auth",
        auth_exempt: Standing "ingress.auth_exempt",
        uploads: Standing "ingress.uploads",
    }
    UpdatePolicy {
        release: Code "release_command",
        after: Setting "after",
        strategy: Setting "update",
        parallel: Setting, percent: Setting, deadline: Setting, min_ready: Setting, max_surge: Setting, max_unavailable: Setting,
        canary: Setting, steps: Setting, hold: Setting, auto_promote: Setting, auto_rollback: Setting,
    }
    ReleaseStep {
        run: Code, timeout: Code,
        rehearse: Standing "release_command.rehearse",
        lock_limit: Standing "release_command.lock_limit",
    }
    BackupPolicy {
        schedule: Standing, window: Standing, volumes: Standing, directories: Standing, tolerate: Standing, exclude: Standing,
        keep: Standing, consistency: Standing, pre: Standing, post: Standing, to: Standing, secondary_destinations: Standing,
        continuous: Standing, wal_retention: Standing, dump: Standing, load: Standing, restore_test: Standing, rpo: Standing,
        rto: Standing, failover_after: Standing, rate: Standing, cpu: Standing, io: Standing,
    }
    RuntimeSpec {
        identity_tokens: _, env_references: _,
        before: Code "before",
        actions: Setting "actions",
        sidecars: Setting "sidecars",
        before_stop: Setting "before_stop",
        after_stop: Setting "after_stop",
        sandbox: Setting "sandbox",
        files: Setting "files",
        identity: Setting "identity",
        build_variables: Setting "build_variables",
        env_defaults: Setting "env_defaults",
        all_secrets: Setting,
    }
    Placement {
        assigned_devices: _,
        constraints: Setting "constraints",
        affinity: Setting "affinity",
        anti_affinity: Setting "anti_affinity",
        spread: Setting "spread",
        distinct_hosts: Setting "distinct_hosts",
        exclusive: Setting "exclusive",
        pool: Setting "pool",
        priority: Setting "priority",
        disk: Setting "disk",
        devices: Setting "devices",
        arch: Setting "arch",
        volumes: Standing "volumes", shared: Standing, sizes: Standing, mounts: Standing, file_mounts: Standing,
    }
    Container {
        options: _, declared: _, resolved: _, explicit_stop_signal: _,
        image: Code "image",
        entrypoint: Code "container.entrypoint",
        ports: Code "container.ports", protocols: Code,
        pull: Setting "container",
        pull_timeout: Setting, auth: Setting, auth_secret: Setting, network: Setting, capabilities: Setting, ulimits: Setting,
        mounts: Standing "container.mounts",
        bind: Standing "container.bind",
    }
    EngineOptions {
        hostname: Setting, workdir: Setting, shm_size: Setting, tmpfs: Setting, sysctls: Setting, extra_hosts: Setting,
        read_only: Setting, init: Setting, tty: Setting, stdin_open: Setting, drop_capabilities: Setting, groups: Setting,
        new_privileges: Setting, privileged: Setting, host_devices: Setting, host_pid: Setting, host_root: Setting,
        engine_dns: Setting, image_health: Setting, pull_on_deploy: Setting, skip_update_check: Setting,
        read_only_volumes: Standing "container.read_only_volumes",
        subpaths: Standing "container.subpaths",
        shared_paths: Standing "container.shared_paths",
        image_volumes: Standing "container.image_volumes",
    }
}

/// A new driver has a configuration whose members must be listed above.
const _: fn(&Driver) = |(Driver::Process | Driver::Container(_))| {};

/// Returns the kind of a field. A key that is not listed has the kind of its table.
pub fn kind_of(field: &str) -> Option<FieldKind> {
    if field.strip_prefix("labels.") == Some(NO_BACKUP_LABEL) {
        return kind_of("backup");
    }
    let listed = |name: &str| KINDS.iter().find(|(fields, _)| fields.contains(&name))?.1;
    listed(field).or_else(|| listed(field.split_once('.')?.0))
}
