//! Helpers shared by the end-to-end tests.

/// The shared `engine` module expects this name.
pub use optimus_tests::harness::wait_for as until;
