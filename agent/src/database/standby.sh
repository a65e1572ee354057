#!/bin/sh
# An instance of PostgreSQL with a standby: the replica's main process. It follows postgres.sh, and replaces some of
# its functions.
#
# The role file holds the leader's newest instruction as a comment, followed by the server settings for it, so that one
# rename changes both. standby_watch.sh writes it. This part gets the data that it names, and runs the server on it.
# shellcheck disable=SC2034,SC2153,SC2154 # Variables are shared with the other parts of the script.

export ROLE="$VOLUME/role"
# The identity of the data. It is inside the data directory, so that it cannot outlive the data.
COPY_FILE=optimus-copy
# The service name leads to the primary.
UPSTREAM="host=$OPTIMUS_WORKLOAD.$OPTIMUS_ENVIRONMENT.$OPTIMUS_PROJECT.internal port=5432 user=optimus_standby"
UPSTREAM="$UPSTREAM sslmode=disable gssencmode=disable connect_timeout=10"
# The last failure, for the leader and the health check.
ERROR=$RUN/error
# Exists while the server runs as a hot standby, which it does only to copy logical replication slots.
HOT=$RUN/hot-standby
# Protects the script's own sessions from the user's settings. They must work while commits wait for a lost standby.
OWN_OPTIONS='-c synchronous_commit=local -c client_min_messages=error -c statement_timeout=0 -c log_statement=none'
OWN_OPTIONS="$OWN_OPTIONS -c log_min_duration_statement=-1 -c default_transaction_read_only=off"

read_role() {
  read -r _ owner version action epoch copy standby_copy timeline diverged 2>/dev/null <"$ROLE" ||
    { owner='' version=0 action=none epoch=0 copy=none standby_copy=0; }
  read -r data_copy 2>/dev/null <"$DATA/$COPY_FILE" || data_copy=0
}

# The role of an earlier allocation may be outdated, or come from a backup.
has_role() { [ "$owner" = "$OPTIMUS_ALLOC" ]; }

is_primary() {
  case $action in adopt | alone | verify | sync | flush) ;; *) false ;; esac
}

report_error() {
  [ "$1" != "$(cat "$ERROR" 2>/dev/null)" ] || return 0
  echo "$1" >&2
  echo "$1" >"$ERROR" || true
}

# Older releases can acknowledge commits without the standby while they start.
require_safe_release() {
  case $VERSION in 14) oldest=18 ;; 15) oldest=13 ;; 16) oldest=9 ;; 17) oldest=5 ;; *) return 0 ;; esac
  found=$(postgres --version)
  minor=${found#*") $VERSION."}
  [ "${minor%%[!0-9]*}" -ge "$oldest" ] 2>/dev/null || fail "a standby needs PostgreSQL $VERSION.$oldest or later, but the program is $found"
}

# Waits for a second, or until a signal arrives.
pause() {
  [ -n "$woken$signalled" ] || { sleep 1 8<&- & wait $! || true; }
  woken=
}

start() {
  lock_volume
  require_safe_release
  switch_data
  rm -rf "$UPGRADE"
  rm -f "$ERROR" "$DATA/postmaster.pid"
  signalled='' woken=''
  trap 'signalled=1' TERM INT
  trap 'woken=1' USR1
  echo $$ >"$RUN/main"
  PGPASSWORD=$(cat "$OPTIMUS_FILES/standby-password")
  export PGPASSWORD
  CONFIG=$RUN/postgresql.conf
  printf "include '%s'\n" "$OPTIMUS_FILES/settings" "$ROLE" >"$CONFIG"
  while [ -z "$signalled" ]; do
    read_role
    if ! has_role; then
      pause
    elif [ "$data_copy" = "$copy" ]; then
      supervise
    else
      run_step get-data || pause
    fi
  done
}

# Runs a subcommand that may take hours, without delaying a stop. Its last line of errors is reported if it fails.
run_step() {
  run "$1" 2>"$RUN/step.log" &
  step=$!
  while :; do
    wait "$step" && result=0 || result=$?
    [ -z "$signalled" ] || return 1
    kill -0 "$step" 2>/dev/null || break
  done
  if [ "$result" = 0 ]; then
    rm -f "$ERROR"
  elif [ "$result" -le 128 ]; then
    last=$(grep -v '^[[:space:]]\|: removing \|: hint: ' "$RUN/step.log" | tail -n 1)
    report_error "${last:-$1 failed; the disk may be full}"
  fi
  return "$result"
}

# PostgreSQL 17 and later copy logical slots to a hot standby, which cannot run with lower limits than its primary.
can_sync_slots() {
  [ "$VERSION" -ge 17 ] && [ -e "$DATA/standby.signal" ] && grep -qi "^wal_level = 'logical'" "$OPTIMUS_FILES/settings" || return 1
  control=$(LC_ALL=C pg_controldata "$DATA") || return 1
  for limit in max_connections max_worker_processes max_wal_senders max_prepared_transactions max_locks_per_transaction; do
    required=$(echo "$control" | sed -n "s/xact/transaction/; s/^$limit setting: *//p")
    [ "$(postgres -C "$limit" -D "$DATA" -c config_file="$OPTIMUS_FILES/settings")" -ge "$required" ] || return 1
  done
}

# Runs the server until it exits, the replica stops, or the instance needs other data.
supervise() {
  running=$copy
  require_format
  release_timelines
  # shellcheck disable=SC2016 # PostgreSQL's shell expands $ROLE.
  ARCHIVE_GUARD='until grep -qx "# primary" "$ROLE"; do sleep 1; done; '
  rm -f "$HOT"
  if can_sync_slots; then
    : >"$HOT"
    set -- -c hot_standby=on -c hot_standby_feedback=on -c sync_replication_slots=on
  elif [ -e "$DATA/standby.signal" ]; then
    # Any other standby refuses to start with a logical slot.
    rm -rf "$DATA"/pg_replslot/*
  fi
  serve -c synchronous_commit=on "$@" &
  server=$!
  while [ -z "$signalled" ] && [ "$copy" = "$running" ] && kill -0 "$server" 2>/dev/null; do
    if ! is_primary || [ -e "$RUN/provisioned" ]; then
      pause
    elif ! accepts_connections 2>/dev/null; then
      sleep 0.1 || true
    elif PGOPTIONS=$OWN_OPTIONS run_step provision-primary; then
      : >"$RUN/provisioned"
    else
      # The server keeps running, so that a rollback can switch over.
      pause
    fi
    read_role
  done
  if [ -n "$signalled" ]; then
    stop_server
    exit_with_server
  elif [ "$copy" = "$running" ]; then
    # The leader gets time to order a new copy, in case this one is damaged.
    is_primary || { report_error "its server exited; see \`optimus logs $OPTIMUS_WORKLOAD\`" && sleep 3; }
    exit_with_server
  fi
  # A clean shutdown would wait for the standby, and discard WAL that a rewind needs.
  echo "stopping the server, to become a standby of the current primary"
  tries=0
  while kill -s QUIT "$server" 2>/dev/null; do
    tries=$((tries + 1))
    # The end of the replica's main process kills the others.
    [ "$tries" -lt 100 ] || fail "the server does not respond"
    sleep 0.1 || true
  done
  rm -f "$RUN/provisioned" "$ERROR" "$DATA/postmaster.pid"
}

# Removes the empty history files with which a promotion skips timelines.
release_timelines() {
  for history in "$DATA"/pg_wal/*.history; do
    [ -s "$history" ] || rm -f "$history"
  done
}

is_ready() {
  [ ! -s "$ERROR" ] || fail "$(cat "$ERROR")"
  read_role
  has_role || fail "waiting for its role"
  if is_primary; then
    [ -e "$RUN/provisioned" ] && accepts_connections
  else
    [ "$data_copy" = "$copy" ] || fail "copying the data from the primary"
    grep -q '^standby\|^ready' "$DATA/postmaster.pid"
  fi
}

# The standby's role can copy and rewind the data, but not change it.
provision_primary() {
  mark_primary
  admin <<SQL
set log_min_error_statement = panic;
set password_encryption = 'scram-sha-256';
select 'create role optimus_standby' where not exists (select from pg_roles where rolname = 'optimus_standby') \gexec
begin;
alter role optimus_standby login replication password '$PGPASSWORD';
create schema if not exists optimus;
create or replace function optimus.checkpoint() returns void language sql security definer as 'checkpoint';
grant usage on schema optimus to optimus_standby;
grant execute on function pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text),
  pg_read_binary_file(text, bigint, bigint, boolean) to optimus_standby;
commit;
SQL
  provision_application
}

# Makes the volume's data the copy that the role names.
get_data() {
  read_role
  case $action in
    adopt)
      [ -e "$DATA" ] || create_data
      require_primary_data
      skip_reserved_timelines
      ;;
    force)
      if [ ! -e "$DATA" ] || [ -e "$VOLUME/rewinding" ]; then fail "it has no complete copy of the data"; fi
      # A former primary must also start a new timeline.
      : >"$DATA/standby.signal"
      ;;
    rebuild) rebuild ;;
    *) fail "the data in its volume is missing or was replaced" ;;
  esac
  echo "$copy" | write_durably "$DATA/$COPY_FILE"
}

on_primary() { psql -X -q -At -v ON_ERROR_STOP=1 -d "$UPSTREAM dbname=postgres" -c "$1"; }

rebuild() {
  export PGOPTIONS='-c statement_timeout=0'
  # Only the current primary has this slot, so an outdated route cannot lead to wrong data.
  tries=0
  until found=$(on_primary "select 1 from pg_replication_slots where slot_name = 'optimus_$copy'" 2>&1) && [ "$found" = 1 ]; do
    # A newer instruction replaces this one.
    grep -q "^# [^ ]* $version " "$ROLE" || exit 0
    tries=$((tries + 1))
    [ "$tries" -lt 20 ] || fail "it cannot reach the primary${found:+: ${found#*failed: }}"
    sleep 0.2
  done
  archive_remaining_wal
  save_diverged
  if ! rewind; then
    echo "copying the data from the primary"
    rm -rf "$DATA.new" "$DATA.old"
    # Complete data stays until the copy has ended, because a forced promotion may need it.
    if [ -e "$VOLUME/rewinding" ] || grep -qs 'No space\|quota exceeded\|disk may be full' "$ERROR"; then
      : >"$VOLUME/rewinding" || true
      rm -rf "$DATA"
    fi
    rm -f "$ERROR"
    pg_basebackup -d "$UPSTREAM" -D "$DATA.new" --slot="optimus_$copy" --checkpoint=fast --no-manifest
    : >"$DATA.new/standby.signal"
    [ ! -e "$DATA" ] || mv "$DATA" "$DATA.old"
    mv "$DATA.new" "$DATA"
    rm -rf "$DATA.old"
  fi
  : >"$DATA/standby.signal"
  rm -rf "$DATA"/pg_replslot/*
  sync "$DATA"
  rm -f "$VOLUME/rewinding"
  sync "$VOLUME"
}

# Archives data that may have the only record of some commits: that of a primary before a forced promotion, or of a
# database that ran here without a standby. A restored cluster, whose numbers jump by a billion, may also have forgotten
# that a primary ran here.
save_diverged() {
  saved=$VOLUME/diverged-$copy.tar
  if [ ! -e "$DATA" ] || [ -e "$VOLUME/rewinding" ] || [ -e "$saved" ]; then return 0; fi
  case ,0$diverged in *",$data_copy,"*) ;; *) [ ! -e "$DATA/standby.signal" ] && [ $((copy - data_copy)) -ge 500000000 ] || return 0 ;; esac
  echo "saving the previous data in $saved"
  tar -C "$VOLUME" -cf "$saved.tmp" data || { rm -f "$saved.tmp" && fail "it cannot save its previous data; the disk may be full"; }
  sync "$saved.tmp"
  mv "$saved.tmp" "$saved"
}

# Undoes the changes of a former primary. If this is interrupted, the data is useless, and the marker stays.
rewind() {
  if [ "$(version_of "$DATA")" != "$VERSION" ] || [ -e "$DATA/standby.signal" ] || [ -e "$VOLUME/rewinding" ]; then return 1; fi
  echo "rewinding the data to the primary's timeline"
  # pg_rewind would run the crash recovery too, but discard WAL that it needs.
  postgres --single -D "$DATA" -c config_file="$OPTIMUS_FILES/settings" -c wal_keep_size=1TB -c shared_preload_libraries= \
    template1 </dev/null >/dev/null || return 1
  # Without the checkpoint, pg_rewind would see the old timeline and do nothing.
  on_primary 'select optimus.checkpoint()' >/dev/null || return 1
  write_durably "$VOLUME/rewinding" </dev/null || return 1
  output=$(pg_rewind -D "$DATA" --source-server="$UPSTREAM dbname=postgres" 2>&1) || { echo "$output" && return 1; }
  # Equal timeline numbers do not prove a common history.
  case $output in *'same timeline'*) return 1 ;; esac
}

engine_command() {
  case $1 in
    watch) watch ;;
    get-data) get_data ;;
    provision-primary) provision_primary >/dev/null ;;
    *) upgrade_command "$1" ;;
  esac
}
