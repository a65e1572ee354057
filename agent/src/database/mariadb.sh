#!/bin/sh
# MariaDB. The administrator gets a random password at each start. See common.sh.

# Exists while an import has replaced only a part of the data.
INCOMPLETE=$VOLUME/import-incomplete
PREVIOUS=$VOLUME/before-import.sql

admin() { mariadb --defaults-file="$RUN/admin.cnf" --batch --skip-column-names "$@"; }

initialize() {
  found=$(mariadbd --version)
  case $found in
    *" $VERSION."*) ;;
    *) fail "the database needs MariaDB $VERSION, but the program is $found" ;;
  esac
  output=$(mariadb-install-db --defaults-file="$OPTIMUS_FILES/settings" --datadir="$1" --tmpdir="$RUN" \
    --auth-root-authentication-method=socket --auth-root-socket-user=root --skip-test-db --skip-name-resolve 2>&1) ||
    fail "$output"
}

serve() {
  secret=$(random_password)
  printf '[client]\nsocket=%s\nuser=root\npassword=%s\ndefault-character-set=utf8mb4\n' "$SOCKETS/socket" "$secret" >"$RUN/admin.cnf"
  echo "alter user root@localhost identified by '$secret';" >"$RUN/init.sql"
  if [ -n "${PORT:-}" ]; then set -- --bind-address=127.0.0.1 --port="$PORT"; else set -- --skip-networking; fi
  exec mariadbd --defaults-file="$OPTIMUS_FILES/settings" --datadir="$DATA" --socket="$SOCKETS/socket" --tmpdir="$RUN" \
    --pid-file="$RUN/pid" --init-file="$RUN/init.sql" --skip-name-resolve "$@"
}

accepts_connections() { admin -e 'select 1' >/dev/null; }

is_ready() {
  [ -e "$RUN/provisioned" ] || return 1
  [ -e "$INCOMPLETE" ] || { accepts_connections; return; }
  # An import that was killed has released its lock. The next start restores the previous data.
  if flock -n "$RUN/import.lock" test -e "$INCOMPLETE"; then admin -e shutdown; fi
  fail "an import is in progress"
}

use_password() {
  admin <<SQL
alter user app@'%' identified by '$1';
SQL
}

set_password() {
  [ ! -e "$INCOMPLETE" ] || fail "an import is in progress"
  use_password "$(password)"
}

provision() {
  admin <<'SQL'
create database if not exists app;
create user if not exists app@'%' identified by password '*0000000000000000000000000000000000000000';
grant all on app.* to app@'%';
grant all on `app\_%`.* to app@'%';
grant all on `test\_app%`.* to app@'%';
SQL
  if [ -d /usr/share/zoneinfo ] && [ "$(admin -e 'select count(*) from mysql.time_zone_name')" = 0 ]; then
    mariadb-tzinfo-to-sql /usr/share/zoneinfo 2>/dev/null | admin mysql >/dev/null
  fi
  [ ! -e "$INCOMPLETE" ] || undo_import
  set_password
}

info() {
  admin -e "select concat_ws(' ',
    (select coalesce(sum(data_length + index_length), 0) from information_schema.tables where table_schema = 'app'),
    (select count(*) from information_schema.processlist where user not in ('root', 'system user', 'event_scheduler')),
    @@max_connections)"
}

# $1 is the password.
as_application() {
  secret=$1
  shift
  MYSQL_PWD=$secret mariadb --no-defaults --socket="$SOCKETS/socket" --default-character-set=utf8mb4 -u app "$@" app
}

open_shell() {
  role=$1
  shift
  if [ "$role" = app ]; then as_application "$(password)" "$@"; else mariadb --defaults-file="$RUN/admin.cnf" app "$@"; fi
}

dump() {
  mariadb-dump --defaults-file="$RUN/admin.cnf" --single-transaction --routines --events --hex-blob --max-allowed-packet=1G app
}

# MariaDB cannot rename a database, so the input is only stored and checked here.
load_import() {
  file=$VOLUME/import.tmp
  trap 'rm -f "$file"' EXIT
  # Definers and the name of the database refer to the origin of the dump.
  # shellcheck disable=SC2016 # The backticks are SQL quotes.
  LC_ALL=C sed -E '/^(\/\*!|CREATE )/s/DEFINER=`[^`]*`@`[^`]*`//; /^(CREATE DATABASE |\/\*![0-9]+ DROP DATABASE |USE `)/d' >"$file"
  # A dump without comments still saves the session's settings at its start, and restores them at its end.
  if head -c 300 "$file" | grep -aqE '^-- (MariaDB|MySQL) dump'; then
    tail -c 200 "$file" | grep -aq '^-- Dump completed' || fail "the dump is truncated"
  elif head -c 2000 "$file" | grep -aq '@OLD_CHARACTER_SET_CLIENT=@@'; then
    tail -c 1000 "$file" | grep -aq 'CHARACTER_SET_CLIENT=@OLD_' || fail "the dump is truncated"
  else
    echo "warning: the input is not from mariadb-dump, so a truncated file cannot be detected" >&2
  fi
  [ "$(grep -a '^-- Current Database: ' "$file" | sort -u | wc -l)" -le 1 ] || fail "the dump has several databases; dump only one"
  trap - EXIT
}

empty_database() {
  admin -e "kill user 'app'; drop database if exists app; create database app"
}

count_tables() { admin -e "select count(*) from information_schema.tables where table_schema = 'app'"; }

undo_import() {
  empty_database
  admin --max-allowed-packet=1G app <"$PREVIOUS"
  end_import
}

end_import() {
  use_password "$(password)"
  rm -f "$INCOMPLETE" "$VOLUME/import.tmp"
  sync "$VOLUME"
}

commit_import() {
  [ ! -e "$INCOMPLETE" ] || fail "an earlier import is being undone; try again when the database is ready"
  tables=$(count_tables)
  dump >"$PREVIOUS.tmp"
  sync "$PREVIOUS.tmp"
  mv "$PREVIOUS.tmp" "$PREVIOUS"
  : >"$INCOMPLETE"
  sync "$VOLUME"
  # A temporary password keeps clients away from incomplete data.
  temporary=$(random_password)
  use_password "$temporary"
  empty_database
  # The last statement runs only if all others have succeeded.
  last=$(printf '\n%s\n' ';' "select concat('open transactions: ', @@in_transaction);" | cat "$VOLUME/import.tmp" - |
    as_application "$temporary" --batch --skip-column-names --binary-mode --max-allowed-packet=1G | tail -n 1)
  case $last,$(count_tables) in
    'open transactions: 0,0') [ "$tables" = 0 ] && error= || error='the input creates no table' ;;
    'open transactions: 0,'*) error= ;;
    'open transactions: '*) error='the input ends inside a transaction, and may be truncated' ;;
    *) error='the input could not be loaded' ;;
  esac
  if [ -n "$error" ]; then
    undo_import
    fail "$error; the previous data was restored"
  fi
  end_import
  echo "the previous data is in the file ${PREVIOUS##*/} in the volume, until you import again" >&2
}
