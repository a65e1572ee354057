# How scripts/test and scripts/lint select and list the Rust tests. Sourced after lib.sh.
WORKSPACE=(--workspace --exclude optimus-benchmarks --exclude optimus-features)
# These binaries start real servers, and mostly wait for them.
SYSTEM_TESTS=(agent backup cluster e2e)
SYSTEM_TARGETS=("${SYSTEM_TESTS[@]/#/--test=}")

nextest() { "$TOOLS/bin/cargo-nextest" nextest "$1" --cargo-quiet "${WORKSPACE[@]}" "${@:2}"; }

# list_tests TARGET_OPTION...: builds these test binaries, and prints their tests as JSON.
list_tests() {
  scripts/build test --quiet --no-run "${WORKSPACE[@]}" "$@"
  nextest list --message-format json "$@"
}

list_system_tests() { list_tests "${SYSTEM_TARGETS[@]}"; }
