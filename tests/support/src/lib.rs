//! Helpers and test doubles for the tests of every crate. No product crate depends on this one.
//!
//! It depends on no workspace crate but `optimus-common`, so that a unit test builds only its own crate. The doubles in
//! `../doubles` implement traits of other crates, so each test that needs one includes it with `#[path]`.

mod build;
pub mod cgroup;
mod claims;
pub mod disk;
mod env;
mod process;
mod specs;
mod wait;

pub use self::build::profile_dir;
pub use self::claims::{Claim, Ports};
pub use self::env::{env_ahead, test_env};
pub use self::process::process_environment;
pub use self::specs::{desired, probe, spec};
pub use self::wait::{
    WAIT_TIMEOUT, until, until_some, until_some_within, wait_for, wait_for_within,
    wait_until_executable,
};
