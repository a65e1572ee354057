//! Chooses the secrets that are masked in a run's logs and in the output of its checks.

use optimus_common::gate::CHECK_TOKEN_VARIABLE;
use optimus_common::secret::SecretValue;
use optimus_common::spec::WorkloadSpec;
use optimus_runner::{Masker, SECRET_LENGTH_MIN};

/// Returns the values to mask. The token of a pipeline check is masked even if the workload opts out.
pub fn secrets(spec: &WorkloadSpec) -> Vec<String> {
    let values = spec.secret_values.values().filter(|_| spec.logs.mask);
    let check_token = spec.env.get(CHECK_TOKEN_VARIABLE).map(String::as_str);
    values
        .map(SecretValue::reveal)
        .chain(check_token)
        .filter(|value| value.trim().len() >= SECRET_LENGTH_MIN)
        .map(str::to_owned)
        .collect()
}

pub fn masker(spec: &WorkloadSpec) -> Masker {
    Masker::new(secrets(spec))
}
