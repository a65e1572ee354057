//! Detects private sites that can be reached without authentication, or that lock their visitors out.

use optimus_api_types::problems::{Problem, ProblemSeverity};
use optimus_common::WorkloadKey;
use optimus_common::spec::WorkloadSpec;
use optimus_core::ingress::gates::{gate_of, is_login_unreachable};
use optimus_core::state::{SecretKey, State};

use super::codes;

pub(super) fn problems(state: &State, key: &WorkloadKey) -> Vec<Problem> {
    let Some(gate) = gate_of(state, key) else {
        return vec![];
    };
    let release = state
        .workload(key)
        .and_then(|row| state.release(key, row.release));
    let Some(release) = release else {
        return vec![];
    };
    let WorkloadKey {
        project,
        environment,
        ..
    } = key;
    let mut found: Vec<Problem> = bypass(&release.spec).into_iter().collect();
    if gate.login && is_login_unreachable(state, key) {
        found.push(Problem::new(
            codes::LOGIN_UNAVAILABLE,
            ProblemSeverity::Notice,
            "visitors on other hosts cannot log in, because the console has only a loopback address".into(),
            "optimus domains set --api-domain HOST".into(),
        ));
    }
    if let Some(name) = &gate.basic_auth
        && !state
            .secrets
            .contains_key(&SecretKey::for_workload(key, name))
    {
        found.push(Problem::new(
            codes::AUTH_SECRET_MISSING,
            ProblemSeverity::Warning,
            format!("basic authentication accepts no password, because secret {name} is not set"),
            format!("optimus secret set {name} --project {project} --env {environment}"),
        ));
    }
    let policy = &release.spec.network.ingress;
    if (policy.basic_auth.is_some() && policy.basic_auth != gate.basic_auth)
        || policy
            .auth_exempt
            .iter()
            .any(|path| !gate.exempt.contains(path))
    {
        found.push(Problem::new(
            codes::AUTH_SETTINGS_IGNORED,
            ProblemSeverity::Notice,
            "`ingress.basic_auth` and `ingress.auth_exempt` are ignored, because the environment requires login".into(),
            format!("optimus env set {project}/{environment} --login-exempt PATH"),
        ));
    }
    found
}

/// Reports the published ports, which lead to the replicas without passing the gate or an allow-list.
fn bypass(spec: &WorkloadSpec) -> Option<Problem> {
    let published = spec.network.publish.values();
    let ports: Vec<String> = (published.map(|number| format!("published port {number}"))).collect();
    (!ports.is_empty() && spec.network.ingress.allow.is_empty()).then(|| {
        Problem::new(
            codes::AUTH_BYPASS,
            ProblemSeverity::Notice,
            format!(
                "the service is private, but can be reached without authentication through {}",
                ports.join(", ")
            ),
            "remove `publish`, or limit its clients with `ingress.allow`".into(),
        )
    })
}
