//! Rollout tests with real processes behind a real router: no request is lost, traffic weights are exact, and broken
//! releases are rolled back. They need root, because the agent creates cgroups.

mod answers;
mod broken;
mod command;
mod overlapping;
mod previous_release;
mod resize;
mod stays_up;
mod stopping;
mod support;
mod traffic;
