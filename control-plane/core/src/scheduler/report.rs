//! Lets the scheduler and the explanations share one implementation of each feasibility check.

use optimus_common::reason::InfeasibleReason;

/// Receives each failed check, and ends the checks by returning an error. The scheduler passes `Err`, which stops at the
/// first failure. An explanation passes a closure that collects the failures and returns `Ok`.
pub(super) trait Report: FnMut(InfeasibleReason) -> Result<(), InfeasibleReason> {}

impl<F: FnMut(InfeasibleReason) -> Result<(), InfeasibleReason>> Report for F {}
