# Shared by the scripts: where we are, how to say things, how to install what is missing.
# Sourced, never run.
set -euo pipefail
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$ROOT"
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-auto}
# Colours a run of tests cannot be told apart by are noise in a log.
# Used by the scripts that source this.
# shellcheck disable=SC2034
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
CACHE=${OPTIMUS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/optimus}
# shellcheck disable=SC2034
TOOLS=$CACHE/tools
# The oldest glibc that the binaries run on: that of Debian 10 and RHEL 8.
# shellcheck disable=SC2034
GLIBC=2.28
ZIGBUILD_VERSION=0.24.1
ZIG_VERSION=0.15.2

say() { printf '\033[1m%s\033[0m\n' "$*" >&2; }
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }
is_root() { [ "$(id -u)" = 0 ]; }

# need COMMAND PACKAGE...: makes sure COMMAND is there, installing Debian packages when root.
need() {
  local command=$1; shift
  have "$command" && return
  is_root || fail "\`$command\` is missing. Install it, as root: apt-get install $*"
  have apt-get || fail "\`$command\` is missing and there is no apt-get; install the equivalent of: $*"
  say "installing $*"
  apt_refresh
  apt_install "$@"
  have "$command" || fail "\`$command\` is still missing after installing $*"
}

# need_packages PACKAGE...: Debian packages that count wherever their programs are in PATH, or that have none.
need_packages() {
  local missing=() package
  have dpkg-query || fail "this step needs Debian or a derivative, to install: $*"
  # A removed package still has a status while its configuration files remain.
  for package; do
    [[ $(dpkg-query --show --showformat '${Status}' "$package" 2>/dev/null) == *' installed'* ]] || missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  is_root || fail "packages are missing. Install them, as root: apt-get install ${missing[*]}"
  say "installing ${missing[*]}"
  apt_refresh
  apt_install "${missing[@]}"
}

# Waits while somebody else installs something.
apt_install() { DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y -q --no-install-recommends "$@" >/dev/null; }

# One `apt-get update` per run at most.
apt_refresh() {
  [ -n "${APT_FRESH:-}" ] && return
  apt-get update -q >/dev/null
  APT_FRESH=1
}

need_rust() {
  local wanted found
  wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$ROOT/Cargo.toml")
  have cargo || export PATH=$HOME/.cargo/bin:$PATH
  have cargo || fail "Rust is missing. Install Rust $wanted or later (https://rustup.rs), then run this again"
  found=$(cargo --version | cut -d ' ' -f 2)
  printf '%s\n' "$wanted" "$found" | sort --version-sort --check=quiet ||
    fail "Rust $wanted or later is needed, but this is $found. Install it (https://rustup.rs), then run this again"
}

need_cc() {
  need cc gcc libc6-dev
  cc -E - <<<'#include <stdlib.h>' >/dev/null 2>&1 || need_packages libc6-dev
}

# need_venv PYTHON: Debian's Python comes without the venv module.
need_venv() {
  need python3 python3
  "$1" -c 'import venv, ensurepip' 2>/dev/null || need_packages python3-venv
}

# pip_tool PROGRAM REQUIREMENT...: installs a program from PyPI into the project's tool directory, unless it is there.
pip_tool() {
  [ -x "$TOOLS/bin/$1" ] && return
  if ! [ -x "$TOOLS/bin/pip" ]; then
    need_venv python3
    python3 -m venv "$TOOLS"
  fi
  say "installing $2"
  "$TOOLS/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}

# The compiler and the linker of release builds on Linux.
need_zigbuild() {
  need_rust
  need_cc
  if [[ $(cargo-zigbuild --version 2>/dev/null) != *" $ZIGBUILD_VERSION" ]]; then
    pip_tool python-zig "ziglang==$ZIG_VERSION"
    pip_tool cargo-zigbuild "cargo-zigbuild==$ZIGBUILD_VERSION"
    export PATH=$TOOLS/bin:$PATH
  fi
}

# conda_tools NAME PACKAGE...: installs conda-forge packages into $CACHE/conda/NAME, unless they are there, and prepends its bin to PATH.
conda_tools() {
  local prefix=$CACHE/conda/$1; shift
  mkdir -p "$CACHE/conda"
  (
    flock 9
    [ "$(cat "$prefix/.packages" 2>/dev/null)" != "$*" ] || exit 0
    have micromamba || fail "\`micromamba\` is missing (https://mamba.readthedocs.io); it installs: $*"
    say "installing $*"
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$@" >/dev/null || fail "cannot install $*"
    echo "$*" >"$prefix/.packages"
  ) 9>"$prefix.lock"
  export PATH=$prefix/bin:$PATH
}
