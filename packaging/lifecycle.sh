# What happens to a host when Optimus is installed, upgraded and removed. The .deb, the .rpm and install.sh all use these functions.
# scripts/package copies this file into the maintainer scripts, so it is POSIX sh and only defines functions.

warn() { echo "optimus: warning: $*" >&2; }

# A chroot may share /run and /sys with its host, whose services and workloads are not ours to touch.
systemd_is_running() { [ -d /run/systemd/system ] && ! systemd-detect-virt --quiet --chroot; }

reload_systemd() {
  if systemd_is_running; then systemctl daemon-reload || warn "cannot reload systemd; run: systemctl daemon-reload"; fi
}

# check_unmounted DIRECTORY [below]: fails if a file system is mounted at or below a directory, or only below it. The mount table is
# needed because `rm --one-file-system` does not notice a bind mount of the same device. It holds resolved paths with octal escapes.
check_unmounted() (
  [ -d "$1" ] || exit 0
  if [ ! -r /proc/self/mounts ]; then
    echo "optimus: error: cannot look for file systems below $1; mount /proc and try again" >&2
    exit 1
  fi
  resolved=$(realpath "$1" | sed -z 's/\/\?\n$//; s/\\/\\134/g; s/ /\\040/g; s/\t/\\011/g; s/\n/\\012/g')
  found=''
  while read -r source point _; do
    # The overlay of a replica that was killed holds no data of its own.
    case $source:$point in "optimus-layers:$resolved"/*) umount --lazy "$point" && continue ;; esac
    case $point in
      "$resolved"/*) found="$found $point" ;;
      "$resolved") [ "${2:-}" = below ] || found="$found $point" ;;
    esac
  done </proc/self/mounts
  [ -n "$found" ] || exit 0
  printf 'optimus: error: file systems are mounted in %s; unmount them and try again:%s\n' "$1" "$found" >&2
  exit 1
)

# delete_trees PATH...: deletes files and directories. It follows no link, and refuses a directory that holds a mount.
delete_trees() {
  for tree; do
    [ -L "$tree" ] || check_unmounted "$tree" || return 1
    rm -rf --one-file-system "$tree" || return 1
  done
}

# after_install PREFIX: creates the user and the directories. It enables and starts nothing.
after_install() {
  if command -v systemd-sysusers >/dev/null; then
    systemd-sysusers optimus.conf
    # This fails in a chroot without /proc.
    systemd-tmpfiles --create optimus.conf || warn "cannot create /var/lib/optimus; systemd will create it at the next boot"
  else
    warn "systemd is not installed, so \`optimus setup\` will not work on this host"
  fi
  reload_systemd
  for unit in /etc/systemd/system/optimus-server.service /etc/systemd/system/optimus-agent.service; do
    if [ -f "$unit" ]; then
      warn "$unit overrides the packaged unit; move its flags to /etc/optimus, delete it and run: systemctl daemon-reload"
    fi
  done
  if [ "$1" = /usr ] && [ -e /usr/local/bin/optimus ]; then
    warn "/usr/local/bin/optimus takes precedence over the packaged program; delete it and /usr/local/bin/optimus-runner"
  fi
}

# Restarts the server and then the agent, if they are running. optimus-workloads.service is never restarted: that would stop every replica.
after_upgrade() {
  systemd_is_running || return 0
  for unit in optimus-server.service optimus-agent.service; do
    systemctl try-restart "$unit" || warn "$unit did not restart; see: journalctl --unit $unit"
  done
}

# before_removal PREFIX: stops all services and workloads. A failure is only a warning, so that a broken installation can be removed.
before_removal() {
  if systemd_is_running; then
    "$1/bin/optimus" teardown --yes || warn "some workloads may remain; to remove them, install Optimus again and run: optimus teardown"
    for unit in optimus-agent.service optimus-workloads.service optimus.slice optimus-server.service; do
      systemctl stop "$unit" || warn "cannot stop $unit"
    done
    systemctl reset-failed 'optimus-*.service' || true
    # The agent's runtime unit properties and the builds' runtime directory would otherwise stay until the next boot.
    delete_trees /run/systemd/system.control/optimus.slice.d /run/systemd/system.control/optimus-workloads.service.d \
      /run/optimus || warn "cannot delete the runtime files in /run"
  fi
  if command -v systemctl >/dev/null; then
    systemctl --quiet --no-reload disable optimus-agent.service optimus-server.service || warn "cannot disable the units"
  fi
}

# purge_directories DIRECTORY...: deletes their contents, or nothing if a file system is mounted below one of them. The operator may have
# made a directory itself a mount point or a symbolic link, which then stays.
purge_directories() {
  for directory; do check_unmounted "$directory" below || return 1; done
  for directory; do
    [ -d "$directory" ] || continue
    delete_trees "$directory"/* "$directory"/.[!.]* "$directory"/..?* || return 1
    rmdir "$directory" 2>/dev/null || true
  done
}

# Deletes the configuration, unless data is left that may need it. The user stays, because files elsewhere may belong to it.
purge() {
  if [ -d /var/lib/optimus ] && [ -n "$(find /var/lib/optimus/ ! -type d -print -quit)" ]; then
    echo "optimus: /var/lib/optimus still has data, so it and the remaining files in /etc/optimus are kept" >&2
    return
  fi
  purge_directories /var/lib/optimus /etc/optimus
}
