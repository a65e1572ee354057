//! Builds the environment of a workload: a clean base, then the spec's variables, then those that Optimus sets. Pure.
//!
//! The agent's own environment does not leak in, so a workload sees the same variables on every node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use optimus_common::commit::{COMMIT_LABEL, COMMIT_VARIABLE};
use optimus_common::protocol::{DesiredAlloc, ONE_OFF_SLOT, RELEASE_SLOT};
use optimus_common::spec::WorkloadSpec;
use optimus_common::spec::php_site::{MEMORY_LIMIT_VARIABLE, serves_php};
use optimus_common::spec::processes::DYNO;
use optimus_common::{Bytes, Reason};

use super::StartError;
use super::users::User;
use crate::network::ports::run_ports;
use crate::toolchains::DEFAULT_PATH;

/// Returns [`DEFAULT_PATH`] followed by this executable's directory, so that `optimus serve` is found even if Optimus
/// is not installed.
pub fn default_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        match uninstalled_executable()
            .and_then(Path::parent)
            .and_then(Path::to_str)
        {
            Some(dir) => format!("{DEFAULT_PATH}:{dir}"),
            None => DEFAULT_PATH.to_owned(),
        }
    });
    &PATH
}

/// Returns the path of this executable if it is `optimus` and is outside [`DEFAULT_PATH`].
pub fn uninstalled_executable() -> Option<&'static Path> {
    static OWN: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let executable = std::env::current_exe().ok().and_then(optimus_executable);
        executable.filter(|executable| {
            !DEFAULT_PATH
                .split(':')
                .any(|known| executable.parent() == Some(Path::new(known)))
        })
    });
    OWN.as_deref()
}

/// Returns the path if it names `optimus`. The kernel appends ` (deleted)` once an upgrade has replaced the file.
fn optimus_executable(path: PathBuf) -> Option<PathBuf> {
    (path.ends_with("optimus") || path.ends_with("optimus (deleted)"))
        .then(|| path.with_file_name("optimus"))
}

/// Memory that one web server worker is assumed to need.
const WEB_MEMORY: Bytes = Bytes::mib(512);

/// Name of the payload file in a run's tmp directory.
pub const PAYLOAD: &str = "payload";

/// Builds the complete environment of one run.
///
/// The spec may override the base (`PATH`, `HOME`, `LANG`, `TZ`, `TMPDIR`), but not the variables that give the
/// workload its identity and ports: with a `PORT` other than the reserved one it could never become ready. `extra`
/// holds the variables for devices, volumes and config files.
pub fn build(
    alloc: &DesiredAlloc,
    spec: &WorkloadSpec,
    user: &User,
    tmp: &Path,
    node: &str,
    host: &BTreeMap<String, String>,
    extra: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut env = BTreeMap::new();
    let mut set = |key: &str, value: String| env.insert(key.to_owned(), value);
    set("PATH", default_path().to_owned());
    set("HOME", user.home.clone());
    set("USER", user.name.clone());
    set("LOGNAME", user.name.clone());
    set(
        "LANG",
        host.get("LANG")
            .cloned()
            .unwrap_or_else(|| "C.UTF-8".to_owned()),
    );
    if let Some(zone) = host.get("TZ") {
        set("TZ", zone.clone());
    }
    set("TMPDIR", tmp.display().to_string());
    let ports = port_variables(alloc, spec);
    if !ports.is_empty() {
        // Multi-worker servers (gunicorn, Node.js clusters) use these to fit their worker count to the memory limit.
        set("WEB_MEMORY", (WEB_MEMORY.0 >> 20).to_string());
        set(
            "WEB_CONCURRENCY",
            (spec.resources.memory_limit.0 / WEB_MEMORY.0)
                .max(1)
                .to_string(),
        );
    }
    if serves_php(&spec.run) {
        set(
            MEMORY_LIMIT_VARIABLE,
            (spec.resources.memory_limit.0 >> 20).to_string(),
        );
    }
    for (key, value) in &spec.env {
        set(key, value.clone());
    }
    if let Some(name) = dyno_name(alloc, spec) {
        set(DYNO, name);
    }
    // The remaining secrets are only used in config files.
    for (key, value) in spec
        .secret_values
        .iter()
        .filter(|(key, _)| spec.secrets.contains(*key))
    {
        set(key, value.reveal().to_owned());
    }
    for (key, value) in ports.iter().chain(extra) {
        set(key, value.clone());
    }
    set("OPTIMUS_ALLOC", alloc.id.to_string());
    if !matches!(alloc.index, RELEASE_SLOT | ONE_OFF_SLOT) {
        set("OPTIMUS_INDEX", alloc.index.to_string());
    }
    set("OPTIMUS_PROJECT", alloc.key.project.to_string());
    set("OPTIMUS_ENVIRONMENT", alloc.key.environment.to_string());
    set("OPTIMUS_WORKLOAD", alloc.key.workload.to_string());
    set("OPTIMUS_RELEASE", alloc.release.to_string());
    set("OPTIMUS_NODE", node.to_owned());
    env.extend(commit_variable(spec));
    env.extend(job_run_variables(spec, &tmp.join(PAYLOAD)));
    env
}

/// Returns the name that Heroku would give this run, if the spec has that of a first replica, such as `web.1`.
fn dyno_name(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> Option<String> {
    let process = spec.env.get(DYNO)?.strip_suffix(".1")?;
    Some(match alloc.index {
        RELEASE_SLOT => "release.1".to_owned(),
        ONE_OFF_SLOT => "run.1".to_owned(),
        index => format!("{process}.{}", u64::from(index) + 1),
    })
}

/// Passes the memory limit to a JVM of this version, which may otherwise size its heap by the host's memory: older builds
/// find no cgroup limit on kernels from 6.12. The workload's own options come later, and so take precedence.
pub fn limit_jvm_memory(env: &mut BTreeMap<String, String>, version: &str, limit: Bytes) {
    // Java 26 finds the limit and deprecates the option, and Java 28 refuses to start with it.
    let major = version.split(|c: char| !c.is_ascii_digit()).next();
    if major.is_some_and(|major| major.parse().is_ok_and(|major: u32| major < 26)) {
        let options = env.entry("JAVA_TOOL_OPTIONS".to_owned()).or_default();
        let all = format!("-XX:MaxRAM={} {options}", limit.0);
        all.trim_end().clone_into(options);
    }
}

/// Returns `OPTIMUS_COMMIT`, if the release comes from a commit.
pub fn commit_variable(spec: &WorkloadSpec) -> Option<(String, String)> {
    let commit = spec.labels.get(COMMIT_LABEL)?;
    Some((COMMIT_VARIABLE.to_owned(), commit.clone()))
}

/// Returns `PORT` and one `PORT_NAME` for each port that the program must listen on.
pub fn port_variables(alloc: &DesiredAlloc, spec: &WorkloadSpec) -> BTreeMap<String, String> {
    let ports = run_ports(alloc, spec);
    let named = ports.iter().map(|port| {
        (
            format!(
                "PORT_{}",
                port.name.as_str().to_ascii_uppercase().replace('-', "_")
            ),
            port.inner,
        )
    });
    named
        .chain(ports.first().map(|port| ("PORT".to_owned(), port.inner)))
        .map(|(name, port)| (name, port.to_string()))
        .collect()
}

/// Returns the variables that describe a job run. `payload` is the payload's path as the workload sees it.
pub fn job_run_variables(spec: &WorkloadSpec, payload: &Path) -> BTreeMap<String, String> {
    let Some(input) = spec.runs.as_ref().and_then(|runs| runs.input.as_ref()) else {
        return BTreeMap::new();
    };
    let params = input
        .params
        .iter()
        .map(|(name, value)| (format!("OPTIMUS_PARAM_{name}"), value.clone()));
    let mut env: BTreeMap<String, String> = params.collect();
    let mut set = |key: &str, value: String| env.insert(key.to_owned(), value);
    set("OPTIMUS_RUN", input.run.clone());
    set("OPTIMUS_RUN_NUMBER", input.number.to_string());
    if let Some(at) = input.scheduled_for {
        set("OPTIMUS_SCHEDULED_FOR", at.to_string());
    }
    if input.payload.is_some() {
        set("OPTIMUS_PAYLOAD_FILE", payload.display().to_string());
    }
    env
}

/// The payload of a run, if it has one.
pub fn payload(spec: &WorkloadSpec) -> Option<&[u8]> {
    spec.runs.as_ref()?.input.as_ref()?.payload.as_deref()
}

/// Returns an error for the first secret that the workload needs and the agent did not receive. The workload must not
/// start without it.
pub fn missing_secret(spec: &WorkloadSpec) -> Option<StartError> {
    let name = spec
        .all_secrets()
        .into_iter()
        .find(|name| !spec.secret_values.contains_key(*name))?;
    Some(StartError::retryable(Reason::Missing {
        what: format!("the control plane sent no value for secret {name}"),
    }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use optimus_test_support::{desired, spec};

    use super::*;

    #[test]
    fn missing_secret_prevents_start() {
        let mut spec = spec(&["true"]);
        assert!(missing_secret(&spec).is_none());
        spec.secrets = vec!["A".into(), "B".into()];
        spec.secret_values = BTreeMap::from([(
            "A".into(),
            optimus_common::secret::SecretValue::new("x".to_owned()).unwrap(),
        )]);
        let missing = missing_secret(&spec).unwrap();
        assert!(
            missing.reason.to_string().contains("secret B"),
            "{}",
            missing.reason
        );
    }

    #[test]
    fn jvm_gets_the_memory_limit_unless_it_rejects_the_option() {
        let options = |version: &str, own: Option<&str>| {
            let own = own.map(|own| ("JAVA_TOOL_OPTIONS".to_owned(), own.to_owned()));
            let mut env = BTreeMap::from_iter(own);
            limit_jvm_memory(&mut env, version, Bytes::mib(1));
            env.remove("JAVA_TOOL_OPTIONS")
        };
        assert_eq!(options("1.8.0_392", None).unwrap(), "-XX:MaxRAM=1048576");
        assert_eq!(
            options("21.0.9+10", Some("-Xss1m")).unwrap(),
            "-XX:MaxRAM=1048576 -Xss1m"
        );
        assert_eq!(options("26", None), None);
    }

    #[test]
    fn environment_has_ports_and_identity_but_no_agent_variables() {
        let mut spec = spec(&["true"]);
        let secret = || optimus_common::secret::SecretValue::new("t0p".to_owned()).unwrap();
        spec.secret_values =
            BTreeMap::from([("TOKEN".into(), secret()), ("IN_A_FILE".into(), secret())]);
        spec.secrets = vec!["TOKEN".into()];
        spec.env = BTreeMap::from([
            ("HOME".into(), "/srv".into()),
            ("PORT".into(), "1".into()),
            ("MINE".into(), "x".into()),
        ]);
        spec.resources.memory_limit = Bytes::mib(1600);
        let mut alloc = desired(7, &spec);
        alloc.ports = vec![("http".into(), 20_001), ("admin-ui".into(), 20_002)];
        let user = User {
            name: "app".into(),
            uid: 1,
            gid: 1,
            home: "/home/app".into(),
            groups: vec![],
        };
        let host = BTreeMap::from([
            ("TZ".to_owned(), "Europe/Rome".to_owned()),
            ("SECRET".to_owned(), "agent's".to_owned()),
        ]);
        let devices = BTreeMap::from([("OPTIMUS_DEVICE_GPU".to_owned(), "/dev/g0".to_owned())]);
        spec.env
            .insert("OPTIMUS_DEVICE_GPU".into(), "/dev/other".into());
        let env = build(
            &alloc,
            &spec,
            &user,
            Path::new("/run/tmp"),
            "node-1",
            &host,
            &devices,
        );
        for (key, value) in [
            ("PORT", "20001"),
            ("TOKEN", "t0p"),
            ("PORT_HTTP", "20001"),
            ("PORT_ADMIN_UI", "20002"),
            ("HOME", "/srv"),
            ("MINE", "x"),
            ("USER", "app"),
            ("TZ", "Europe/Rome"),
            ("LANG", "C.UTF-8"),
            ("TMPDIR", "/run/tmp"),
            ("WEB_CONCURRENCY", "3"),
            ("OPTIMUS_NODE", "node-1"),
            ("OPTIMUS_WORKLOAD", "web"),
            ("OPTIMUS_INDEX", "0"),
            ("OPTIMUS_RELEASE", "1"),
            ("PATH", DEFAULT_PATH),
            ("OPTIMUS_DEVICE_GPU", "/dev/g0"),
        ] {
            assert_eq!(env.get(key).map(String::as_str), Some(value), "{key}");
        }
        assert!(!env.contains_key("SECRET") && !env.contains_key("IN_A_FILE"));
    }

    #[test]
    fn exposed_port_is_the_default_only_without_host_ports() {
        let mut spec = spec(&["true"]);
        spec.network.expose = vec![optimus_common::spec::network::ExposedPort {
            name: "sql".parse().unwrap(),
            port: 5432,
        }];
        let mut alloc = desired(7, &spec);
        assert_eq!(port_variables(&alloc, &spec)["PORT"], "5432");
        alloc.ports = vec![("http".into(), 20_001)];
        let env = port_variables(&alloc, &spec);
        assert_eq!(
            (env["PORT"].as_str(), env["PORT_SQL"].as_str()),
            ("20001", "5432")
        );
    }

    #[test]
    fn job_run_input_is_passed_in_environment() {
        use optimus_common::Timestamp;
        use optimus_common::spec::{Kind, RunInput, RunPolicy};
        let params = BTreeMap::from([("CUSTOMER".into(), "7".into())]);
        let payload = Some(vec![1]);
        let input = RunInput {
            run: "r".into(),
            number: 3,
            scheduled_for: Some(Timestamp(0)),
            params,
            payload,
        };
        let runs = Some(RunPolicy {
            input: Some(Box::new(input)),
            ..RunPolicy::default_for(None)
        });
        let spec = WorkloadSpec {
            kind: Kind::Job,
            runs,
            ..spec(&["true"])
        };
        let user = User {
            name: "app".into(),
            uid: 1,
            gid: 1,
            home: "/".into(),
            groups: vec![],
        };
        let env = build(
            &desired(7, &spec),
            &spec,
            &user,
            Path::new("/run/tmp"),
            "node-1",
            &BTreeMap::new(),
            &BTreeMap::new(),
        );
        for (key, value) in [
            ("OPTIMUS_RUN", "r"),
            ("OPTIMUS_RUN_NUMBER", "3"),
            ("OPTIMUS_SCHEDULED_FOR", "1970-01-01T00:00:00.000Z"),
            ("OPTIMUS_PARAM_CUSTOMER", "7"),
            ("OPTIMUS_PAYLOAD_FILE", "/run/tmp/payload"),
        ] {
            assert_eq!(env.get(key).map(String::as_str), Some(value), "{key}");
        }
    }

    #[test]
    fn executable_is_found_after_an_upgrade_replaced_it() {
        assert_eq!(
            optimus_executable("/opt/bin/optimus (deleted)".into()),
            Some("/opt/bin/optimus".into())
        );
        assert_eq!(
            optimus_executable("/opt/bin/optimus".into()),
            Some("/opt/bin/optimus".into())
        );
        assert_eq!(optimus_executable("/opt/bin/other".into()), None);
    }
}
