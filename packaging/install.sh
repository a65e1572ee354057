#!/bin/sh
# Installs or upgrades Optimus from a release. All work happens in `main`, so a download that is cut short runs nothing.
set -eu
umask 022

PREFIX=/usr/local
# Lists the files of a tarball installation, relative to PREFIX.
MANIFEST=$PREFIX/share/optimus/manifest
NEEDRESTART_CONFIG=/etc/needrestart/conf.d/optimus.conf
DOWNLOAD_RETRIES=3
DOWNLOAD_TIMEOUT_SECONDS=900
LOCK_TIMEOUT_SECONDS=600
APT_UPDATE_ATTEMPTS=6
APT_UPDATE_PAUSE_SECONDS=10

usage() {
  cat <<'USAGE'
usage: install.sh --from URL_OR_DIR [--format deb|rpm|tar] [-- SETUP_ARGUMENTS...]
       install.sh --from URL_OR_DIR --client [--bin-dir DIR]
       install.sh --uninstall [--purge]

  --from       the release: a URL or a directory with SHA256SUMS and the packages (default: $OPTIMUS_RELEASE)
  --format     the kind of package (default: the kind that is installed, or else the distribution's)
  --client     install only the CLI, which needs no root (the default on macOS)
  --bin-dir    the directory for the CLI (default: ~/.local/bin)
  --           run `optimus setup` afterwards, with the arguments that follow
  --print-package  only print the name of the file that this host needs
  --uninstall  stop all workloads and remove a tarball installation
  --purge      also delete /etc/optimus, unless /var/lib/optimus still has data
USAGE
}

fail() { echo "error: $*" >&2; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }
sha256() { if have sha256sum; then sha256sum; else shasum -a 256; fi; }

installed_format() {
  if [ -f "$MANIFEST" ]; then
    echo tar
  elif have dpkg-query && dpkg-query --show --showformat '${db:Status-Status}' optimus 2>/dev/null | grep -qvxE 'not-installed|config-files'; then
    echo deb
  elif have rpm && rpm --query optimus >/dev/null 2>&1; then
    echo rpm
  fi
}

distribution_format() {
  # shellcheck source=/dev/null
  family=$(if [ -f /etc/os-release ]; then . /etc/os-release; fi; echo " ${ID:-} ${ID_LIKE:-} ")
  case $family in
    *" debian "* | *" ubuntu "*) echo deb ;;
    *" fedora "* | *" rhel "* | *" centos "* | *" suse "*) echo rpm ;;
    *) echo tar ;;
  esac
}

check_platform() {
  case $(uname -m) in
    x86_64) arch=amd64 cpu=x86_64 ;;
    aarch64 | arm64) arch=arm64 cpu=aarch64 ;;
    *) fail "there are no packages for $(uname -m), only for amd64 and arm64" ;;
  esac
  [ "$system" = linux ] || return 0
  getconf GNU_LIBC_VERSION 2>/dev/null | awk -F '[ .]' '$2 > 2 || $3 >= 28 { ok = 1 } END { exit !ok }' ||
    fail "the packages need glibc 2.28 or later; on this host, build Optimus from source"
}

# fetch NAME: copies a file of the release to the working directory.
fetch() {
  case $release in
    http://* | https://*)
      have curl || fail "curl is missing; install it, or download the release and pass its directory"
      curl --fail --silent --show-error --location --proto-redir =https --retry "$DOWNLOAD_RETRIES" --max-time "$DOWNLOAD_TIMEOUT_SECONDS" \
        --output "$work/$1" "${release%/}/$1"
      ;;
    *) cp -- "${release#file://}/$1" "$work/$1" ;;
  esac || fail "cannot get $1 from $release"
}

# Sets `name` to the file name of this host's package, and `entry` to its line in SHA256SUMS.
choose_package() {
  version='[0-9][0-9A-Za-z.+~-]*'
  case $format in
    deb) pattern="optimus_${version}_$arch\\.deb" ;;
    rpm) pattern="optimus-$version-1\\.$cpu\\.rpm" ;;
    tar) pattern="optimus-$version-linux-$arch\\.tar\\.gz" ;;
    client) pattern="optimus-client-$version-$system-$arch\\.tar\\.gz" ;;
  esac
  fetch SHA256SUMS
  entry=$(grep -xE "[0-9a-f]{64}  $pattern" "$work/SHA256SUMS") || fail "SHA256SUMS in $release lists no $format package for $arch"
  [ "$(echo "$entry" | wc -l)" -eq 1 ] || fail "SHA256SUMS in $release lists several $format packages for $arch"
  name=${entry##* }
}

# Fetches and verifies the chosen package, and sets `package` to its path.
fetch_package() {
  package=$work/$name
  fetch "$name"
  [ "$(sha256 <"$package")" = "${entry%% *}  -" ] || fail "$name does not match its checksum in SHA256SUMS; nothing was installed"
  echo "Installing $name"
}

apt_install() {
  DEBIAN_FRONTEND=noninteractive apt-get install --yes --quiet --no-install-recommends --no-remove \
    -o "DPkg::Lock::Timeout=$LOCK_TIMEOUT_SECONDS" -o Dpkg::Options::=--force-confold "$@" </dev/null
}

# `apt-get update` cannot wait for its lock. One broken repository also makes it fail, so a failure is not final.
update_apt_lists() {
  attempt=1
  until apt-get update --quiet </dev/null || [ "$attempt" = "$APT_UPDATE_ATTEMPTS" ]; do
    attempt=$((attempt + 1))
    sleep "$APT_UPDATE_PAUSE_SECONDS"
  done
}

install_deb() {
  # apt reads the file as its own user.
  chmod 755 "$work"
  # Dependencies need current package lists, which a new host lacks. A host that has all of them needs no network.
  if ! steps=$(apt_install --simulate --allow-downgrades "$package" 2>/dev/null) || echo "$steps" | grep '^Inst ' | grep -qv '^Inst optimus '; then
    update_apt_lists
  fi
  apt_install "$package"
}

install_rpm() {
  offered=$(rpm --query --package "$package")
  if [ "$(rpm --query optimus 2>/dev/null)" = "$offered" ]; then echo "This version is already installed"; return; fi
  # This refuses a downgrade, which dnf would accept.
  rpm --upgrade --test --nodeps "$package"
  # Only dnf and zypper install dependencies, but they need their repositories even if none is missing.
  if rpm --upgrade --test "$package" 2>/dev/null || ! { have dnf || have zypper; }; then
    rpm --upgrade "$package"
  elif have zypper; then
    ZYPP_LOCK_TIMEOUT=$LOCK_TIMEOUT_SECONDS zypper --non-interactive install --no-recommends --allow-unsigned-rpm "$package" </dev/null
  else
    dnf install --assumeyes --setopt=install_weak_deps=False "$package" </dev/null
  fi
}

# Deletes the files below PREFIX that standard input names.
remove_files() { while read -r file; do rm -f "$PREFIX/$file"; done; }

# Copies the unpacked files that standard input names to PREFIX, each with the suffix `.new`.
copy_files() {
  while read -r file; do
    mkdir -p "$PREFIX/${file%/*}" && cp "$work/files/$file" "$PREFIX/$file.new" || return 1
  done
}

install_tar() {
  mkdir "$work/files"
  tar -xzf "$package" -C "$work/files" --strip-components 1
  (cd "$work/files" && find . -type f | cut -c 3- | sort) >"$work/manifest"
  # Everything is copied first and then renamed into place, so a full disk or a running agent never sees half a program.
  if ! copy_files <"$work/manifest"; then
    sed 's/$/.new/' "$work/manifest" | remove_files
    fail "cannot write to $PREFIX; nothing was installed"
  fi
  while read -r file; do mv -f "$PREFIX/$file.new" "$PREFIX/$file"; done <"$work/manifest"
  if [ -n "$installed" ]; then grep -vxFf "$work/manifest" "$MANIFEST" | remove_files; fi
  cp "$work/manifest" "$MANIFEST"
  install -D -m 644 "$PREFIX/share/optimus/needrestart.conf" "$NEEDRESTART_CONFIG"
  mkdir -p /etc/optimus
  for file in server.toml agent.toml; do
    [ -e "/etc/optimus/$file" ] || cp "$PREFIX/share/optimus/$file" /etc/optimus/
  done
  # shellcheck source=packaging/lifecycle.sh
  . "$PREFIX/share/optimus/lifecycle.sh"
  after_install "$PREFIX"
  if [ -n "$installed" ]; then after_upgrade; else echo "To make this host a single-node cluster, run: optimus setup"; fi
  # A tarball has no dependencies, so this names the missing ones, with the command that installs them.
  "$PREFIX/bin/optimus" doctor --packages --color never 2>/dev/null | grep -A 1 '^warning' >&2 || true
}

install_client() {
  [ ! -e "$bin_dir/optimus-runner" ] || fail "$bin_dir holds a full installation of Optimus, which the client would replace; choose another --bin-dir"
  tar -xzf "$package" -C "$work" --strip-components 1
  if ! { mkdir -p "$bin_dir" && cp "$work/optimus" "$bin_dir/optimus.new" && "$bin_dir/optimus.new" --version; }; then
    rm -f "$bin_dir/optimus.new"
    fail "cannot install to $bin_dir; nothing was installed"
  fi
  mv -f "$bin_dir/optimus.new" "$bin_dir/optimus"
  echo "Installed $bin_dir/optimus"
  [ "$(command -v optimus)" = "$bin_dir/optimus" ] || echo "To run it as \`optimus\`, put $bin_dir at the start of your PATH"
}

uninstall() {
  case $installed in
    deb) fail "Optimus was installed from a .deb; run \`apt-get remove optimus\` or \`apt-get purge optimus\`" ;;
    rpm) fail "Optimus was installed from an .rpm; run \`rpm --erase optimus\`" ;;
    '') fail "there is no tarball installation in $PREFIX" ;;
  esac
  # shellcheck source=packaging/lifecycle.sh
  . "$PREFIX/share/optimus/lifecycle.sh"
  before_removal "$PREFIX"
  if [ -n "$delete_config" ]; then purge; else echo "/var/lib/optimus and /etc/optimus are kept"; fi
  remove_files <"$MANIFEST"
  rm -f "$MANIFEST" "$NEEDRESTART_CONFIG"
  for directory in optimus/python-web optimus doc/optimus; do rmdir "$PREFIX/share/$directory" 2>/dev/null || true; done
  reload_systemd
}

main() {
  release=${OPTIMUS_RELEASE:-} format='' setup='' remove='' delete_config='' client='' bin_dir='' print_package=''
  case $(uname -s) in
    Linux) system=linux ;;
    Darwin) system=darwin client=1 ;;
    *) fail "Optimus runs on Linux, and its client also on macOS; on Windows, run this script in WSL" ;;
  esac
  while [ $# -gt 0 ]; do
    case $1 in
      --from) [ $# -gt 1 ] || fail "--from needs a URL or a directory"; release=$2; shift ;;
      --format)
        case ${2:-} in deb | rpm | tar) format=$2 ;; *) fail "--format needs one of: deb rpm tar" ;; esac
        shift
        ;;
      --client) client=1 ;;
      --bin-dir) [ $# -gt 1 ] || fail "--bin-dir needs a directory"; bin_dir=$2; shift ;;
      --print-package) print_package=1 ;;
      --uninstall) remove=1 ;;
      --purge) delete_config=1 ;;
      --) setup=1; shift; break ;;
      -h | --help) usage; return ;;
      *) usage >&2; fail "unknown argument \`$1\`" ;;
    esac
    shift
  done
  [ -z "$delete_config" ] || [ -n "$remove" ] || fail "--purge needs --uninstall"
  if [ -n "$client" ]; then
    [ -z "$format$setup$remove" ] || fail "the client takes only --from and --bin-dir; to uninstall it, delete its one file"
    format=client installed='' bin_dir=${bin_dir:-$HOME/.local/bin}
  else
    [ -z "$bin_dir" ] || fail "--bin-dir needs --client"
    [ "$(id -u)" = 0 ] || fail "run this script as root, or pass --client to install only the CLI"
    installed=$(installed_format)
  fi
  if [ -n "$remove" ]; then uninstall; return; fi

  [ -n "$release" ] || fail "no release was given; pass --from URL_OR_DIR or set OPTIMUS_RELEASE"
  check_platform
  format=${format:-${installed:-$(distribution_format)}}
  [ "$format" = "${installed:-$format}" ] || fail "Optimus is installed from a $installed package; remove it before you install a $format package"
  work=$(mktemp -d)
  if [ "$system" = linux ]; then trap 'rm -rf --one-file-system "$work"' EXIT; else trap 'rm -rf "$work"' EXIT; fi
  trap 'exit 1' HUP INT TERM
  choose_package
  if [ -n "$print_package" ]; then echo "$name"; return; fi
  fetch_package
  "install_$format"
  [ -n "$client" ] || have git || echo "To deploy from git repositories, install git on every server"
  if [ -n "$setup" ]; then
    if [ "$format" = tar ]; then "$PREFIX/bin/optimus" setup "$@"; else /usr/bin/optimus setup "$@"; fi
  fi
}

main "$@"
