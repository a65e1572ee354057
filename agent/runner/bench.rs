//! The runner, as `scripts/bench logs` builds it.

fn main() {
    optimus_runner::main();
}
