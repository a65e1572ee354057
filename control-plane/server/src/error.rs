//! The error of a failed start.

/// Error from starting a server. The message names the failed step, and `source` holds the cause.
#[derive(Debug, thiserror::Error)]
#[error("failed to {step}")]
pub struct StartError {
    step: String,
    #[source]
    source: Box<dyn std::error::Error + Send + Sync>,
}

/// Returns a function that wraps an error as the failure of `step`.
pub(crate) fn step<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    step: impl Into<String>,
) -> impl FnOnce(E) -> StartError {
    let step = step.into();
    move |source| StartError {
        step,
        source: source.into(),
    }
}
