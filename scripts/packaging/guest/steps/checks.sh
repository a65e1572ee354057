# Assertions and queries that the steps share.
# shellcheck shell=bash

# The limit in seconds for anything to happen. It is generous because the guest is emulated.
WAIT_MAX=300
ADDRESS=192.0.2.10
BASE_DOMAIN=apps.internal
WEB_HOST=web.dev.python-web.$BASE_DOMAIN
WORKLOADS_CGROUP=/optimus.slice/optimus-workloads.service
PROBE_COMMAND='^sh probe.sh main'
WEB_COMMAND='^[^ ]*python3 app.py'

ok() { echo "ok: $*"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

# expect DESCRIPTION EXPECTED ACTUAL
expect() {
  [ "$2" = "$3" ] || fail "$1: expected \`$2\`, found \`$3\`"
  ok "$1"
}

# check DESCRIPTION COMMAND...
check() {
  "${@:2}" || fail "$1"
  ok "$1"
}

# eventually DESCRIPTION COMMAND...: repeats the command until it succeeds.
eventually() {
  local deadline=$((SECONDS + WAIT_MAX)) output
  until output=$("${@:2}" 2>&1); do
    [ "$SECONDS" -lt "$deadline" ] || fail "$1: not within $WAIT_MAX s; last output: $output"
    sleep 2
  done
  ok "$1"
}

# prints EXPECTED COMMAND...: whether the command prints exactly EXPECTED.
prints() {
  local actual
  actual=$("${@:2}") || true
  [ "$actual" = "$1" ] || { echo "expected \`$1\`, found \`$actual\`"; return 1; }
}

property() { systemctl show --value --property "$2" "$1"; }
user_of() { ps -o user:32= -p "$1"; }
cgroup_of() { sed 's/^0:://' "/proc/$1/cgroup"; }
cores_of() { awk '$1 == "Cpus_allowed_list:" { print $2 }' "/proc/$1/status"; }
probe_pid() { pgrep --oldest --full "$PROBE_COMMAND"; }
replica_pids() { pgrep --full "$PROBE_COMMAND|$WEB_COMMAND" | sort -n | xargs; }
probe_events() { find /var/lib/optimus/agent/volumes -name events -exec cat {} + | paste -sd ,; }

# Prints the name, PID and restart count of each ready replica on a connected node, as the server knows them.
ready_replicas() {
  optimus api --paginate /v1/allocations | grep '"ready":true' | grep '"current":true' | grep '"desired_run":true' | while read -r replica; do
    for field in name pid restarts; do grep -oP "\"$field\":\"?\K[\w-]+" <<<"$replica"; done | paste -sd :
  done | sort | xargs
}

# Whether the server reports exactly the running processes as ready, and has counted no restart.
replicas_are_reported() {
  local expected web
  expected="probe-0:$(probe_pid):0"
  if web=$(pgrep --full "$WEB_COMMAND"); then expected+=" web-0:$web:0"; fi
  prints "$expected" ready_replicas
}

request_web() { curl --silent --show-error --fail --max-time 60 --header "Host: $WEB_HOST" "http://$ADDRESS/"; }
web_answers() { [[ $(request_web) == 'hello from web-'[0-2] ]]; }

install_release() { sh "$1/install.sh" --from "$PWD/$1" "${@:2}"; }

# deploy_probe [NODE]
deploy_probe() {
  optimus volume create probe/dev/data --node "${1:-$HOSTNAME}"
  optimus deploy probe --timeout "${WAIT_MAX}s"
  eventually "the probe runs and is reported as ready" replicas_are_reported
}

check_probe_limits() {
  local cgroup
  cgroup=/sys/fs/cgroup$(cgroup_of "$(probe_pid)")
  expect "the probe has its CPU, memory and process limits" "40000 100000 $((64 << 20)) 50" \
    "$(cat "$cgroup"/{cpu.max,memory.max,pids.max} | xargs)"
}

check_probe_is_in_workloads_unit() {
  local pid
  pid=$(probe_pid)
  check "the probe is in the workloads unit" grep -q "^0::$WORKLOADS_CGROUP/optimus-" "/proc/$pid/cgroup"
  expect "its runner is in the workloads unit" "$WORKLOADS_CGROUP/supervisors" "$(cgroup_of "$(ps -o ppid= -p "$pid" | xargs)")"
}

# check_unit_is_ready UNIT STATUS: the daemon has notified systemd, and has never been restarted after a failure.
check_unit_is_ready() {
  expect "$1 is a running notify unit without restarts" "ActiveState=active NRestarts=0 Type=notify" \
    "$(systemctl show --property ActiveState,NRestarts,Type "$1" | sort | xargs)"
  check "$1 reports its status" grep -q "^$2" <<<"$(property "$1" StatusText)"
}

# Runs a command that must replace the agent's process and leave the replicas running.
check_replicas_survive() {
  local agent replicas
  agent=$(property optimus-agent MainPID)
  replicas=$(replica_pids)
  "$@"
  check_unit_is_ready optimus-agent 'running as node'
  check "the agent has a new process" test "$(property optimus-agent MainPID)" != "$agent"
  check_agent_reaches_probe
  eventually "the server reports the replicas as ready, without restarts" replicas_are_reported
  expect "the replicas have kept their PIDs" "$replicas" "$(replica_pids)"
}

# The server's reports may be stale, but this command passes through the agent that runs now.
check_agent_reaches_probe() { eventually "the agent runs a command in the probe" prints reached optimus exec probe-0 -- echo reached; }

check_nothing_runs() {
  expect "no process is left" '' "$(pgrep --list-full --full "^[^ ]*optimus|$PROBE_COMMAND|$WEB_COMMAND|sleep infinity" || true)"
  expect "no cgroup is left" '' "$(find /sys/fs/cgroup -name '*optimus*')"
  expect "no mount is left" '' "$(grep optimus /proc/self/mountinfo || true)"
  expect "no port is open" '' "$(ss --no-header --listening --tcp --udp --numeric)"
}

# Leaves the cluster in the way that `optimus setup` describes, and keeps the package.
reset_host() {
  optimus teardown --purge --yes
  systemctl disable --now optimus-server optimus-agent
  check "teardown deletes the agent's data" test ! -e /var/lib/optimus/agent
  rm -rf /var/lib/optimus/server /etc/optimus/*.{d,secret}
}

purge_package() {
  optimus teardown --purge --yes
  systemctl stop optimus-server
  rm -rf /var/lib/optimus/server
  apt-get purge --yes --quiet optimus
  check_nothing_runs
  expect "no file is left" '' "$(find /etc /run /usr /var/lib /var/log /dev/shm /tmp -name '*optimus*')"
}
