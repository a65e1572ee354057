//! Finds the build that a test belongs to.

use std::path::PathBuf;

/// Returns the directory of the running test's profile, such as `target/debug`, which has the built programs.
pub fn profile_dir() -> PathBuf {
    let exe = std::env::current_exe().expect("a test knows its own path");
    let dir = exe.ancestors().nth(5);
    dir.expect("PROFILE/build/PACKAGE/HASH/out/TEST").to_owned()
}
