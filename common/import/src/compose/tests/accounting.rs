//! Checks that every key of the Compose specification changes the result or is reported.

use serde_json::json;

use super::*;

/// The keys of the specification by their parent, as `KEY` or `KEY=YAML`. The default value is `7`. The keys that
/// loading consumes (`include`, `extends`) have their own tests.
const KEYS: &[(&str, &str)] = &[
    ("", "version name=other models={m:{model:x}} future_key"),
    (
        "services.web",
        "annotations={a:b} attach=false build=. cap_add=[NET_ADMIN] cap_drop=[ALL] cgroup=host cgroup_parent command container_name \
         cpu_count cpu_percent cpu_shares cpu_quota cpu_period cpu_rt_period cpu_rt_runtime cpus cpuset credential_spec={file:x} \
         develop={watch:[{path:x}]} device_cgroup_rules=[x] devices=[/dev/x] dns dns_opt=[x] dns_search domainname entrypoint \
         environment={A:b} expose=[81] external_links=[x] extra_hosts=[x=10.0.0.1] gpus=all group_add=[x] hostname image=y init=true ipc=host \
         isolation label_file=b.env labels={a:b} links=[other] logging={driver:syslog} mac_address mem_limit=1m mem_reservation=1m \
         mem_swappiness memswap_limit models=[m] network_mode=host oom_kill_disable=true oom_score_adj pid=host pids_limit \
         platform=linux/arm64 post_start=[{command:x}] pre_start=[{command:x}] privileged=true profiles=[x] provider={type:x} \
         pull_policy=always pull_refresh_after=1h read_only=true restart=no runtime scale security_opt=[x] shm_size stdin_open=true \
         stop_grace_period=7s stop_signal=SIGQUIT storage_opt={size:1G} sysctls={net.a:b} tmpfs=/tmp tty=true ulimits={nofile:7} \
         use_api_socket=true user userns_mode=host uts=host volumes_from=[db] working_dir=/x future_key",
    ),
    (
        "services.web.blkio_config",
        "weight weight_device=[{weight:7}] device_read_bps=[{rate:7}] device_read_iops=[{rate:7}] device_write_bps=[{rate:7}] \
         device_write_iops=[{rate:7}]",
    ),
    (
        "services.other.build",
        "context=x dockerfile dockerfile_inline entitlements=[x] args={A:b} ssh=[default] labels={a:b} cache_from=[x] cache_to=[x] \
         no_cache=true no_cache_filter additional_contexts={a:b} network=host provenance=true sbom=true pull=true target shm_size \
         extra_hosts=[x] isolation privileged=true secrets=[s] tags=[x] ulimits={nofile:7} platforms=[linux/arm64]",
    ),
    (
        "services.web.deploy",
        "mode=global endpoint_mode=dnsrr replicas labels={a:b} rollback_config={parallelism:7}",
    ),
    (
        "services.web.deploy.update_config",
        "parallelism delay=7s failure_action=pause monitor=7s max_failure_ratio order=start-first",
    ),
    (
        "services.web.deploy.resources.limits",
        "cpus memory=7m pids",
    ),
    (
        "services.web.deploy.resources.reservations",
        "cpus memory=7m generic_resources=[x] devices=[{count:1}]",
    ),
    (
        "services.web.deploy.restart_policy",
        "condition=none delay=7s max_attempts window=7s",
    ),
    (
        "services.web.deploy.placement",
        "constraints=[x] preferences=[{spread:x}] max_replicas_per_node",
    ),
    (
        "services.web.depends_on.db",
        "condition=service_completed_successfully restart=true required=false",
    ),
    (
        "services.web.env_file.0",
        "path=b.env format=raw required=true",
    ),
    (
        "services.web.healthcheck",
        "disable=true interval=7s retries test=y timeout=7s start_period=7s start_interval=7s",
    ),
    (
        "services.web.networks.default",
        "aliases=[x] interface_name ipv4_address ipv6_address link_local_ips=[x] mac_address driver_opts={a:b} priority gw_priority",
    ),
    (
        "services.web.ports.0",
        "name mode=host host_ip=127.0.0.1 target published protocol=udp app_protocol=http",
    ),
    (
        "services.web.pre_stop.0",
        "command user privileged=true working_dir environment={A:b}",
    ),
    ("services.web.secrets.0", "source target uid gid mode"),
    ("services.web.configs.0", "source target uid gid mode"),
    (
        "services.web.volumes.0",
        "type=tmpfs source=other target=/y read_only=true consistency=cached tmpfs={size:7} image={subpath:x}",
    ),
    (
        "services.web.volumes.0.bind",
        "propagation=shared create_host_path=true recursive=disabled selinux=z",
    ),
    (
        "services.web.volumes.0.volume",
        "labels={a:b} nocopy=true subpath",
    ),
    (
        "networks.default",
        "name driver=macvlan driver_opts={a:b} ipam={driver:x} external=true internal=true enable_ipv4=false enable_ipv6=true \
         attachable=true labels={a:b}",
    ),
    (
        "volumes.data",
        "name driver=nfs driver_opts={a:b} external=true labels={a:b}",
    ),
    (
        "secrets.s",
        "name environment=A file=a.env external=true labels={a:b} driver driver_opts={a:b} template_driver",
    ),
    (
        "configs.c",
        "name content environment=A file=a.env external=true labels={a:b} template_driver",
    ),
];

/// The keys that need no equivalent, because they do not change how the workloads run.
const NO_EFFECT: [&str; 15] = [
    "version",
    "services.web.attach",
    "services.web.env_file.0.required",
    "services.web.healthcheck.start_interval",
    "services.web.ports.0.name",
    "services.web.ports.0.mode",
    "services.web.ports.0.app_protocol",
    "services.web.volumes.0.consistency",
    "services.web.volumes.0.bind.create_host_path",
    "networks.default.name",
    "networks.default.attachable",
    "secrets.s.name",
    "secrets.s.external",
    "configs.c.name",
    "configs.c.external",
];

fn outcome(document: &Value) -> String {
    let files = [
        ("compose.yaml", &*document.to_string()),
        ("Dockerfile", ""),
        ("a.env", "A='1'"),
        ("b.env", "A=2"),
    ];
    let result = match try_convert(&files, &Options::default()) {
        Ok(result) => result,
        Err(refusal) => return refusal,
    };
    format!(
        "{}{:?}{:?}",
        result.text, result.imported.lost, result.imported.secrets
    )
}

#[test]
fn every_key_of_the_specification_is_converted_or_reported() {
    let base = json!({ "services": {
        "db": { "image": "postgres" },
        "other": { "image": "other", "build": { "context": "." } },
        "web": {
            "image": "x", "depends_on": { "db": {} }, "env_file": [{ "path": "a.env" }], "healthcheck": { "test": "x" },
            "ports": [{ "target": 8000 }], "pre_stop": [{ "command": "x" }], "secrets": [{ "source": "s" }], "configs": [{ "source": "c" }],
            "volumes": [{ "type": "volume", "source": "data", "target": "/x" }],
        },
    }});
    let unchanged = outcome(&base);
    let mut silent = Vec::new();
    for (parent, keys) in KEYS {
        for entry in keys.split_whitespace() {
            let (key, value) = entry.split_once('=').unwrap_or((entry, "7"));
            let path: Vec<&str> = parent.split_terminator('.').chain([key]).collect();
            let mut document = base.clone();
            let slot = path.iter().fold(&mut document, |value, key| {
                if *key == "0" {
                    &mut value[0]
                } else {
                    &mut value[*key]
                }
            });
            *slot = optimus_detect::yaml::parse(&value.replace(':', ": "))
                .unwrap()
                .remove(0);
            if outcome(&document) == unchanged {
                silent.push(path.join("."));
            }
        }
    }
    assert_eq!(silent, NO_EFFECT);
}

#[test]
fn value_that_cannot_be_converted_is_reported() {
    let compose = "services: { a: { image: x, mem_limit: much, stop_signal: SIGWINCH, environment: { 1a: c, D: [1] }, ports: [x] } }";
    let result = convert(compose, &[]);
    for key in [
        "mem_limit",
        "stop_signal",
        "environment.1a",
        "environment.D",
        "ports.0",
    ] {
        result.assert_warns(&format!("a.{key}"), "skipped");
    }
}
