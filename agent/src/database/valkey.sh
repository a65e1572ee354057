#!/bin/sh
# Valkey and Redis, whose programs differ only in name. The administrator gets a random password at each start. See
# common.sh.

# Exists from before an import changes the data until the result is on disk. A start then restores the previous data.
INCOMPLETE=$VOLUME/import-incomplete
PREVIOUS=$VOLUME/before-import.rdb
# Exists while an import makes writes wait.
PAUSED=$RUN/paused
# The last log that had to be repaired, as it was found.
TORN_LOG=$VOLUME/torn-log.aof
# Records the number of databases at the last start. The log cannot use more.
DATABASE_COUNT=$DATA/optimus-databases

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

# Prints the size of a file without the zero bytes at its end.
size_without_zeros() {
  block=$(($(wc -c <"$1") / 65536))
  while [ "$block" -gt 0 ] && [ "$(dd if="$1" bs=65536 skip="$block" count=1 2>/dev/null | tr -d '\0' | wc -c)" -eq 0 ]; do
    block=$((block - 1))
  done
  last=$(dd if="$1" bs=65536 skip="$block" count=1 2>/dev/null | od -An -v -tu1 |
    awk '{ for (i = 1; i <= NF; i++) { n++; if ($i != 0) last = n } } END { print last + 0 }')
  echo $((block * 65536 + last))
}

# After a power cut, the log can end in zero bytes, which the server rejects. Without them, it drops an incomplete last
# command itself. Damage before the end still stops the start, because cutting there would lose later commands.
repair_torn_log() {
  name=$(awk '$6 == "i" { name = $2 } END { print name }' "$DATA/appendonlydir/appendonly.aof.manifest" 2>/dev/null) || true
  log=$DATA/appendonlydir/$name
  [ -f "$log" ] && [ "$(tail -c 1 "$log" | od -An -tu1 | tr -d ' ')" = 0 ] || return 0
  intact=$(size_without_zeros "$log")
  removed=$(($(wc -c <"$log") - intact))
  write_durably "$TORN_LOG" <"$log" || fail "the append-only file ends in zero bytes, and its repair needs space for a copy; free disk space"
  dd if=/dev/null of="$log" bs=1 seek="$intact" 2>/dev/null
  sync "$log"
  echo "warning: removed $removed zero bytes from the end of the append-only file, as a power cut leaves them;" \
    "the last writes before it may be lost. The original is ${TORN_LOG##*/} in the volume" >&2
}

before_start() {
  rm -f "$PAUSED"
  undo_import
  repair_torn_log
}

# Undoes an interrupted import, by making the previous data the base of a new log.
undo_import() {
  [ -e "$INCOMPLETE" ] || return 0
  [ -s "$PREVIOUS" ] || fail "an import was interrupted, and ${PREVIOUS##*/} is missing from the volume; restore a backup"
  echo "restoring the previous data after an interrupted import"
  log=$DATA/appendonlydir
  rm -rf "$log" "$DATA/dump.rdb" "$DATA"/temp-*
  mkdir "$log"
  cp "$PREVIOUS" "$log/appendonly.aof.1.base.rdb"
  echo 'file appendonly.aof.1.base.rdb seq 1 type b' >"$log/appendonly.aof.manifest"
  sync "$log"/* "$log" "$DATA"
  rm "$INCOMPLETE"
  sync "$VOLUME"
}

# Loads the modules that come with the server, as the entrypoint of Redis's image does, unless memory is short.
list_modules() {
  [ "$MEMORY_MIB" -ge 128 ] || return 0
  program=$(command -v "$ENGINE-server")
  for module in "${program%/*}/../lib/$ENGINE/modules"/*.so; do
    [ ! -x "$module" ] || grep -q "^loadmodule .*/${module##*/}" "$OPTIMUS_FILES/settings" || echo "loadmodule \"$module\""
  done
}

# setting NAME DEFAULT
setting() {
  tr -d "\"'" <"$OPTIMUS_FILES/settings" | awk -v name="$1" -v value="$2" 'tolower($1) == name { value = tolower($2) } END { print value }'
}

# Prints the database numbers in the output of the RDB checker.
databases_in_report() { sed -n 's/^\[offset [0-9]*\] Selecting DB ID \([0-9]*\)$/\1/p'; }

# Prints the database numbers that the log uses. A value that looks like a command can add a number.
databases_in_log() {
  for file in "$DATA"/appendonlydir/appendonly.aof.*; do
    case $file in
      *.rdb) "$ENGINE-check-rdb" "$file" 2>&1 | databases_in_report ;;
      *.aof) tr '\0' . <"$file" | LC_ALL=C cut -c 1-20 | LC_ALL=C awk '
        /^\*[0-9]+\r$/ { position = 0; next }
        /^\$[0-9]+\r$/ { position++; next }
        position == 1 { name = tolower($0) }
        /^[0-9]+\r$/ && (name ~ /^(select|swapdb)\r/ || name == "move\r" && position == 3 || name == "copy\r" && position > 4) {
          if (!seen[$0]++) print $0 + 0
        }' ;;
    esac
  done
}

# Prints a higher `databases` setting if the log needs one. The server would replay the commands of a missing database
# in another one.
keep_used_databases() {
  count=$(setting databases 16)
  is_cluster=$(setting cluster-enabled no)
  [ "$is_cluster" = no ] || count=$(setting cluster-databases 1)
  # The server reports an invalid value.
  [ "$count" -gt 0 ] 2>/dev/null || return 0
  recorded=$(cat "$DATABASE_COUNT" 2>/dev/null) || true
  [ "$recorded" != "$count" ] || return 0
  if [ -z "$recorded" ] || [ "$recorded" -gt "$count" ]; then
    needed=$(databases_in_log | awk -v limit="${recorded:-1000000}" '$1 < limit + 0 && $1 >= n + 0 { n = $1 + 1 } END { print n + 0 }')
    if [ "$needed" -gt "$count" ]; then
      [ "$is_cluster" = no ] || fail "the data uses database $((needed - 1)), which cluster mode lacks; remove \`settings.cluster-enabled\`"
      echo "warning: starting with $needed databases instead of $count, because the data uses database $((needed - 1))" >&2
      count=$needed
      echo "databases $count"
    fi
  fi
  # A full disk must not prevent the start.
  echo "$count" | write_durably "$DATABASE_COUNT" || rm -f "$DATABASE_COUNT"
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
  list_modules >>"$RUN/server.conf"
  keep_used_databases >>"$RUN/server.conf"
  exec "$ENGINE-server" "$RUN/server.conf"
}

# Undoes `CONFIG SET appendonly no`. An ACL cannot deny one parameter, and applications need to set others.
enable_log() {
  [ "$(statistic aof_enabled 2>/dev/null)" = 0 ] || return 0
  admin debug log 'turning appendonly back on, because restarts and backups depend on it' >/dev/null
  admin -e config set appendonly yes >/dev/null
}

# Waits until the log has all keys. After it is turned on, that takes a rewrite, with a temporary file for new commands.
complete_log() {
  while enable_log; do
    state=$(reply_to admin info persistence)
    case $state in
      *aof_rewrite_in_progress:1*) [ -e "$DATA/appendonlydir/temp-appendonly.aof.incr" ] || return 0 ;;
      *aof_rewrite_scheduled:1*aof_last_bgrewrite_status:err*) break ;;
      *aof_rewrite_scheduled:1*) ;;
      *) return 0 ;;
    esac
    sleep 0.1 || true
  done
  echo "the append-only file could not be rewritten, and may lack keys; check the database's logs and free disk space" >&2
  return 1
}

# The agent does this first, but a container engine can also stop the replica.
before_stop() { complete_log; }

engine_command() {
  [ "$1" = complete-log ] || fail "unknown command $1"
  complete_log
}

# Prints the reply or the error of a client command. SIGPIPE would end the client without either.
reply_to() (
  trap '' PIPE
  "$@" 2>&1 || true
)

# A server without a free connection closes a new one, often before the client has read the reason.
is_turned_away() {
  case $1 in *'max number of clients'* | *'closed the connection'* | *'Broken pipe'* | *'reset by peer'*) ;; *) false ;; esac
}

# A server with a full disk, or without a free connection, rejects even the administrator. A restart would not help.
accepts_connections() {
  reply=$(reply_to admin ping)
  case $reply in
    PONG | *MISCONF*) ;;
    *) is_turned_away "$reply" || { echo "$reply" >&2 && false; } ;;
  esac
}

is_ready() {
  [ -e "$RUN/provisioned" ] || return 1
  if [ -e "$PAUSED" ]; then
    # An import that was killed has released its lock.
    exec 7>"$RUN/import.lock"
    if flock -n 7; then end_import; fi
  else
    enable_log || true
  fi
  accepts_connections
}

# The server has everything from its configuration file.
provision() { :; }

set_password() {
  [ "$(echo "acl setuser default resetpass >$(password)" | admin)" = OK ] || fail "the server rejected the new password"
}

info() { echo "$(statistic used_memory) $(($(statistic connected_clients) - 1)) $(statistic maxclients)"; }

server_version() { statistic "${ENGINE}_version"; }

# The command counts as a write, but changes nothing, because the key does not exist.
try_application() {
  [ ! -e "$PAUSED" ] || return 0
  reply=$(REDISCLI_AUTH=$(password) reply_to client set optimus:checkup '' xx)
  case $reply in
    *WRONGPASS*) echo password ;;
    *NOPERM*) echo refused ;;
    *OOM*) echo memory ;;
    *MISCONF* | *READONLY* | *NOREPLICAS*) echo read-only ;;
    *) ! is_turned_away "$reply" || echo connections ;;
  esac
}

# A server that evicts keys is meant to be full.
report_limits() {
  admin -e info | tr -d '\r' | awk -F : '{ value[$1] = $2 } END {
    printf "connections=%d max_connections=%s", value["connected_clients"] - 1, value["maxclients"]
    if (value["maxmemory_policy"] == "noeviction") printf " memory=%s max_memory=%s", value["used_memory"], value["maxmemory"]
  }'
}

as_role() {
  if [ "$role" = app ]; then REDISCLI_AUTH=$(password) client -e "$@"; else admin -e "$@"; fi
}

open_shell() {
  role=$1
  shift
  case ${1:--} in
    -*) [ -t 0 ] || { run_piped_commands "$@"; return; } ;;
  esac
  as_role "$@"
}

# The client ignores -e for commands from standard input, and prints an error like a value followed by an empty line.
# Such output counts as an error if the server has also counted one with that code.
run_piped_commands() {
  dir=$(mktemp -d "$RUN/shell.XXXXXX")
  trap 'rm -rf "$dir"' EXIT
  admin info errorstats >"$dir/before"
  mkfifo "$dir/output"
  LC_ALL=C cut -c 1-40 "$dir/output" | LC_ALL=C awk '
    function report(code) { if (code != "" && !seen[code]++) print code }
    $0 == "Invalid argument(s)" { report("syntax") }
    $0 == "" { report(previous) }
    { is_marked = sub(/^(\(error\) |ERROR,"|error:")/, ""); previous = /^[A-Za-z_]+( |$)/ ? $1 : "" }
    is_marked { report(previous) }' >"$dir/codes" &
  { as_role "$@" || echo $? >"$dir/status"; } | tee "$dir/output"
  wait
  [ ! -e "$dir/status" ] || exit "$(cat "$dir/status")"
  admin info errorstats >"$dir/after"
  counted=$(grep -vxFf "$dir/before" "$dir/after" | sed -n 's/^errorstat_\([^:]*\):.*/\1/p')
  if code=$(grep -m 1 -xF -e syntax -e "$counted" "$dir/codes"); then fail "at least one command failed ($code)"; fi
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
  highest=$(echo "$output" | databases_in_report | sort -n | tail -n 1)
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
    [ "$(admin ping)" = PONG ] || fail "the server has stopped"
    sleep 0.1
  done
}

reload() { [ "$(admin debug reload nosave 2>&1)" = OK ]; }

# Replaces the data in memory by file $1. The allocator keeps freed memory for a while, which can double the server's
# size. So an empty file is loaded first, and the memory is released. FLUSHALL would wait like any write.
load_file() {
  rm -f "$DATA/dump.rdb" || return
  printf 'REDIS0009\377\0\0\0\0\0\0\0\0' >"$DATA/dump.rdb" && reload || return
  admin memory purge >/dev/null
  ln -sf "../${1##*/}" "$DATA/dump.rdb" && reload && rm "$DATA/dump.rdb"
}

# Writes the data in memory to the log, from which a restart loads.
rewrite_log() {
  wait_for_rewrite
  admin -e bgrewriteaof >/dev/null || return
  wait_for_rewrite
  [ "$(statistic aof_last_bgrewrite_status)" = ok ]
}

# Lets writes continue, unless the server may have the data of an unfinished import.
end_import() {
  if [ -e "$INCOMPLETE" ]; then
    admin shutdown nosave >/dev/null 2>&1 || true
    fail "the import did not finish; the next start restores the previous data"
  fi
  rm -f "$VOLUME/import.tmp" "$RUN/import"
  sync "$VOLUME"
  if admin -e client unpause >/dev/null 2>&1; then rm -f "$PAUSED"; fi
}

commit_import() {
  [ ! -e "$INCOMPLETE" ] || fail "an earlier import is being undone; try again when the database is ready"
  trap end_import EXIT
  # Writes wait, so that an undo loses none that was acknowledged. The pause also suspends eviction.
  : >"$PAUSED"
  admin -e client pause 86400000 write >/dev/null
  wait_for_rewrite
  admin -e save >/dev/null || fail "the previous data could not be saved, and was not changed"
  mv "$DATA/dump.rdb" "$PREVIOUS"
  sync "$PREVIOUS" "$VOLUME"
  : >"$INCOMPLETE"
  sync "$VOLUME"
  error=
  if ! load_file "$VOLUME/import.tmp"; then
    error='the server could not load the input'
  elif exceeds_limit "$(statistic used_memory)"; then
    error=$TOO_LARGE
  elif ! rewrite_log; then
    error='the input could not be written to disk'
  fi
  if [ -n "$error" ]; then
    { load_file "$PREVIOUS" && rewrite_log; } || fail "$error"
  fi
  rm "$INCOMPLETE"
  [ -z "$error" ] || fail "$error; the previous data was restored"
  echo "the previous data is in the file ${PREVIOUS##*/} in the volume, until you import again" >&2
}
