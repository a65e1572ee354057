#!/bin/sh
# Valkey and Redis, whose programs differ only in name. The administrator gets a random password at each start. See
# common.sh.

client() { "$ENGINE-cli" -s "$SOCKETS/socket" "$@"; }

admin() { REDISCLI_AUTH=$(cat "$RUN/admin") client --user admin "$@"; }

# Prints one value of INFO.
statistic() { admin -e info | tr -d '\r' | sed -n "s/^$1://p"; }

initialize() {
  found=$("$ENGINE-server" --version)
  case $found in
    *" v=$VERSION."*) ;;
    *) fail "the database needs $ENGINE $VERSION, but the program is $found" ;;
  esac
  mkdir "$1"
}

serve() {
  random_password >"$RUN/admin"
  cat "$OPTIMUS_FILES/settings" - >"$RUN/server.conf" <<CONF
dir "$DATA"
bind 127.0.0.1
port ${PORT:-0}
unixsocket $SOCKETS/socket
appendonly yes
enable-debug-command yes
user admin on >$(cat "$RUN/admin") ~* &* +@all
user default on >$(password) ~* &* +@all -acl +acl|whoami -debug -module -replicaof -slaveof -shutdown
CONF
  exec "$ENGINE-server" "$RUN/server.conf"
}

accepts_connections() { [ "$(admin ping)" = PONG ]; }

# The server has everything from its configuration file.
provision() { :; }

set_password() {
  [ "$(echo "acl setuser default resetpass >$(password)" | admin)" = OK ] || fail "the server rejected the new password"
}

info() { echo "$(statistic used_memory) $(($(statistic connected_clients) - 1)) $(statistic maxclients)"; }

open_shell() {
  role=$1
  shift
  if [ "$role" = app ]; then REDISCLI_AUTH=$(password) client -e "$@"; else admin -e "$@"; fi
}

# The client cannot remove the replication trailer from a pipe, so it writes a file first.
dump() {
  file=$VOLUME/dump-$$.tmp
  trap 'rm -f "$file"' EXIT
  output=$(admin --rdb "$file" 2>&1) || fail "$output"
  cat "$file"
}

TOO_LARGE="the data does not fit into \`maxmemory\`; raise \`memory\` of the database"

exceeds_limit() { [ "$(statistic maxmemory)" != 0 ] && [ "$1" -gt "$(statistic maxmemory)" ]; }

load_import() {
  file=$VOLUME/import.tmp
  trap 'rm -f "$file"' EXIT
  cat >"$file"
  output=$("$ENGINE-check-rdb" "$file" 2>&1) ||
    fail "the input is not a complete RDB file that $ENGINE $VERSION can read: $(echo "$output" | grep -A1 'RDB ERROR' | tail -n 1)"
  # The server exits when it loads a key of a database that it does not have.
  highest=$(echo "$output" | sed -n 's/^\[offset [0-9]*\] Selecting DB ID \([0-9]*\)$/\1/p' | sort -n | tail -n 1)
  count=$(admin -e config get databases | tail -n 1)
  [ "${highest:-0}" -lt "$count" ] ||
    fail "the input has keys in database $highest, but the server has only databases 0 to $((count - 1));" \
      "set \`settings.databases\` to at least $((highest + 1)), and deploy"
  # The size on the origin is only an estimate, but data of twice the limit would get the server killed.
  size=$(echo "$output" | sed -n "s/.*AUX FIELD used-mem = '\([0-9]*\)'.*/\1/p")
  ! exceeds_limit $((${size:-0} / 2)) || fail "$TOO_LARGE"
  trap - EXIT
}

wait_for_rewrite() {
  until [ "$(statistic aof_rewrite_in_progress)$(statistic aof_rewrite_scheduled)$(statistic rdb_bgsave_in_progress)" = 000 ]; do
    accepts_connections || fail "the server has stopped"
    sleep 0.1
  done
}

# Replaces the data in memory by dump.rdb. The same connection starts a rewrite of the log, from which a restart loads.
# A transaction would be refused when the server is full.
reload() {
  printf '%s\n' 'debug reload nosave' bgrewriteaof | admin 2>&1 | grep -c '^OK' >/dev/null
}

commit_import() {
  wait_for_rewrite
  admin -e save >/dev/null
  mv "$DATA/dump.rdb" "$VOLUME/before-import.rdb"
  mv "$VOLUME/import.tmp" "$DATA/dump.rdb"
  evicted=$(statistic evicted_keys)
  error=
  if ! reload; then
    error='the server could not load the input'
  elif exceeds_limit "$(statistic used_memory)" || [ "$(statistic evicted_keys)" != "$evicted" ]; then
    error=$TOO_LARGE
  fi
  if [ -n "$error" ]; then
    cp "$VOLUME/before-import.rdb" "$DATA/dump.rdb"
    wait_for_rewrite
    reload || fail "$error; the previous data could not be restored, and is in before-import.rdb in the volume"
    wait_for_rewrite
    fail "$error; the previous data was restored"
  fi
  wait_for_rewrite
  rm -f "$DATA/dump.rdb"
  [ "$(statistic aof_last_bgrewrite_status)" = ok ] || fail "the data was loaded, but could not be written to disk"
  echo "the previous data is in the file before-import.rdb in the volume, until you import again" >&2
}
