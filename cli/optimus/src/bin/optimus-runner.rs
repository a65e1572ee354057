//! The runner is a binary of this package so that `cargo install optimus` installs it beside `optimus`.
//! It must use no crate but `optimus_runner`: the others are not linked then, and the runner stays small.

fn main() {
    optimus_runner::main();
}
