#!/usr/bin/env bash
# Tests `optimus setup --ssh` against a real sshd and sudo: setup_ssh.sh CLIENT FULL_BUILD create|join, with absolute paths, as root.
# The host is a set of namespaces with private copies of /etc, /usr and /var. Only systemd and apt are stand-ins.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"
# shellcheck source=tests/clients/host.sh
. "$ROOT/tests/clients/host.sh"

CLIENT=$1 FULL=$2
ADDRESS=192.0.2.10
PUBLIC_ADDRESS=192.0.2.20

# Runs outside the namespaces, after all their processes have ended.
clean_up() {
  local status=$?
  [ "$status" = 0 ] || tail -n 30 "$WORK"/logs/* >&2 || true
  remove_cgroups "$WORK/logs/agent.log"
  rm -rf --one-file-system "$WORK"
}

create_host() {
  local package
  mount -t tmpfs -o mode=755 private "$WORK/private"
  isolate_host "$WORK/private"
  mkdir -p /run/sshd /etc/sudoers.d
  mount --bind "$WORK/logs" /run/logs
  ip link set lo up
  ip address add "$ADDRESS/32" dev lo
  ip address add "$PUBLIC_ADDRESS/32" dev lo
  for package in openssh-server sudo; do dpkg-deb --extract "$CACHE/sshd/$package.deb" packages; done
  cp -a packages/usr/. /usr/
  cp -a packages/etc/pam.d /etc/
  echo 'ID=test' >/etc/os-release
  echo "127.0.0.1 localhost $HOSTNAME" >hosts
  cp --remove-destination hosts /etc/hosts
  echo 'ana ALL=(ALL) NOPASSWD: ALL' | install -m 440 /dev/stdin /etc/sudoers
  id sshd >/dev/null 2>&1 || useradd --system sshd
  for name in ana bo; do id "$name" >/dev/null 2>&1 || useradd --password '*' --home-dir /run/home --no-log-init "$name"; done

  for name in host_key key; do ssh-keygen -q -t ed25519 -N '' -f "$name"; done
  echo "$ADDRESS $(cat host_key.pub)" >known_hosts
  /usr/sbin/sshd -f /dev/null -E /run/logs/sshd.log -h "$PWD/host_key" -o "ListenAddress=$ADDRESS" -o "AuthorizedKeysFile=$PWD/key.pub" -o StrictModes=no
  # This wrapper selects the test's key, and records every command line.
  mkdir bin
  cat >bin/ssh <<SCRIPT
#!/bin/sh
echo "\$*" >>"$PWD/command-lines"
exec /usr/bin/ssh -F none -i "$PWD/key" -o IdentityAgent=none -o BatchMode=yes -o "UserKnownHostsFile=$PWD/known_hosts" "\$@"
SCRIPT
  chmod +x bin/ssh
  export PATH=$PWD/bin:$PATH XDG_CONFIG_HOME=$PWD/config USER=ana
}

# The packaged program is a script that runs the binary under test, because compressing a debug build is slow.
create_release() {
  mkdir -p "the release" files/{bin,lib/sysusers.d,lib/tmpfiles.d,share/optimus}
  printf '#!/bin/sh\nexec "%s" "$@"\n' "$FULL" | install -m 755 /dev/stdin files/bin/optimus
  cp "$ROOT"/packaging/{config/{server,agent}.toml,lifecycle.sh,systemd/needrestart.conf} files/share/optimus/
  cp "$ROOT/packaging/systemd/optimus.sysusers" files/lib/sysusers.d/optimus.conf
  cp "$ROOT/packaging/systemd/optimus.tmpfiles" files/lib/tmpfiles.d/optimus.conf
  tar -czf "the release/optimus-1.0.0-linux-$(dpkg --print-architecture).tar.gz" files
  (cd "the release" && sha256sum optimus-* >SHA256SUMS)
}

# refuses TEXT SETUP_ARGUMENT...
refuses() {
  if "$CLIENT" setup "${@:2}" >output 2>&1; then fail "\`setup ${*:2}\` succeeded"; fi
  grep -qF -- "$1" output || fail "\`setup ${*:2}\` did not print \"$1\", but: $(cat output)"
}

key_count() { "$CLIENT" access keys ls | grep -c setup-ssh; }

check_create() {
  local host=(--ssh "ana@$ADDRESS") key
  refuses "SSH connection to ssh://ana@$ADDRESS:23 failed" --ssh "ssh://ana@$ADDRESS:23"
  refuses "cannot become root" --ssh "bo@$ADDRESS" --from "the release"
  refuses "contains a credential" "${host[@]}" --from "https://ana:secret@$ADDRESS/"
  cp -r "the release" corrupt
  echo | tee -a corrupt/*.tar.gz >/dev/null
  refuses "does not match its checksum" "${host[@]}" --from corrupt

  "$CLIENT" setup "${host[@]}" --from "the release" --advertise "$ADDRESS" --base-domain apps.internal --timeout 3m
  "$CLIENT" whoami | grep -x "ana at https://$ADDRESS:7600"
  mkdir web
  printf 'name = "web"\nport = "auto"\nrun = ["sh", "-c", "exec busybox httpd -f -p %s"]\n' "\$PORT" >web/optimus.toml
  "$CLIENT" deploy web --timeout 3m | grep -F web.dev.web.apps.internal

  "$CLIENT" nodes join-token >token
  "$CLIENT" setup "${host[@]}" --from "the release" --join-file token >output
  "$CLIENT" setup "${host[@]}" | grep "is already a server and a node"
  [ "$(key_count)" = 1 ] || fail "a repeated setup created another key"
  key=$(sed -n 's/.*"token": "\(.*\)".*/\1/p' config/optimus/contexts/*.json)
  if grep -F -e "$(cat token)" -e "$key" command-lines; then fail "a secret was on a command line"; fi
  grep -o "/tmp/tmp\.[A-Za-z0-9]*" command-lines | sort -u | while read -r dir; do [ ! -e "$dir" ] || fail "$dir is left on the host"; done

  # Another machine does not take over the account just because its user has the same name.
  export XDG_CONFIG_HOME=$PWD/other-config
  refuses "already has a user" "${host[@]}"
  XDG_CONFIG_HOME=$PWD/config "$CLIENT" access users add dee --no-password
  XDG_CONFIG_HOME=$PWD/config "$CLIENT" access users disable dee
  refuses "is disabled" "${host[@]}" --user dee
  busybox httpd -p "$ADDRESS:8000" -h "$PWD/the release"
  "$CLIENT" setup "${host[@]}" --user ana --from "http://$ADDRESS:8000" --allow-host "$PUBLIC_ADDRESS" --json |
    grep -E "\"context\": ?\"$ADDRESS\""
  "$CLIENT" whoami | grep -x "ana at https://$PUBLIC_ADDRESS:7600"
  [ "$(key_count)" = 2 ] || fail "the second machine has no key of its own"
  "$CLIENT" setup "${host[@]}" --no-agent 2>&1 | grep "does not remove the agent"
}

# Turns the host into a Debian 13 without Docker and a compiler. Its apt-get records its calls, and fails while /run/broken exists.
remove_extras() {
  rm -f /usr/{,local/}{bin,sbin}/{docker,dockerd,c++,unattended-upgrade}
  printf 'ID=debian\nVERSION_ID=13\n' >/etc/os-release
  install -m 755 /dev/stdin /usr/bin/apt-get <<'SCRIPT'
#!/bin/sh
echo "$*" | tee -a /run/apt-calls
[ "$1" = install ] || exit 0
[ ! -e /run/broken ] || exit 100
case $* in *docker.io*) touch /run/docker.sock ;; esac
case $* in *build-essential*) touch /usr/bin/c++ ;; esac
SCRIPT
}

# The client's cluster runs beside the host, which joins it as a node.
check_join() {
  "$FULL" server --data-dir "$PWD/cluster" --agent-listen "$PUBLIC_ADDRESS:7601" >/run/logs/server.log 2>&1 &
  local deadline=$((SECONDS + 180))
  until "$CLIENT" nodes join-token >token 2>output; do
    [ "$SECONDS" -lt "$deadline" ] || fail "the server did not start: $(cat output)"
    sleep 0.5
  done
  local join=(--ssh "ana@$ADDRESS" --join-file token --name second --timeout 3m) agent
  sh "$ROOT/packaging/install.sh" --from "the release"
  remove_extras
  touch /run/broken
  refuses "apt-get update && apt-get install docker.io" "${join[@]}" --install-docker
  [ ! -e /etc/optimus/agent.d ] || fail "a failed installation left a configuration"
  rm /run/broken /run/apt-calls

  "$CLIENT" setup "${join[@]}" --from "the release" | grep "is now a node"
  "$CLIENT" nodes | grep -E '^second +up '
  [ ! -e /run/apt-calls ] || fail "setup installed packages without a flag or a terminal"

  # In a terminal, the user declines Docker and automatic updates, and accepts the compiler.
  agent=$(cat /run/agent.pid)
  printf 'no\nyes\nno\n' | SHELL=/bin/bash script --quiet --return --command "${CLIENT@Q} setup ${join[*]@Q}" /dev/null >output
  grep -F "Install Docker?" output
  grep -F "Install automatic security updates?" output
  grep -E '^install .*confold build-essential$' /run/apt-calls
  [ "$(cat /run/agent.pid)" != "$agent" ] || fail "the agent was not restarted after the installation"
  "$CLIENT" setup "${join[@]}" --install-docker --install-compiler --json | python3 -m json.tool >/dev/null
  tail -n 1 /run/apt-calls | grep -E ' docker.io( apparmor)? docker-cli$'
  if grep -Ff token command-lines; then fail "the join token was on a command line"; fi
}

# The script runs again as the first process of the new namespaces.
if [ $$ = 1 ] && [ $# = 4 ]; then
  WORK=$3
  create_host
  create_release
  "check_$4"
else
  [ -e "$CACHE/sshd/sudo.deb" ] || fail "the packages of sshd and sudo are missing; run \`scripts/setup test\`"
  WORK=$(mktemp -d)
  trap clean_up EXIT
  chmod 755 "$WORK"
  mkdir "$WORK"/{private,logs}
  unshare --mount --net --pid --fork --mount-proc --kill-child "$ROOT/tests/clients/setup_ssh.sh" "$CLIENT" "$FULL" "$WORK" "$3"
fi
