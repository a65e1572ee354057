#!/bin/sh
# Runs and administers a managed database inside its replica. The agent puts these variables before this text, and the
# engine's functions after it: ENGINE, VERSION, VOLUME, MEMORY_MIB, EXTENSIONS and ARCHIVES_WAL.
#
# An engine defines: initialize DIR, serve, accepts_connections, provision, set_password, server_version, info,
# try_application, report_limits, open_shell, dump, load_import and commit_import. It uses only its own programs, so that
# it works in an image and as a process.
set -eu
umask 077

DATA=$VOLUME/data
# Records what wrote the data. It is inside the data directory, so that it travels with every backup.
FORMAT_FILE=optimus-format
# Sockets, credentials and markers of this run.
RUN=${TMPDIR:-/tmp}/database
mkdir -p "$RUN"
# Exists while the server runs only for the administrator, and contains the reason.
NEEDS_REPAIR=$RUN/needs-repair
# The path of a socket has a limit of about 100 bytes, so programs reach the directory through a descriptor.
exec 9<"$RUN"
export SOCKETS=/proc/self/fd/9

fail() {
  echo "$*" >&2
  exit 1
}

password() { cat "$OPTIMUS_FILES/password"; }

random_password() { od -An -N16 -tx1 /dev/urandom | tr -d ' \n'; }

# Runs a subcommand in a new shell, in which `set -e` applies even though the caller tests the result.
run() { /bin/sh "$0" "$@"; }

data_format() { echo "$ENGINE $VERSION"; }

stop_signal() { echo TERM; }

before_start() { :; }

before_stop() { :; }

# Prints the options that turn off settings which need files of the real data.
trial_options() { :; }

# Runs before the first start of data that was restored from another database. It is repeated if it is interrupted.
separate_copy() { :; }

# Turns a restored online backup into a data directory, if the engine's backups have another form.
unpack_backup() { :; }

# Puts the data of a finished upgrade in place.
switch_data() { :; }

# write_durably PATH, with the content on standard input.
write_durably() { cat >"$1.new" && sync "$1.new" && mv "$1.new" "$1" && sync "${1%/*}"; }

engine_command() { fail "unknown command $1"; }

is_ready() { [ -e "$RUN/provisioned" ] && accepts_connections; }

# The first images of PostgreSQL 18 had the link `data -> .`, which a new volume inherits.
remove_image_link() {
  if [ -L "$DATA" ] && [ "$(cd -P "$DATA" && pwd)" = "$(cd -P "$VOLUME" && pwd)" ]; then rm "$DATA"; fi
}

create_data() {
  for entry in "$VOLUME"/*; do
    case ${entry##*/} in
      '*' | data.new | lost+found | role | role.new) ;;
      *) fail "the volume has files of another program, such as ${entry##*/}; move them away, or rename the database" ;;
    esac
  done
  echo "creating an empty $ENGINE $VERSION database"
  rm -rf "$DATA.new"
  initialize "$DATA.new"
  data_format >"$DATA.new/$FORMAT_FILE"
  sync "$DATA.new/$FORMAT_FILE" "$DATA.new"
  mv "$DATA.new" "$DATA"
  sync "$VOLUME"
}

require_format() {
  found=$(cat "$DATA/$FORMAT_FILE" 2>/dev/null) || fail "the volume has no data of a managed database"
  [ "$found" = "$(data_format)" ] ||
    fail "the data was written by $found and cannot be opened by $(data_format); it needs a database that is created as $found"
}

# Starts the server in the background with these options, and waits until it has recovered. The shell stays as its
# parent, because PostgreSQL would take the exit of an unknown child for a crash.
launch() {
  require_format
  signalled=
  trap 'signalled=1' TERM INT
  serve "$@" &
  server=$!
  trap 'signalled=1; stop_server' TERM INT
  [ -z "$signalled" ] || stop_server
  until accepts_connections >/dev/null 2>&1; do
    kill -0 "$server" 2>/dev/null || exit_with_server
    sleep 0.1 || true
  done
}

stop_server() {
  before_stop || true
  kill -s "$(stop_signal)" "$server" 2>/dev/null || true
}

exit_with_server() {
  signalled=1
  while [ -n "$signalled" ]; do
    signalled=
    wait "$server" && status=0 || status=$?
  done
  exit "$status"
}

# Runs a subcommand against the launched server. On failure, its error is the last line of the log.
run_or_stop() {
  if ! errors=$(run "$1" 2>&1 >/dev/null); then
    [ -z "$signalled" ] || exit_with_server
    stop_server
    wait "$server" || true
    fail "$errors"
  fi
}

lock_volume() {
  [ -w "$VOLUME" ] || fail "the volume is not writable: its disk is read-only, or the database is a container and its agent does not run as root"
  # The server's processes inherit the lock, so it also detects those of an earlier run.
  exec 8<"$VOLUME"
  flock -n 8 || fail "another server is using the volume"
  rm -f "$RUN/provisioned" "$NEEDS_REPAIR"
  remove_image_link
}

start() {
  lock_volume
  switch_data
  unpack_backup
  [ -e "$DATA" ] || create_data
  rm -rf "$VOLUME"/*.tmp
  before_start
  if [ -e "$VOLUME/restored-copy" ]; then
    separate_copy
    rm -f "$VOLUME/restored-copy"
    sync "$VOLUME"
  fi
  launch
  run_or_stop provision
  [ ! -e "$NEEDS_REPAIR" ] || cat "$NEEDS_REPAIR" >&2
  : >"$RUN/provisioned"
  exit_with_server
}

# Opens restored data without a network port, and reads all of it.
check() {
  unset PORT
  unpack_backup
  launch
  run_or_stop dump
  stop_server
  wait "$server"
}

# Starts a server on empty data and without a network port, to try a change of its settings, extensions or program.
trial() {
  unset PORT
  create_data
  # shellcheck disable=SC2046 # The options are separate words.
  launch $(trial_options)
  run_or_stop provision
  stop_server
  wait "$server" || true
}

# Prints what the application gets when it logs in, and how close the server is to its limits. It writes nothing.
# control-plane/core/src/databases/checkup.rs judges the line.
checkup() {
  limits=$(report_limits 2>/dev/null) || true
  login=$(try_application)
  [ -w "$DATA" ] || login=read-only
  disk=$(df -Pk "$VOLUME" 2>/dev/null | awk 'NR == 2 { print "disk_used=" $3, "disk_free=" $4 }')
  echo "checkup login=$login $disk $limits"
}

# The process of the previous step may still hold the lock. BusyBox's flock has no timeout.
wait_for_import_lock() {
  tries=0
  until flock -n 7; do
    tries=$((tries + 1))
    [ "$tries" -lt 50 ] || fail "another import is in progress"
    sleep 0.1
  done
}

main() {
  command=$1
  shift
  case $command in
    start | check | trial | checkup | provision | dump) "$command" ;;
    info) echo "version $(server_version)" && info ;;
    ready) is_ready ;;
    shell) open_shell "$@" ;;
    change-password)
      # The caller must not take the old password, applied again, for the new one.
      [ "$(cat)" = "$(password)" ] || fail "the replica has not received the new password yet"
      set_password
      ;;
    # An import has two steps, because only the client knows whether the input was complete. $1 identifies the import.
    import-load)
      exec 7>"$RUN/import.lock"
      flock -n 7 || fail "another import is in progress"
      rm -f "$RUN/import"
      load_import "$2"
      echo "$1" >"$RUN/import"
      ;;
    import-commit)
      exec 7>"$RUN/import.lock"
      wait_for_import_lock
      [ "$(cat "$RUN/import" 2>/dev/null)" = "$1" ] || fail "the database restarted or another import began; import again"
      rm "$RUN/import"
      commit_import
      ;;
    *) engine_command "$command" ;;
  esac
}
