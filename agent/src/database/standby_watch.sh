#!/bin/sh
# An instance of PostgreSQL with a standby: the leader's session. It reads instructions, and answers each with a report.
# The session can end at any moment, so every step is idempotent. control-plane/core/src/standby has the protocol.
# shellcheck disable=SC2153,SC2154 # Variables are shared with the other parts of the script.

# A commit that changes no data, but waits for the standby like any other.
PROBE="pg_logical_emit_message(true, 'optimus', '')"

watch() {
  export PGOPTIONS="$OWN_OPTIONS" PGCONNECT_TIMEOUT=3 PGAPPNAME=optimus
  exec 6>"$RUN/role.lock"
  completed='' polls=0 committer=''
  while read -r probe instruction; do
    error=''
    # shellcheck disable=SC2086 # The instruction is a list of words.
    store_role $instruction || error='it cannot write to its volume; the disk may be full'
    read_role
    report="version=$version epoch=$epoch copy=$data_copy"
    choose_standby_name
    if is_primary && [ "$data_copy" = "$copy" ]; then report="$report primary=t awaits=${standby_name#optimus_}"; fi
    if has_role && [ "$data_copy" = "$copy" ]; then act </dev/null; fi
    if [ "$probe" = true ]; then
      if pg_isready -q -d "$UPSTREAM dbname=postgres connect_timeout=2" -t 2; then reaches=t; else reaches=f; fi
      report="$report reaches=$reaches"
      [ "$action" != follow ] || probe_commit
    elif [ -n "$committer" ]; then
      kill "$committer" 2>/dev/null || true
      committer=''
    fi
    [ -n "$error" ] || read -r error 2>/dev/null <"$ERROR" || true
    printf 'report %s | %s\n' "$report" "$error"
  done
}

# Reports on a commit that the standby makes on the primary, and starts one if none is pending. The connection is one
# for replication, because waiting clients use up the ordinary ones when a disk hangs. The file has the time at which
# the connection began, and then the time at which it was established.
# shellcheck disable=SC2016 # The shell of psql expands the variables.
probe_commit() {
  export CLOCK="$RUN/commit-probe"
  read -r now _ </proc/uptime
  if [ -z "$committer" ]; then
    echo "$now connecting" >"$CLOCK"
    PGOPTIONS='-c synchronous_commit=local -c statement_timeout=0' PGPASSWORD=$(cat "$OPTIMUS_FILES/standby-password") \
      psql -X -q -d "$UPSTREAM dbname=postgres replication=database connect_timeout=0" \
      -c '\! read -r now _ </proc/uptime && echo "$now committing" >"$CLOCK"' -c "select $PROBE" </dev/null >/dev/null 2>&1 &
    committer=$!
    report="$report connecting=0"
  elif kill -0 "$committer" 2>/dev/null; then
    read -r began stage <"$CLOCK" && [ "${began%.*}" -le "${now%.*}" ] || began=$now stage=committing
    report="$report $stage=$((${now%.*} - ${began%.*}))"
  else
    committer=''
  fi
}

is_newer() {
  read_role
  [ "$2" != report ] && { ! has_role || [ "$1" -gt "$version" ]; }
}

# Stores an instruction, unless a newer one is there. The lock excludes the session of a former leader.
store_role() {
  is_newer "$@" || return 0
  flock 6
  stored=0
  if is_newer "$@"; then role_file "$@" | write_durably "$ROLE" || stored=$?; fi
  flock -u 6
  if read -r main 2>/dev/null <"$RUN/main"; then kill -s USR1 "$main" 2>/dev/null || true; fi
  return "$stored"
}

role_file() {
  action=$2 copy=$4 standby_copy=$5
  echo "# $OPTIMUS_ALLOC $*"
  if is_primary; then echo '# primary'; fi
  choose_standby_name
  echo "synchronous_standby_names = '$standby_name'"
  case $action in
    rebuild | follow)
      printf '%s\n' "primary_conninfo = '$UPSTREAM dbname=postgres application_name=optimus_$copy'" "primary_slot_name = 'optimus_$copy'"
      ;;
    # A consumer of a failover slot must not get changes that the standby lacks.
    verify | sync | flush) [ "$VERSION" -lt 17 ] || echo "synchronized_standby_slots = '$standby_name'" ;;
  esac
}

# No standby is called optimus_0, so a promoted server acknowledges nothing until it is confirmed.
choose_standby_name() {
  case $action in
    adopt | alone) standby_name='' ;;
    verify | sync | flush) standby_name=optimus_$standby_copy ;;
    *) standby_name=optimus_0 ;;
  esac
}

# Carries out the stored instruction, and adds the server's state to the report.
act() {
  case $action in
    rebuild) return 0 ;;
    follow)
      [ ! -e "$HOT" ] || report="$report slots=$(admin -c "select count(*) from pg_replication_slots
        where synced and not temporary and invalidation_reason is null" 2>/dev/null || true)"
      return 0
      ;;
  esac
  if [ "$completed" != "$version" ] && complete_action >/dev/null; then completed=$version; fi
  is_open && state=$(server_state) || return 0
  [ $((polls % 30)) != 0 ] || find_unlogged_tables
  polls=$((polls + 1))
  report="$report $state unlogged=$unlogged"
  case $state in *drifted=t*) completed='' ;; esac
  [ "$completed" != "$version" ] || report="$report done=t"
}

is_open() {
  grep -qs '^ready' "$DATA/postmaster.pid" && { [ ! -e "$HOT" ] || [ "$(admin -c 'select pg_is_in_recovery()')" = f ]; }
}

complete_action() {
  # The stored action may wait forever for a standby that has left, and a restored cluster needs the reply.
  case $instruction in *' report '*) return 1 ;; esac
  case $action in
    sync) is_open && admin -c 'select pg_reload_conf()' ;;
    promote | force) promote ;;
    adopt | alone) is_open && commit_alone && { [ -e "$RUN/provisioned" ] || [ -s "$ERROR" ]; } ;;
    verify) is_open && verify_synchronous ;;
    flush) is_open && flush_to_standby ;;
    *) false ;;
  esac
}

server_state() {
  admin -c "select format('position=%s timeline=%s flushed=%s replayed=%s lost=%s async=%s drifted=%s blocked=%s slots=%s',
      pg_current_wal_flush_lsn() - '0/0', left(pg_walfile_name(pg_current_wal_lsn()), 8), flush_lsn - '0/0', replay_lsn - '0/0',
      coalesce(wal_status, 'lost') = 'lost',
      exists (select from pg_db_role_setting, unnest(setconfig) setting
        where setting ~* '^synchronous_commit=(off|local|remote_write|false|no|0)'),
      current_setting('synchronous_standby_names') <> '$standby_name',
      exists (select from pg_stat_activity where wait_event_type = 'IO' or wait_event_type = 'LWLock' and wait_event like 'WAL%'
        or backend_type = 'client backend' and state = 'active' and wait_event is null and state_change < now() - interval '2 s'),
      (select count(*) from pg_replication_slots where slot_type = 'logical' and not temporary))
    from (select) one left join pg_replication_slots on slot_name = 'optimus_$standby_copy'
      left join pg_stat_replication on pid = active_pid and application_name = slot_name and state in ('catchup', 'streaming')"
}

find_unlogged_tables() {
  set -- "$DATA"/base/*/*_init
  if [ -e "$1" ]; then unlogged=t; else unlogged=f; fi
}

# The probe commit returns once the checkpointer has left synchronous mode. The slot comes after it, because the standby
# then requests a checkpoint, which would delay that.
commit_alone() {
  # ALTER SYSTEM takes precedence over the role file.
  for setting in synchronous_standby_names primary_conninfo primary_slot_name recovery_min_apply_delay; do
    ! grep -q "^$setting" "$DATA/postgresql.auto.conf" || admin -c "alter system reset $setting" || return 1
  done
  admin <<SQL
select pg_reload_conf();
set synchronous_commit = on;
select $PROBE;
$(drop_slots_except "optimus_$standby_copy")
select pg_create_physical_replication_slot('optimus_$standby_copy', true)
  where $standby_copy <> 0 and not exists (select from pg_replication_slots where slot_name = 'optimus_$standby_copy');
SQL
}

# The setting and pg_stat_replication change before the checkpointer enforces synchronous mode. Only a waiting commit
# shows that it does. Every commit that was acknowledged before then is below the position that the standby must flush.
verify_synchronous() {
  # The session that stored the role may have ended before it was durable.
  sync "$VOLUME" || return 1
  admin -c 'select pg_reload_conf()' -c 'set synchronous_commit = remote_apply' -c "do \$\$ begin
    for attempt in 1..20 loop perform pg_sleep(0.01), $PROBE; commit; end loop; end \$\$" >/dev/null 2>&1 &
  verified=$(admin -c "do \$\$ declare target pg_lsn; begin
    while clock_timestamp() < statement_timestamp() + '1 s' loop
      perform pg_sleep(0.001), pg_stat_clear_snapshot();
      if target is null and exists (select from pg_stat_activity where wait_event = 'SyncRep') then
        target := pg_current_wal_flush_lsn();
      end if;
      if exists (select from pg_stat_replication where application_name = '$standby_name' and flush_lsn >= target) then
        perform set_config('optimus.verified', 't', false);
        exit;
      end if;
    end loop; end \$\$" -c "select current_setting('optimus.verified', true)")
  [ "$verified" = t ]
}

# A switchover also keeps the commits that did not wait for the standby.
flush_to_standby() {
  admin -c "select pg_terminate_backend(pid) from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()" \
    -c 'set synchronous_commit = on' -c "select $PROBE"
}

# The server stops receiving, and replays all that it has flushed. The role file has no upstream, so a crash in between
# does not make it follow the old primary again.
promote() {
  if grep -qs -e '^standby' -e '^ready' "$DATA/postmaster.pid" && [ -e "$DATA/standby.signal" ]; then
    # The server takes the first number without a history file. Those up to $timeline may be in the WAL archive.
    number=$timeline
    while history=$DATA/pg_wal/$(printf %08X "$number").history && [ "$number" -gt 1 ] && [ ! -s "$history" ]; do
      : >>"$history"
      number=$((number - 1))
    done
    pg_ctl promote --no-wait -D "$DATA" || return 1
  fi
  tries=0
  until is_open; do
    tries=$((tries + 1))
    [ "$tries" -lt 50 ] || return 1
    sleep 0.02
  done
  release_timelines
  take_over_archive
}
