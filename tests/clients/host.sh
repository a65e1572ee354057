# Shared by the tests that run `optimus setup` on a host made of namespaces. Sourced, never run.

# isolate_host DIR: gives this mount namespace private copies of /etc, /usr and /var in DIR, and a stand-in for systemd.
isolate_host() {
  local dir
  cd "$1" || return
  for dir in etc usr var; do
    mkdir "$dir" "$dir.work"
    mount -t overlay -o "lowerdir=/$dir,upperdir=$PWD/$dir,workdir=$PWD/$dir.work" overlay "/$dir"
  done
  for dir in /run /dev/shm /var/lib/optimus /etc/optimus; do mkdir -p "$dir" && mount -t tmpfs -o mode=755 empty "$dir"; done
  chmod 1777 /dev/shm
  mkdir -p /run/{home,logs,systemd/system}
  install -m 755 "$ROOT/tests/clients/systemctl.py" /usr/bin/systemctl
}

# remove_cgroups AGENT_LOG: removes the cgroups of an agent whose processes have all ended.
remove_cgroups() {
  local node
  node=$(sed -n 's/^Optimus agent .*, node .*\([0-9a-f]\{8\}\)$/\1/p' "$1" 2>/dev/null | head -n 1) || true
  [ -z "$node" ] || find /sys/fs/cgroup/{,*/}"optimus-$node"{,-containers} -depth -type d -delete 2>/dev/null || true
}
