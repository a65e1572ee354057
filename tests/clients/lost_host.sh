#!/usr/bin/env bash
# Tests `optimus backup setup` and `optimus setup --restore` with the commands of the guide, as root:
#
#   lost_host.sh BIN_DIR files|django   lose a host, and restore it
#   lost_host.sh BIN_DIR record         store the bucket that a release writes in tests/compat/buckets
#   lost_host.sh BIN_DIR stored         restore each of those buckets
#
# The bucket and the hosts share a private network. Each host is a set of namespaces, in which only systemd is a stand-in.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"
# shellcheck source=tests/clients/host.sh
. "$ROOT/tests/clients/host.sh"

SELF=$ROOT/tests/clients/lost_host.sh
KEY_ID=AKIDOPTIMUS KEY=wJalrXUtnFEMI/K7MDENG
PASSWORD='the old password'
WHEELS=/opt/optimus-test/django
QUICK_START=getting-started/first-deploy
BUCKETS=$ROOT/tests/compat/buckets

# Runs as the first process of a host. Its disk is $WORK/NAME, which it keeps when it is switched off.
run_host() {
  local disk=$WORK/$1 program
  mkdir -p "$disk"/{private,data/agent,config,logs}
  mount -t tmpfs -o mode=755 private "$disk/private"
  isolate_host "$disk/private"
  hostname "$1"
  mount --bind "$disk/data" /var/lib/optimus
  mount --bind "$disk/config" /etc/optimus
  mount --bind "$disk/logs" /run/logs
  cp "$ROOT"/packaging/config/{server,agent}.toml /etc/optimus/
  printf '[toolchains]\ndirs = ["%s"]\n[build.env]\nPIP_NO_INDEX = "1"\nPIP_FIND_LINKS = "%s"\n' \
    /opt/optimus-test/databases/installs "$WHEELS" >/var/lib/optimus/agent/node.toml
  for program in optimus optimus-runner; do
    install /dev/null "/usr/local/bin/$program"
    mount --bind "$BIN/$program" "/usr/local/bin/$program"
  done
  touch "$WORK/booted"
  sleep infinity &
  wait
}

# boot NAME ADDRESS
boot() {
  ADDRESS=$2
  ip address replace "$ADDRESS/32" dev lo
  ip route replace default dev lo src "$ADDRESS"
  rm -f "$WORK/booted"
  unshare --mount --uts --pid --fork --mount-proc --kill-child "$SELF" "$BIN" "$1" "$WORK" host &
  HOST=$!
  wait_for "host $1" test -e "$WORK/booted"
}

# Kills all processes of the host at once.
cut_power() {
  kill -KILL "$(pgrep -P "$HOST")"
  wait "$HOST" || true
}

# Runs a script on the host, in a directory that stands for the user's own machine.
host() {
  nsenter --target "$(pgrep -P "$HOST")" --mount --uts --pid env -i -C "$WORK/user" PATH=/usr/local/bin:/usr/bin:/usr/sbin \
    HOME=/run/home XDG_DATA_HOME=/var/lib NO_COLOR=1 bash -euo pipefail -c "$1"
}

wait_for() {
  local deadline=$((SECONDS + 240))
  until "${@:2}" >"$WORK/output" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for $1: $(cat "$WORK/output")"
    sleep 0.5
  done
}

# refuses TEXT SCRIPT
refuses() {
  if host "$2" >"$WORK/output" 2>&1; then fail "\`$2\` succeeded"; fi
  grep -F -- "$1" "$WORK/output" || fail "\`$2\` did not print \"$1\", but: $(cat "$WORK/output")"
}

# code_block PAGE HEADING LANGUAGE: prints the first such block below a heading.
code_block() {
  grep -qx "#* $2" "$ROOT/docs/$1.md" || fail "$1.md has no section \"$2\""
  sed -n "/^#* $2\$/,\$p" "$ROOT/docs/$1.md" | awk -v start="\`\`\`$3" '!seen && $0 == start { seen = inside = 1; next } /^```/ { inside = 0 } inside'
}

# Prints the commands of a section of the guide, with the test's bucket and credentials.
guide() {
  code_block guides/protect "$1" sh | sed "s|s3://acme/optimus|'$BUCKET'|; s|=ID|=$KEY_ID|; s|=SECRET|=$KEY|"
}

start_bucket() {
  "$TOOLS/bin/python" "$ROOT/agent/backup-engine/tests/engine/s3_server.py" acme "$KEY_ID" "$KEY" >"$WORK/port" 2>"$WORK/requests" &
  wait_for "the bucket" test -s "$WORK/port"
  BUCKET="s3://acme/optimus?endpoint=http://127.0.0.1:$(cat "$WORK/port")"
}

count_writes() { grep -cE '(PUT|DELETE|POST) /' "$WORK/requests"; }

# Waits until the bucket has the present state of the cluster.
wait_for_state() {
  local now
  now=$(date -u +%FT%T.%3NZ)
  # The last change may have been uploaded already, so this one causes a later upload.
  host "optimus access users add marker --no-password"
  wait_for "the upload of the state" host "[[ \$(optimus api /v1/backups/bucket | grep -o '\"saved_at\": *\"[^\"]*' | cut -d'\"' -f4) > $now ]]"
}

has_no_credentials() {
  host "optimus secret ls --project notes --env dev" >"$WORK/output"
  if grep AWS_ "$WORK/output"; then fail "the bucket's credentials became a secret"; fi
}

check_files() {
  mkdir "$WORK/user/notes"
  cat >"$WORK/user/notes/optimus.toml" <<'TOML'
project = "notes"
[service.web]
run = ["sh", "-c", "exec busybox httpd -f -p $PORT"]
port = "auto"
volumes = ["data"]
backup.pre = "sh -c 'while [ -e $OPTIMUS_VOLUME_DATA/hang ]; do sleep 1; done'"
[service.cache]
run = ["sleep", "infinity"]
volumes = ["scratch"]
backup = false
TOML
  local note=/var/lib/optimus/agent/volumes/notes/dev/data/note restore writes
  restore=$(guide "Restore on a new host")
  boot old 192.0.2.10
  host "optimus setup && echo old >notes/page && optimus deploy notes --timeout 3m && echo first >$note"
  host "echo new >notes/page && optimus deploy notes --timeout 3m"
  refuses "check that the access keys are correct" "$(guide "Back up the cluster" | sed "s/=$KEY_ID/=WRONG/")"
  host "$(guide "Back up the cluster")"
  # A repetition must keep the saved key.
  host "$(guide "Back up the cluster")" 2>&1 | grep "recovery key is unchanged"
  refuses "confirmation required" "optimus backup keys create"
  refuses "already belongs to a cluster" "$restore"
  has_no_credentials
  host "optimus backup" >"$WORK/output" 2>&1
  grep -F "no (turned off)" "$WORK/output"
  if grep "next:" "$WORK/output"; then fail "a protected cluster was told to do more"; fi
  # The state in the bucket has a backup run that will never end.
  host "touch ${note/%note/hang} && optimus backup run notes/dev/web --no-wait"
  wait_for_state
  cut_power
  rm "$WORK/old/data/agent/volumes/notes/dev/data/hang"
  writes=$(count_writes)

  boot test 192.0.2.11
  refuses "recovery key does not open" "${restore/recovery-key.txt/<(echo abcd-efgh-jkmn-pqrs)}"
  refuses "has no cluster state" "${restore/acme\/optimus/acme/other}"
  refuses "old hosts must be off" "${restore/--yes/}"
  host "mount -t tmpfs -o size=1M full /var/lib/optimus"
  refuses "not enough disk space" "$restore"
  host "umount /var/lib/optimus"
  host "$(guide "Test a restore")"
  host "grep -x first $note && ! pgrep -f '^busybox httpd'"
  refuses "teardown --purge" "$restore"
  cut_power
  [ "$(count_writes)" = "$writes" ] || fail "a refused restore or a test wrote to the bucket"

  # The power fails while the first attempt restores the volumes.
  boot new 192.0.2.12
  host "$restore" &
  wait_for "the new node" host "optimus nodes | grep -E '^new +up'"
  cut_power
  boot new 192.0.2.12
  host "$restore"
  host "grep -x first $note && pgrep -f '^busybox httpd' && optimus backup run notes/dev/web"
  host "optimus rollback notes/dev/web --yes && optimus exec notes/dev/web -- cat page | grep -x old"
  has_no_credentials
  cut_power

  writes=$(count_writes)
  boot old 192.0.2.10
  host "optimus setup"
  wait_for "the old cluster to notice" host "optimus api /v1/problems | grep bucket_not_owned"
  refuses "taken over" "optimus backup run notes/dev/web"
  refuses "belongs to another cluster" "$(guide "Back up the cluster")"
  [ "$(count_writes)" = "$writes" ] || fail "the old cluster wrote to the bucket"
}

sql() { host "optimus db shell db --admin -- -qAtc \"$1\""; }

has_users() { curl --silent --show-error --insecure --location --max-time 10 --connect-to "::$ADDRESS:" shop.example.com | grep "\"users\": $1}"; }

# Adds a row, and waits until the bucket has it.
add_user() {
  host "optimus run web --no-volumes -- python manage.py createsuperuser --noinput --username $1 --email a@example.com"
  wait_for "the WAL to reach the bucket" grep "PUT .*$(sql 'select pg_walfile_name(pg_switch_wal() - 1)').zst.age" "$WORK/requests"
}

check_django() {
  local photo=/var/lib/optimus/agent/volumes/shop/dev/uploads/photo secret ca writes users=1 name segment
  boot old 192.0.2.10
  host "optimus setup"
  host "export PIP_NO_INDEX=1 PIP_FIND_LINKS=$WHEELS; $(code_block "$QUICK_START" "2. Create the application" sh)"
  rm -r "$WORK/user/shop/.venv"
  code_block "$QUICK_START" "3. Write the project file" toml | sed '/^domain = /a volumes = ["uploads"]' >"$WORK/user/shop/optimus.toml"
  host "optimus deploy shop && echo 'a photo' >$photo"
  host "$(guide "Back up the cluster")"
  secret=$(host "optimus exec web -- printenv SECRET_KEY")
  ca=$(host "optimus cluster" 2>&1 | sed -n 's/^CA fingerprint: //p')
  host "echo '$PASSWORD' | optimus access users add ben --role developer --in shop"
  add_user ana
  wait_for_state
  rm -r "$WORK/user/shop"
  cut_power
  writes=$(count_writes)

  boot test 192.0.2.11
  host "$(guide "Test a restore")"
  [ "$(sql 'select username from auth_user')" = ana ] || fail "the test restore lacks the last row"
  sql "delete from auth_user; select pg_switch_wal()"
  host "! pgrep gunicorn"
  cut_power
  [ "$(count_writes)" = "$writes" ] || fail "the test wrote to the bucket"

  # A restored cluster must be able to survive the same loss.
  for name in second third; do
    boot "$name" "192.0.2.2$users"
    host "$(guide "Restore on a new host")" | tee "$WORK/summary"
    grep -qx "  shop.example.com" "$WORK/summary" || fail "the restore did not name the DNS record"
    wait_for "the application" has_users "$users"
    host "grep -x 'a photo' $photo"
    [ "$(host "optimus exec web -- printenv SECRET_KEY")" = "$secret" ] || fail "the secret has changed"
    add_user "$name"
    users=$((users + 1))
    host "export XDG_CONFIG_HOME=/run/ben; echo '$PASSWORD' | optimus login https://$ADDRESS:7600 --user ben --ca $ca"
    [ "$name" = third ] || cut_power
  done

  # Another cluster takes over while this host still runs its database.
  curl --silent --show-error --fail --aws-sigv4 aws:amz:us-east-1:s3 --user "$KEY_ID:$KEY" --request PUT \
    --header "x-amz-content-sha256: UNSIGNED-PAYLOAD" --header "content-type: application/json" \
    --data '{"owner":"00000000-0000-4000-8000-000000000000"}' "http://127.0.0.1:$(cat "$WORK/port")/acme/optimus/_cluster/owner.json"
  wait_for "the alert" host "optimus alerts | grep bucket-not-owned | grep -i firing"
  writes=$(count_writes)
  for name in fourth fifth; do
    sql "update auth_user set first_name = '$name'"
    segment=$(sql 'select pg_walfile_name(pg_switch_wal() - 1)')
    wait_for "the local archive" host "find /var/lib/optimus/agent/backups -name '$segment*' | grep ."
  done
  host "optimus stop shop/dev/db"
  [ "$(count_writes)" = "$writes" ] || fail "the old cluster shipped WAL to the bucket"
}

copy_bucket() { "$TOOLS/bin/python" "$ROOT/tests/compat/copy_bucket.py" "$1" "$WORK/user/bucket" "$(cat "$WORK/port")" "$KEY_ID" "$KEY"; }

check_record() {
  mkdir "$WORK/user/notes"
  cat >"$WORK/user/notes/optimus.toml" <<'TOML'
project = "notes"
[service.web]
run = ["sh", "-c", "exec busybox httpd -f -p $PORT"]
port = "auto"
volumes = ["data"]
secrets = ["TOKEN"]
TOML
  boot old 192.0.2.10
  host "optimus setup && echo 'a secret' | optimus secret set notes/dev/TOKEN"
  host "echo 'a page' >notes/page && optimus deploy notes --timeout 3m && echo 'a note' >/var/lib/optimus/agent/volumes/notes/dev/data/note"
  host "echo '$PASSWORD' | optimus access users add ben --role developer --in notes"
  host "$(guide "Back up the cluster")"
  wait_for_state
  local version
  version=$(host "optimus --version" | cut -d ' ' -f 2)
  cut_power
  copy_bucket download
  tar -C "$WORK/user" --numeric-owner -I 'zstd -19' -cf "$BUCKETS/$version.tar.zst" bucket recovery-key.txt
}

check_stored() {
  local archive ca
  for archive in "$BUCKETS"/*.tar.zst; do
    rm -rf "$WORK/user/bucket"
    tar -C "$WORK/user" -xf "$archive"
    copy_bucket upload
    boot "release-$(basename "$archive" .tar.zst | tr . -)" 192.0.2.11
    host "$(guide "Restore on a new host")"
    # shellcheck disable=SC2016
    wait_for "the application" host 'optimus exec notes/dev/web -- sh -c "echo \$(cat page \$OPTIMUS_VOLUME_DATA/note) \$TOKEN" |
      grep -x "a page a note a secret"'
    ca=$(host "optimus cluster" 2>&1 | sed -n 's/^CA fingerprint: //p')
    host "export XDG_CONFIG_HOME=/run/ben; echo '$PASSWORD' | optimus login https://$ADDRESS:7600 --user ben --ca $ca"
    host "optimus backup run notes/dev/web"
    cut_power
    echo "the bucket of $(basename "$archive" .tar.zst) restores whole"
  done
}

# Runs outside the namespaces, after all their processes have ended.
clean_up() {
  local status=$? log
  [ "$status" = 0 ] || tail -n 20 "$WORK"/*/logs/* >&2 || true
  for log in "$WORK"/*/logs/agent.log; do remove_cgroups "$log"; done
  rm -rf --one-file-system "$WORK"
}

BIN=$1
case ${4-} in
  host) WORK=$3 && run_host "$2" ;;
  network)
    WORK=$3
    ip link set lo up
    start_bucket
    "check_$2"
    ;;
  *)
    WORK=$(mktemp -d)
    trap clean_up EXIT
    chmod 755 "$WORK"
    mkdir "$WORK/user"
    unshare --mount --net --pid --fork --mount-proc --kill-child "$SELF" "$BIN" "$2" "$WORK" network
    ;;
esac
