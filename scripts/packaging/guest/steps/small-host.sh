# The first hour on the smallest supported host.
# shellcheck shell=bash

PASSWORD='a long and secret phrase'
TRANSCRIPT=/srv/test/transcript
MOVED_ADDRESS=192.0.2.20

readme_commands() { awk '/^## / { found = $0 == "## Run it in production" } found && /^```/ { if (open++) exit; next } open' README.md; }

# printed PATTERN: the last match in the output of the README's commands.
printed() { sed 's/\x1b\[[0-9;?]*[A-Za-z]//g; s/\r//g' "$TRANSCRIPT" | grep -aoE "$1" | tail -n 1; }

# type_answers (PROMPT ANSWER)...: prints each answer once its prompt has appeared, and then waits for the commands to end.
type_answers() {
  until grep -aq '^Script done' "$TRANSCRIPT"; do
    sleep 2
    if [ $# -gt 0 ] && grep -aqF "$1" "$TRANSCRIPT"; then
      sleep 1
      echo "$2"
      shift 2
    fi
  done
}

printed_url_answers() { [[ $(curl --silent --show-error --max-time 60 "$(printed 'http://web\.[a-z.-]+')") == 'hello from web-'* ]]; }

step_readme() {
  local link
  expect "the host has one CPU" 1 "$(nproc)"
  readme_commands >commands
  check "the README has commands" test -s commands
  : >"$TRANSCRIPT"
  # The home directory holds nothing but dist/.
  type_answers 'Install Docker?' no 'Install a C compiler?' no 'Install automatic security updates?' no \
    'Base domain [' '' 'User name [' ana 'Password (' "$PASSWORD" 'Confirm password' "$PASSWORD" 'Bucket [' '' |
    (cd && TERM=dumb script --quiet --flush --return --command 'stty cols 120 rows 40; bash -e /srv/test/commands' "$TRANSCRIPT")
  check "the printed URL answers" printed_url_answers
  link=$(printed 'https://[^ ]+#code=[^ ]+')
  expect "the console link has the advertised address" "https://$ADDRESS:7600/" "${link%#*}"
  check "the console is served" curl --silent --show-error --fail --insecure --output /dev/null --header "Accept: text/html" "$link"
  check "the link opens a session" curl --silent --show-error --fail --insecure --output /dev/null \
    --header "Origin: ${link%/#*}" --json "{\"code\": \"${link#*=}\"}" "${link%#*}v1/sessions"
}

# check_login USER COMMAND: a new user of the host logs in as an administrator.
check_login() {
  useradd --create-home "$1"
  check "$1 logs in with the printed command" runuser --login "$1" --command "$2" <<<"$PASSWORD"
  check "$1 is an administrator" runuser --login "$1" --command 'optimus access users'
}

step_login() {
  check_login ana "$(printed 'optimus login .*')"
  check_login ben "$(optimus access users add ben --role admin <<<"$PASSWORD" 2>&1 | grep -o 'optimus login .*')"
}

in_container() { optimus exec "pair/dev/$1" -- busybox "${@:2}"; }
counter() { awk -v name="$2" '$1 == name { print $2 }' "$1"; }

# check_container NAME PEER
check_container() {
  local cgroup throttled
  eventually "$1 reaches $2 by name" prints "$2" in_container "$1" wget -qO- "http://$2:8080/"
  cgroup=$(container_cgroup "$1")
  expect "$1 has its CPU and memory limits" "30000 100000 $((32 << 20))" "$(cat "$cgroup"/{cpu.max,memory.max} | xargs)"
  throttled=$(counter "$cgroup/cpu.stat" nr_throttled)
  in_container "$1" timeout 1 sh -c 'while :; do :; done' || true
  check "$1 is throttled when busy" test "$(counter "$cgroup/cpu.stat" nr_throttled)" -gt "$throttled"
}

container_cgroup() {
  local pid
  for pid in $(pgrep --full '^httpd'); do
    if grep -qsx "$1" "/proc/$pid/root/tmp/index.html"; then echo "/sys/fs/cgroup$(cgroup_of "$pid")" && return; fi
  done
  return 1
}

check_containers() {
  check_container left right
  check_container right left
  expect "Podman runs both containers" 2 "$(podman ps --quiet | wc -l)"
}

check_podman_is_idle() {
  local stat=/sys/fs/cgroup/system.slice/podman.service/cpu.stat used
  used=$(counter $stat usage_usec)
  sleep 4
  used=$(($(counter $stat usage_usec) - used))
  check "Podman is mostly idle beside idle containers ($used us of CPU in 4 s)" test "$used" -lt 2000000
}

in_stack() { optimus exec "stack/dev/$1" -- busybox "${@:2}"; }

# import_stack_image VERSION: moves the tag of the stack's image.
import_stack_image() { container/image | podman import --change "ENV VERSION=$1" - docker.io/optimus-example/stack:latest; }

step_compose() {
  local cgroup
  systemctl enable --now podman.socket
  expect "Podman uses systemd's cgroup driver" systemd "$(podman info --format '{{.Host.CgroupManager}}')"
  import_stack_image one
  eventually "the node finds Podman" sh -c "optimus nodes show $HOSTNAME | grep driver.container"
  optimus deploy stack --timeout "${WAIT_MAX}s"
  eventually "a service reaches another by name" prints limited in_stack plain wget -qO- http://limited:8080/
  cgroup=$(container_cgroup plain)
  expect "a service without limits has no CPU quota" max "$(cut -d ' ' -f 1 "${cgroup%/container}/cpu.max")"
  cgroup=$(container_cgroup limited)
  expect "a service with limits has them" "30000 100000 $((32 << 20))" "$(cat "$cgroup"/{cpu.max,memory.max} | xargs)"
  import_stack_image two
  optimus deploy stack --timeout "${WAIT_MAX}s"
  check "a deploy follows the moved tag" grep -x VERSION=two <<<"$(in_stack plain env)"
  optimus rollback stack/dev/plain --timeout "${WAIT_MAX}s"
  check "a rollback returns to the first image" grep -x VERSION=one <<<"$(in_stack plain env)"
  (cd stack && optimus down --yes)
  eventually "no container is left" prints '' podman ps --all --quiet
}

step_containers() {
  systemctl enable --now podman.socket
  container/image | podman import - optimus-example/hello:1
  eventually "the node finds Podman" sh -c "optimus nodes show $HOSTNAME | grep driver.container"
  optimus deploy pair --timeout "${WAIT_MAX}s"
  check_containers
  check_podman_is_idle
  in_container left dd if=/dev/zero of=/dev/null bs=64M count=1 || true
  check "a process above the memory limit is killed" grep -q 'Memory cgroup out of memory: Killed process' <<<"$(dmesg)"
}

step_before_return() { eventually "both containers run" prints 2 pgrep --count --full '^httpd'; }

step_after_return() {
  eventually "the printed URL answers again" printed_url_answers
  check_containers
}

step_before_move() { sed -i "s/$ADDRESS/$MOVED_ADDRESS/" /etc/systemd/system/guest-network.service; }

step_after_move() {
  step_after_return
  check "doctor prints the command for the new address" grep -F "setup --advertise $MOVED_ADDRESS" <<<"$(optimus doctor || true)"
  optimus setup --advertise "$MOVED_ADDRESS"
  eventually "doctor finds no failure after that command" optimus doctor
}

step_mounts() {
  local point=/var/lib/optimus/server/snapshots.disk
  mkdir /srv/disk "$point"
  touch /srv/disk/precious "$point.note"
  mount --bind /srv/disk "$point"
  chown root /var/lib/optimus/server
  systemctl restart optimus-server
  expect "the server takes over files, but not mounted ones" "optimus root root" "$(stat -c %U "$point.note" /srv/disk{,/precious} | xargs)"
  apt-get purge --yes --quiet optimus
  check "the purge keeps the data" test -e "$point.note" -a -e /srv/disk/precious
  umount "$point"
  rm -rf /var/lib/optimus /etc/optimus
}
