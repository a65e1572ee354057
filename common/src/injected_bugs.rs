//! Deliberately injected bugs, which show that the simulator can find bugs.
//!
//! They exist only in builds with debug assertions. Only the simulator and the journeys select one at runtime with
//! [`inject_bug`]. In a release build, [`is_injected`] is constant `false` and the code that it guards is compiled out.
//! `tests/simulation/planted.txt` lists each bug with the seed that finds it.

use std::sync::OnceLock;

static INJECTED_BUG: OnceLock<String> = OnceLock::new();

/// Enables the named bug in this process. Only the first call has an effect.
///
/// Returns whether this build supports injected bugs.
pub fn inject_bug(name: &str) -> bool {
    let _ = INJECTED_BUG.set(name.to_owned()); // changing the bug would make the run irreproducible
    cfg!(debug_assertions)
}

/// Returns whether the named bug is enabled in this process.
#[inline]
pub fn is_injected(name: &str) -> bool {
    cfg!(debug_assertions) && INJECTED_BUG.get().is_some_and(|chosen| chosen == name)
}
