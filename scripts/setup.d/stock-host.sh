# Root file systems with only what the README and the package require, and a mirror of the registries that such a host downloads from.
# tests/tests/e2e/stock_host uses both. Sourced by scripts/setup and scripts/packaging/systemd-guest.
# shellcheck shell=bash

STOCK=/opt/optimus-test/stock-host
# The README's requirements, apart from systemd, which the package depends on.
README_PACKAGES=curl,python3
STOCK_RUNTIMES=(python:python@3.13.15 node:nodejs@24.16.0)
STOCK_RUBY=ruby@3.4.8
# Debian's source packages of Rack, and of Puma and its dependency, which both have native extensions.
STOCK_GEMS=(ruby-rack puma ruby-nio4r)
WAGTAIL=wagtail==7.4.5
KEYRINGS=/usr/share/keyrings

# Prints the package's Depends and Recommends, separated by commas. Of several alternatives, it prints the first.
package_dependencies() {
  sed -nE 's/^(Depends|Recommends): //p' packaging/deb/control | sed -E 's/\([^)]*\)//g; s/\|[^,]*//g; s/ //g' | paste -sd ,
}

# is_current PATH KEY: whether PATH was completed with this key.
is_current() { [ -e "$1" ] && [ "$(cat "$1.key" 2>/dev/null)" = "$2" ]; }

# Prints NAME@VERSION of the npm package from which agents download mise.
mise_package() {
  local version
  version=$(sed -nE 's/^pub const VERSION: &str = "(.+)";$/\1/p' agent/src/toolchains/own_mise.rs)
  [ -n "$version" ] || fail "agent/src/toolchains/own_mise.rs does not name the version of mise"
  echo "mise-linux-$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/')@$version"
}

# Programs that are built here need this host's glibc or a newer one.
default_suite() { if is_ubuntu || is_debian_13_or_later; then echo trixie; else echo bookworm; fi; }

setup_stock-host() {
  local suite
  suite=$(default_suite)
  need_stock_mirror
  need_debian_root "$suite"
  if [ -d "$STOCK/roots/$suite" ] && [ ! -L "$STOCK/roots/default" ]; then ln -s "$suite" "$STOCK/roots/default"; fi
}

# The further roots and packages of `make test-all`.
need_stock_variants() {
  need_debian_root trixie
  need_ubuntu_root
  need_wagtail
  # A host after `optimus setup --install-compiler`.
  need_debian_root "$(default_suite)" compiler build-essential
  need_ruby
}

# need_debian_root SUITE [NAME PACKAGE]
need_debian_root() {
  [ -e "$KEYRINGS/debian-archive-keyring.gpg" ] || need_packages debian-archive-keyring
  need_root "$1" "$KEYRINGS/debian-archive-keyring.gpg" "${OPTIMUS_DEBIAN_MIRROR:-http://deb.debian.org/debian}" "${@:2}"
}

# Some networks reach only Debian's archive. The test then reports the content of `noble.unreachable`.
need_ubuntu_root() {
  local archive=http://archive.ubuntu.com/ubuntu note=$STOCK/roots/noble.unreachable keyring=$KEYRINGS/ubuntu-archive-keyring.gpg error
  [ "$(uname -m)" = x86_64 ] || archive=http://ports.ubuntu.com/ubuntu-ports
  archive=${OPTIMUS_UBUNTU_MIRROR:-$archive}
  if [ ! -d "$STOCK/roots/noble" ]; then
    planned mmdebstrap "noble (if its archive can be reached)" && return
    if ! error=$(curl --silent --show-error --fail --location --max-time 20 --output /dev/null "$archive/dists/noble/InRelease" 2>&1); then
      echo "Ubuntu 24.04 is NOT TESTED, because $archive cannot be reached: $error" | tee "$note" >&2
      return
    fi
    rm -f "$note"
  fi
  # Debian 12 has no package with Ubuntu's keys. apt reads them without root, so they cannot be in the cache.
  if [ ! -e "$keyring" ]; then
    keyring=$STOCK/ubuntu-keyring$keyring
    [ -e "$keyring" ] || planned "$UNPACKED" ubuntu-keyring || unpack_debian "$STOCK/ubuntu-keyring" trixie ubuntu-keyring
  fi
  need_root noble "$keyring" "$archive"
}

# need_root SUITE KEYRING ARCHIVE [NAME PACKAGE]: creates $STOCK/roots/SUITE, or $STOCK/roots/NAME with one more package. It creates
# the root again when the list of packages changes.
need_root() {
  local root=$STOCK/roots/${4:-$1} keyring=$2 packages
  packages=$README_PACKAGES,$(package_dependencies)${5:+,$5}
  is_current "$root" "$packages" && return
  need mmdebstrap mmdebstrap
  planned mmdebstrap "$1${5:+ with $5}" && planned "$OUTSIDE" "$STOCK" && return
  is_root || fail "$root is missing. Run this as root"
  say "creating a minimal $1 system"
  rm -rf --one-file-system "$root" "$root.key"
  mkdir -p "$root"
  chmod 755 "$root"
  mmdebstrap --quiet --mode=root --variant=apt --components=main"$([ "$1" != noble ] || echo ,universe)" --include="$packages" \
    --keyring="$keyring" --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/locale/*' "$1" "$root" "$3"
  echo "$packages" >"$root.key"
}

# Creates $STOCK/mirror: a test CA, a certificate for the registries' names, and their files as files/HOST/PATH.
need_stock_mirror() {
  local mirror=$STOCK/mirror mise key npm_dir python
  mise=$(mise_package)
  need_mise
  need_databases
  need_servers /opt/optimus-test/runtimes "${STOCK_RUNTIMES[@]}"
  key=$(cat examples/flask-postgres/requirements.txt <(echo "$mise") <(ls /opt/optimus-test/{databases,runtimes}/conda-packages 2>&1) | cksum)
  is_current "$mirror" "$key" && return
  need npm npm
  need openssl openssl
  need zstd zstd
  need python3 python3
  planned npm "@jdxcode/$mise" && planned PyPI "the requirements of examples/flask-postgres" && planned "$OUTSIDE" "$STOCK" && return
  is_root || fail "$mirror is missing. Run this as root"
  say "creating a mirror of the registries"
  rm -rf "$mirror" "$mirror.key"

  npm_dir=$mirror/files/registry.npmjs.org/@jdxcode/${mise%@*}/-
  mkdir -p "$npm_dir" "$mirror/conda-packages"
  (cd "$npm_dir" && mv "$(npm pack --silent "@jdxcode/$mise")" "${mise/@/-}.tgz")

  mirror_conda_packages /opt/optimus-test/{databases,runtimes}

  # pip evaluates markers for the Python that runs it, so the packages that only older versions need are named.
  for python in 3.11 3.12 3.13; do
    mirror_wheels "$python" --requirement examples/flask-postgres/requirements.txt async-timeout typing-extensions
  done
  create_mirror_certificate "$mirror"
  echo "$key" >"$mirror.key"
}

# mirror_conda_packages PREFIX...: adds the packages that need_servers has downloaded to the mirror's channel.
mirror_conda_packages() {
  local packages=$STOCK/mirror/conda-packages channel=$STOCK/mirror/files/conda.anaconda.org/conda-forge
  find "${@/%//conda-packages}" -type f -exec ln -sf -t "$packages" {} +
  rm -rf "$channel"
  python3 tests/tests/e2e/builds/conda_channel.py "$packages" "$channel"
}

# mirror_wheels PYTHON PIP_ARGUMENT...: adds packages and their dependencies to the mirror, whose directory listings are the index.
mirror_wheels() {
  local downloads=$STOCK/mirror/wheels wheel name
  [ -x "$TOOLS/bin/pip" ] || create_venv
  "$TOOLS/bin/pip" download --quiet --disable-pip-version-check --only-binary :all: --dest "$downloads" --python-version "$@"
  for wheel in "$downloads"/*.whl; do
    name=$(basename "$wheel" | cut -d - -f 1 | tr 'A-Z_.' 'a-z--')
    mkdir -p "$STOCK/mirror/files/pypi.org/simple/$name"
    ln -f "$wheel" "$STOCK/mirror/files/pypi.org/simple/$name/"
  done
}

create_mirror_certificate() (
  local request=(openssl req -x509 -days 3650 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256) hosts
  cd "$1" || exit
  hosts=$(find files -mindepth 1 -maxdepth 1 -printf 'DNS:%f\n' | paste -sd ,)
  "${request[@]}" -subj '/CN=Optimus test CA' -addext keyUsage=critical,keyCertSign -keyout ca.key -out ca.pem 2>/dev/null
  "${request[@]}" -subj /CN=mirror -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext "subjectAltName=$hosts" \
    -keyout server.key -out server.pem 2>/dev/null
  rm ca.key
)

# The program `wagtail`, and the requirements of the site that it generates.
need_wagtail() {
  local packages=("$WAGTAIL" gunicorn 'psycopg[binary]' dj-database-url) key=$STOCK/mirror/wagtail.key
  TOOLS=$CACHE/wagtail pip_tool wagtail "$WAGTAIL"
  [ "$(cat "$key" 2>/dev/null)" = "${packages[*]}" ] && return
  planned PyPI "${packages[@]}" && return
  mirror_wheels 3.13 "${packages[@]}" --requirement "$CACHE"/wagtail/lib/python*/site-packages/wagtail/project_template/requirements.txt
  echo "${packages[*]}" >"$key"
}

# Adds Ruby to the mirror, and packs $STOCK_GEMS as $STOCK/mirror/gems/*.gem.
need_ruby() {
  local prefix=/opt/optimus-test/ruby gems=$STOCK/mirror/gems key="$STOCK_RUBY ${STOCK_GEMS[*]}" work archive
  need_servers "$prefix" "ruby:$STOCK_RUBY"
  is_current "$gems" "$key" && return
  planned "$UNPACKED" "${STOCK_GEMS[@]}" && planned "$OUTSIDE" "$STOCK" && return
  is_root || fail "$gems is missing. Run this as root"
  say "packing the gems of ${STOCK_GEMS[*]}"
  mirror_conda_packages "$prefix"
  rm -rf "$gems"
  mkdir "$gems"
  work=$(mktemp -d)
  (
    cd "$work" || exit
    download_debian deb-src trixie source --download-only "${STOCK_GEMS[@]}"
    for archive in "$work"/*.orig.tar.*; do
      cd "$(mktemp -d -p "$work")" || exit
      tar -xf "$archive" --strip-components 1
      # Puma's gemspec asks git for its files.
      git -c init.defaultBranch=main init --quiet
      git add --all
      "$prefix/installs/ruby/bin/gem" build --silent ./*.gemspec
      mv ./*.gem "$gems"
    done
  )
  rm -rf "$work"
  echo "$key" >"$gems.key"
}
