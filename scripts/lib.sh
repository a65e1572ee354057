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
GLIBC=${OPTIMUS_GLIBC:-2.28}
ZIGBUILD_VERSION=0.24.1
ZIG_VERSION=0.15.2
# The scripts take turns with apt, because they share one policy-rc.d and `apt-get update` does not wait for its own lock.
APT_LOCK=/run/optimus-apt.lock

say() { printf '\033[1m%s\033[0m\n' "$*" >&2; }
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }
is_root() { [ "$(id -u)" = 0 ]; }

# planned KIND ITEM...: while scripts/setup collects its list, adds the items to it. Otherwise it fails, and the caller installs them.
planned() {
  local item
  [ -n "${SETUP_PLAN+set}" ] || return 1
  for item in "${@:2}"; do SETUP_PLAN+="$1:$item"$'\n'; done
}

can_apt_install() { is_root && have apt-get && [ -z "${NO_APT_INSTALL:-}" ]; }

# need COMMAND PACKAGE...: makes sure COMMAND is there, installing Debian packages when root.
need() {
  local command=$1; shift
  have "$command" && return
  planned apt "$@" && return
  have apt-get || fail "\`$command\` is missing and there is no apt-get; install the equivalent of: $*"
  can_apt_install || fail "\`$command\` is missing. Install it, as root: apt-get install $*"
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
  planned apt "${missing[@]}" && return
  can_apt_install || fail "packages are missing. Install them, as root: apt-get install ${missing[*]}"
  apt_install "${missing[@]}"
}

# Installs packages without starting or enabling their services.
apt_install() {
  say "installing $*"
  apt_refresh
  "$ROOT/scripts/setup.d/apt-install" "$@"
}

# One `apt-get update` per run at most.
apt_refresh() {
  [ -n "${APT_FRESH:-}" ] && return
  flock "$APT_LOCK" apt-get update -q >/dev/null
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
  ! have cc || cc -E - <<<'#include <stdlib.h>' >/dev/null 2>&1 || need_packages libc6-dev
}

# Creates the virtual environment $TOOLS. Debian's Python has no ensurepip until root installs it, so pip may come from PyPI.
create_venv() {
  local wheel=pip-25.3-py3-none-any.whl sha256=9655943313a94722b7774661c21049070f6bbb0a1516bf02f7c8d5d9201514cd
  local url=https://files.pythonhosted.org/packages/44/3c/d717024885424591d5376220b5e836c2d5293ce2011523c9de23ff7bf068/$wheel
  if python3 -c 'import ensurepip' 2>/dev/null; then python3 -m venv "$TOOLS"; return; fi
  python3 -m venv --without-pip "$TOOLS" &&
    python3 -c 'import sys, urllib.request; urllib.request.urlretrieve(*sys.argv[1:])' "$url" "$TOOLS/$wheel" &&
    sha256sum --check --quiet <<<"$sha256  $TOOLS/$wheel" &&
    "$TOOLS/bin/python" "$TOOLS/$wheel/pip" install --quiet --no-index "$TOOLS/$wheel"
}

# pip_tool PROGRAM REQUIREMENT...: installs a program from PyPI into the project's tool directory, unless it is there.
pip_tool() {
  [ -x "$TOOLS/bin/$1" ] && return
  need python3 python3 ca-certificates
  planned PyPI "${@:2}" && return
  [ -x "$TOOLS/bin/pip" ] || create_venv || fail "cannot create a virtual environment in $TOOLS. As root, run: apt-get install python3-venv"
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
  if [ "$(cat "$prefix/.packages" 2>/dev/null)" != "$*" ] && planned conda-forge "$@"; then return; fi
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
