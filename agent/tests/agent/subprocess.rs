//! Runs this test binary as an agent process, which a test can then kill, pause or start as another user.

use crate::{agent_kills, container, failpoints, survival};

/// Selects the agent that [`before_main`] runs instead of the tests.
pub const AGENT_ENV: &str = "OPTIMUS_TEST_AGENT";

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = before_main;

extern "C" fn before_main() {
    let Ok(name) = std::env::var(AGENT_ENV) else {
        return;
    };
    // SAFETY: plain signal(2). The standard library would do this only when it calls `main`.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    match name.as_str() {
        "agent_kills" => agent_kills::agent_process(),
        "container::exclusive" => container::exclusive::agent_process(),
        "container::survival" => container::survival::agent_process(),
        "failpoints" => failpoints::agent_process(),
        "survival" => survival::agent_process(),
        other => panic!("no agent `{other}`"),
    }
    std::process::exit(0);
}
