#!/bin/sh
# PostgreSQL. The superuser can connect only through the socket. See common.sh.

export PGHOST="$SOCKETS" PGPORT="${PORT:-5432}" PGTZ=UTC TZ=UTC
# Debian's psql in /usr/bin is a Perl wrapper, which costs several times the CPU of a query.
programs=$(command -v postgres) && PATH=${programs%/*}:$PATH

admin() { psql -X -q -At -v ON_ERROR_STOP=1 -U postgres -d postgres "$@"; }

# The order of text in indexes depends on the C library.
data_format() {
  if ls /lib/ld-musl-* >/dev/null 2>&1 && ! getconf GNU_LIBC_VERSION >/dev/null 2>&1; then
    echo "$ENGINE $VERSION (musl)"
  else
    echo "$ENGINE $VERSION"
  fi
}

# A fast shutdown, which does not wait for clients to disconnect.
stop_signal() { echo INT; }

trial_options() { echo '-c ssl=off -c synchronous_standby_names='; }

initialize() {
  found=$(postgres --version)
  case $found in
    *") $VERSION"[!0-9]*) ;;
    *) fail "the database needs PostgreSQL $VERSION, but the program is $found" ;;
  esac
  # C.UTF-8 sorts by code point, which no update of the operating system changes.
  [ "$VERSION" -lt 17 ] || set -- "$1" --locale-provider=builtin --builtin-locale=C.UTF-8
  initdb --username=postgres --encoding=UTF8 --locale=C.UTF-8 --data-checksums --auth-local=trust --auth-host=scram-sha-256 \
    --pgdata "$@" >/dev/null
}

require_primary_data() {
  if [ -e "$DATA/standby.signal" ] || [ -e "$VOLUME/rewinding" ]; then
    fail "the volume has the files of a former standby, which may be outdated; restore a backup"
  fi
}

# Data that runs without a standby is no longer a copy that a pair knows.
before_start() {
  require_primary_data
  rm -f "$VOLUME/role" "$DATA/optimus-copy"
}

# shellcheck disable=SC2016 # PostgreSQL's shell expands $OPTIMUS_WAL.
serve() {
  printf '%s\n' 'local all all trust' 'host all postgres all reject' 'host all all all scram-sha-256' \
    'host replication optimus_standby all scram-sha-256' >"$RUN/pg_hba.conf"
  # The lock on the volume proves that no server runs, while the recorded PID may now belong to any process.
  rm -f "$DATA/postmaster.pid"
  chmod 700 "$DATA"
  if [ -z "$ARCHIVES_WAL" ]; then
    set -- "$@" -c archive_mode=off
  elif [ -n "${OPTIMUS_WAL:-}" ]; then
    set -- "$@" -c archive_mode=on -c archive_command="${ARCHIVE_GUARD:-}"'cp %p "$OPTIMUS_WAL/.%f" && sync "$OPTIMUS_WAL/.%f" && mv "$OPTIMUS_WAL/.%f" "$OPTIMUS_WAL/%f"'
  else
    set -- "$@" -c archive_mode=on -c archive_command="${ARCHIVE_GUARD:-}"'optimus wal push %p'
  fi
  # Without hot standby, the server accepts no connection until a restore or a promotion has finished. A standby then
  # also runs with lower limits than its primary, such as max_connections. These options take precedence over ALTER SYSTEM.
  exec postgres -D "$DATA" -c config_file="${CONFIG:-$OPTIMUS_FILES/settings}" -c hba_file="$RUN/pg_hba.conf" \
    -c ident_file="$DATA/pg_ident.conf" -c listen_addresses="${PORT:+127.0.0.1}" -c port="$PGPORT" \
    -c unix_socket_directories="$SOCKETS" -c hot_standby=off -c fsync=on -c full_page_writes=on "$@"
}

# Finishes the recovery without a port or an archive, and then gives the data a new system identifier, as
# pg_createsubscriber does. Archives are keyed by it, so two copies that had the same name never mix their WAL.
separate_copy() {
  recovered=$VOLUME/restored-copy-recovered
  if [ ! -e "$recovered" ]; then
    (
      unset PORT
      ARCHIVES_WAL='' CONFIG=$RUN/copy.conf
      printf "include '%s'\nmax_logical_replication_workers = 0\n" "$OPTIMUS_FILES/settings" >"$CONFIG"
      launch
      # A subscription would take changes from the source's slot on the publisher.
      PGOPTIONS='-c default_transaction_read_only=off' admin -c 'update pg_subscription set subenabled = false'
      stop_server
      # shellcheck disable=SC2154 # `launch` sets it.
      wait "$server"
    )
    LC_ALL=C pg_controldata "$DATA" | grep -q 'cluster state: *shut down$' || fail "the recovery of the restored data did not finish"
    : >"$recovered"
    sync "$VOLUME"
  fi
  rm -rf "$DATA"/pg_replslot/*
  # The identifier is the first field. pg_resetwal recomputes the file's checksum, and starts a WAL that has the new one.
  dd if=/dev/urandom of="$DATA/global/pg_control" bs=4 count=1 conv=notrunc 2>/dev/null
  output=$(pg_resetwal --force "$DATA" 2>&1) || fail "$output"
  rm "$recovered"
}

# Reads the status from the lock file first, because every rejected connection is logged.
accepts_connections() {
  grep -q '^ready' "$DATA/postmaster.pid" && pg_isready -q -t 25 -U postgres -d postgres
}

set_password() {
  admin <<SQL
set log_statement = none;
set log_min_error_statement = panic;
set log_min_duration_statement = -1;
set password_encryption = 'scram-sha-256';
alter role app login password '$(password)';
SQL
}

# Prints SQL that drops the slots of former standbys, which would retain WAL forever.
drop_slots_except() {
  slots="from pg_replication_slots where slot_name ~ '^optimus_[0-9]+\$' and slot_name <> '$1'"
  echo "select pg_terminate_backend(active_pid, 1000) $slots; select pg_drop_replication_slot(slot_name) $slots;"
}

provision() {
  export PGOPTIONS='-c client_min_messages=warning -c statement_timeout=0 -c default_transaction_read_only=off'
  drop_slots_except '' | admin
  provision_application
}

provision_application() {
  admin <<'SQL'
select 'create role app createdb' where not exists (select from pg_roles where rolname = 'app') \gexec
select 'create database app owner app' where not exists (select from pg_database where datname = 'app') \gexec
drop database if exists app_import;
-- The checkpointer starts before the recovery ends, and ignores archive_timeout for five minutes unless it is woken.
select pg_reload_conf();
SQL
  set_password
  # Databases that are created later, for tests or an import, inherit the extensions of the template.
  for extension in $EXTENSIONS; do
    [ -n "$(admin -c "select 1 from pg_available_extensions where name = '$extension'")" ] ||
      fail "extension $extension is not installed with this PostgreSQL; remove it from \`extensions\`, or use an \`image\` that has it"
    [ "$extension" != pg_cron ] || continue
    for database in app template1; do
      admin -d "$database" -c "create extension if not exists \"$extension\" cascade"
    done
  done
  [ -z "$EXTENSIONS" ] || grant_extension_tables app
  ! has_pg_cron || install_pg_cron
}

# Lets the application fill the configuration tables of the extensions in database $1, as its dumps do.
grant_extension_tables() {
  admin -d "$1" <<'SQL'
select format('grant usage on schema %s to app; grant all on %s to app', relnamespace::regnamespace, pg_class.oid::regclass)
  from pg_extension join pg_class on pg_class.oid = any (extconfig)
  where extname <> 'pg_cron' and not has_table_privilege('app', pg_class.oid, 'update') \gexec
SQL
}

has_pg_cron() {
  case " $EXTENSIONS " in *' pg_cron '*) ;; *) false ;; esac
}

# pg_cron can exist only in the database `app`. An import has loaded its jobs into plain tables, which are moved here.
# The application owns those tables, so the superuser does not read them.
install_pg_cron() {
  if [ "$(admin -d app -c "select to_regclass('cron.optimus_import') is null")" = t ]; then
    admin -d app -c 'create extension if not exists pg_cron' -c 'grant usage on schema cron to app'
    return
  fi
  admin -U app -d app -c 'copy cron.job_run_details to stdout' >"$RUN/cron-runs"
  admin -U app -d app -c "copy (select jobid, schedule, command, coalesce(datname, 'app'), active, jobname, $PGPORT
    from cron.job left join pg_database on datname = database and datname <> 'postgres') to stdout" >"$RUN/cron-jobs"
  admin -1 -d app -f - <<SQL
drop schema cron cascade;
create extension pg_cron;
grant usage on schema cron to app;
\\copy cron.job (jobid, schedule, command, database, active, jobname, nodeport) from '$RUN/cron-jobs'
\\copy cron.job_run_details from '$RUN/cron-runs'
update cron.job set username = 'app';
select setval('cron.jobid_seq', max(jobid)) from cron.job;
select setval('cron.runid_seq', max(runid)) from cron.job_run_details;
SQL
  rm "$RUN/cron-jobs" "$RUN/cron-runs"
}

# An import ends the scheduler's connection, and the server starts only that of newer releases again.
resume_pg_cron() {
  install_pg_cron >/dev/null
  for _ in 1 2 3 4 5; do
    [ -z "$(admin -c "select 1 from pg_stat_activity where backend_type = 'pg_cron launcher'")" ] || return 0
    sleep 1
  done
  echo "warning: this release of pg_cron runs no jobs until you restart the database with \`optimus restart\`" >&2
}

# Prints SQL that creates those plain tables.
pg_cron_stand_ins() {
  admin -d app <<'SQL'
select 'create schema cron authorization app; set role app; create table cron.optimus_import ();
  create sequence cron.jobid_seq; create sequence cron.runid_seq;';
select format('create table %s (%s);', attrelid::regclass, string_agg(format('%I %s', attname, atttypid::regtype), ', ' order by attnum))
  from pg_attribute where attrelid in ('cron.job'::regclass, 'cron.job_run_details'::regclass) and attnum > 0 and not attisdropped
  group by attrelid;
SQL
}

server_version() { admin -c "select split_part(current_setting('server_version'), ' ', 1)"; }

try_application() {
  case $(PGPASSWORD=$(password) PGCONNECT_TIMEOUT=10 psql -X -q -At -w -h 127.0.0.1 -U app -d app -c 'show transaction_read_only' 2>&1) in
    *'password authentication failed'*) echo password ;;
    *'too many '* | *'connection slots are reserved'*) echo connections ;;
    *'the database system is'*) ;;
    *FATAL:*) echo refused ;;
    on) echo read-only ;;
  esac
}

# The application cannot use the reserved connections, or more than the limit of its role or database.
report_limits() {
  admin -c "select format('connections=%s max_connections=%s xid_age=%s', used, total,
      (select max(greatest(age(datfrozenxid), mxid_age(datminmxid))) from pg_database))
    from (select count(*) as everyone, count(*) filter (where usename = 'app') as of_role, count(*) filter (where datname = 'app') as of_database
      from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()) counts,
    lateral (values
      (everyone, current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0)),
      (of_role, (select rolconnlimit from pg_roles where rolname = 'app')),
      (of_database, (select datconnlimit from pg_database where datname = 'app'))) limits (used, total)
    where total > 0 order by used::float / total desc limit 1"
}

# Prints nothing on a promoted server that cannot acknowledge commits yet.
info() {
  admin -F ' ' -c "select pg_database_size('app'), count(*), current_setting('max_connections'),
      (select max(greatest(pg_current_wal_flush_lsn() - replay_lsn, 0)) from pg_stat_replication
        where application_name ~ '^optimus_[0-9]+\$' and replay_lsn is not null)
    from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()
    having current_setting('synchronous_standby_names') <> 'optimus_0'"
}

open_shell() {
  user=app
  [ "$1" = app ] || user=postgres
  shift
  exec psql -v ON_ERROR_STOP=1 -U "$user" -d app "$@"
}

# Prints SQL that gives any database the settings of this one, which pg_dump omits.
database_settings() {
  admin <<'SQL'
select format('DO %L;', format(
  $$BEGIN PERFORM set_config(%1$L, %2$L, true); EXECUTE format('ALTER DATABASE %%I SET %%I FROM CURRENT', current_database(), %1$L);
  EXCEPTION WHEN OTHERS THEN RAISE WARNING 'a setting of the database was not imported: %%', SQLERRM; END$$,
  split_part(setting, '=', 1), substr(setting, strpos(setting, '=') + 1)))
from pg_db_role_setting, unnest(setconfig) setting
where setdatabase = (select oid from pg_database where datname = 'app') and setrole in (0, 'app'::regrole) order by setrole
SQL
}

warn_of_omissions() {
  admin -d app >&2 <<'SQL'
select 'warning: the dump omits the other databases: ' || string_agg(datname, ', ' order by datname) from pg_database
  where not datistemplate and datname not in ('app', 'app_import', 'app_before_import', 'postgres') having count(*) > 0;
select 'warning: the dump omits the roles: ' || string_agg(rolname, ', ' order by rolname) from pg_roles
  where rolname !~ '^pg_' and rolname not in ('app', 'postgres', 'optimus_standby') having count(*) > 0;
select 'warning: the dump omits all privileges (GRANT and REVOKE); after an import, every role can run every function'
  where exists (select from pg_default_acl) or exists (
    select from (select tableoid, oid, relnamespace from pg_class where relacl is not null
      union all select tableoid, oid, pronamespace from pg_proc where proacl is not null
      union all select pg_class.tableoid, oid, relnamespace from pg_class join pg_attribute on attrelid = oid where attacl is not null
    ) objects (class, id, namespace)
    where namespace::regnamespace::text !~ '^(pg_|information_schema$)'
      and not exists (select from pg_depend where classid = class and objid = id and deptype = 'e'));
SQL
}

dump() {
  export PGOPTIONS='-c statement_timeout=0 -c log_min_duration_statement=-1'
  warn_of_omissions
  settings=$(database_settings)
  [ -z "$settings" ] || printf '%s\n' -- '-- PostgreSQL database dump' -- "$settings" ''
  pg_dump -U postgres --no-owner --no-privileges app
}

# Removes from a dump what refers to its origin: owners, privileges, the database itself, and what hosting providers add
# to it. Fails if it is truncated. Other SQL, data and everything in quotes pass unchanged.
adapt_dump() {
  # Extensions have created these, and the application cannot comment on them.
  schemas=$(admin -d app_import -c "select string_agg(nspname, ' ') from pg_namespace where nspowner <> 'app'::regrole" </dev/null)
  LC_ALL=C awk -v skips_cron="$(has_pg_cron && echo 1)" -v foreign_schemas=" $schemas " -v extensions=" $EXTENSIONS " '
    # Sets `quote` to the quotation mark or dollar tag that is open at the end of the line.
    function scan(    parts, count, i, rest, at) {
      count = split(line, parts, "\047")
      for (i = 1; i <= count; i++) {
        if (i > 1 && (quote == "" || quote == "\047")) quote = quote == "" ? "\047" : ""
        for (rest = parts[i]; quote != "\047"; rest = substr(rest, at)) {
          if (quote != "") {
            if (!(at = index(rest, quote))) break
            at += length(quote)
            quote = ""
          } else {
            if (!match(rest, /"|--|[$]([A-Za-z_][A-Za-z0-9_]*)?[$]/)) break
            if (substr(rest, RSTART, 2) == "--") return
            quote = substr(rest, RSTART, RLENGTH)
            at = RSTART + RLENGTH
          }
        }
      }
    }
    !/^(--|\\unrestrict |[ \t\r]*$)/ && !skipping { ends_with_data = $0 == "\\." || $0 == "\\.\r" }
    skips_cron && !copying && quote == "" && tolower($0) ~ /^create extension (if not exists )?"?pg_cron"?( with schema [^ ;]+)?;\r?$/ { next }
    copying { if (!skipping) print; copying = $0 != "\\." && $0 != "\\.\r"; next }
    NR < 5 && /^-- PostgreSQL database cluster dump/ { error = "this is the output of pg_dumpall; dump one database with pg_dump"; exit }
    NR < 5 && /^-- PostgreSQL database dump/ { error = "the dump is truncated"; is_dump = 1; in_preamble = 1 }
    !is_dump { print; next }
    { line = $0; sub(/\r$/, "", line); was_quoted = quote != ""; scan() }
    was_quoted { if (!skipping) print; next }
    line ~ /^-- PostgreSQL database dump complete/ { error = "" }
    line == "-- PostgreSQL database dump" && !error { error = "the dump is truncated"; in_preamble = 1; skipping = 0; is_merged = 1 }
    line ~ /^-- Name: .*; Type: DATABASE;/ {
      name = substr(line, 1, index(line, "; Type: "))
      if (database != "" && database != name) { error = "the input has dumps of several databases; import only one"; exit }
      database = name
    }
    line ~ /^-- (Data for )?Name: .*; Type: / {
      in_preamble = 0
      skipping = /; Type: (ACL|DEFAULT ACL|DATABASE|DATABASE PROPERTIES);/ || /Name: public; Type: SCHEMA;/ ||
        /Name: (EXTENSION .*|DATABASE .*|SCHEMA "?public"?); Type: COMMENT;/
      schema = $4
      gsub(/[";]/, "", schema)
      if (/^-- Name: SCHEMA [^ ]+; Type: COMMENT;/ && index(foreign_schemas, " " schema " ")) skipping = 1
      # Heroku keeps its own code in the schema _heroku, and calls it from event triggers.
      if (/; Schema: _heroku;/ || /^-- Name: (SCHEMA )?"?_heroku"?; Type: (SCHEMA|COMMENT);/) skipping = 1
      trigger = /; Type: EVENT TRIGGER;/ ? substr(line, 10, index(line, "; Type: ") - 10) : ""
      if (trigger != "" || /^-- Name: EVENT TRIGGER .*; Type: COMMENT;/) skipping = 1
      if (/^-- Name: pg_stat_statements; Type: EXTENSION;/ && !index(extensions, " pg_stat_statements ")) {
        skipping = 1
        print "warning: skipped the extension pg_stat_statements; to keep it, add it to `extensions` of the database" > "/dev/stderr"
      }
    }
    trigger != "" && line ~ /EXECUTE (FUNCTION|PROCEDURE) / && line !~ / "?_heroku"?[.]/ {
      print "warning: skipped the event trigger " trigger "; create it in `optimus db shell DATABASE --admin`" > "/dev/stderr"
    }
    line ~ /^-- Name: .*; Type: SCHEMA;/ { in_schema = 1 }
    in_schema && !skipping && quote == "" && sub(/^CREATE SCHEMA /, "", line) { in_schema = 0; print "CREATE SCHEMA IF NOT EXISTS " line; next }
    line ~ /^(RE)?SET SESSION AUTHORIZATION/ || line ~ /^SET transaction_timeout = / || line ~ /^\\(un)?restrict / { next }
    skipping && quote == "" && sub(/^ALTER DATABASE ("([^"]|"")*"|[^ ]+) SET /, "", line) {
      print "DO $optimus$BEGIN ALTER DATABASE app_import SET " line " EXCEPTION WHEN OTHERS THEN"
      print "RAISE WARNING \047a setting of the database was not imported: %\047, SQLERRM; END$optimus$;"
      next
    }
    skipping && line ~ /^COPY .* FROM stdin;$/ { copying = 1 }
    skipping && line !~ /^(SET|SELECT pg_catalog.set_config)/ { next }
    in_preamble && line ~ /^(DROP |ALTER |SELECT pg_catalog.lo_unlink)/ { next }
    quote == "" && line ~ /^ALTER [A-Z ]+ .* OWNER TO ("([^"]|"")*"|[^ \047]+);$/ { next }
    line ~ /^COPY .* FROM stdin;$/ { copying = 1 }
    { print }
    END {
      if (error) { print error > "/dev/stderr"; exit 1 }
      # After data, psql takes an empty statement for another COPY, and skips the rest of its input.
      if (ends_with_data) print "select;"
      if (is_merged) print "warning: the input has several dumps, which are loaded into one database" > "/dev/stderr"
      if (!is_dump && NR) print "warning: the input is not from pg_dump, so a truncated file cannot be detected" > "/dev/stderr"
    }'
}

# The tables of extensions do not count, because every database has them.
count_tables() {
  admin -d "$1" -c "select count(*) from pg_stat_user_tables where schemaname <> 'cron'
    and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = relid and deptype = 'e')"
}

discard_import() {
  admin -c 'drop database app_import with (force)'
  [ $# = 0 ] || echo "$1" >&2
  exit 1
}

# The listed extensions already exist, so CREATE EXTENSION IF NOT EXISTS would ignore the schema that the input names.
# Only the superuser can move them, which this trigger does until the input is loaded.
create_extension_trigger() {
  admin -d app_import <<'SQL'
create schema optimus_import;
create function optimus_import.move_extension() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
declare
  names text[] := regexp_match(current_query(),
    '^\s*create\s+extension\s+if\s+not\s+exists\s+("[^"]+"|\w+)\s+(?:with\s+)?schema\s+((?:"[^"]*")+|[^\s;"]+)', 'i');
  target text := (parse_ident(names[2]))[1];
  installed record;
  configuration regclass;
begin
  select extname, extrelocatable into installed from pg_extension join pg_namespace n on n.oid = extnamespace
    where extname = (parse_ident(names[1]))[1] and nspname <> target and extname <> 'plpgsql' and extowner <> 'app'::regrole;
  if not found then return; end if;
  if to_regnamespace(quote_ident(target)) is null then execute format('create schema %I authorization app', target); end if;
  if installed.extrelocatable then
    execute format('alter extension %I set schema %I', installed.extname, target);
  else
    execute format('drop extension %1$I; create extension %1$I schema %2$I', installed.extname, target);
    for configuration in select unnest(extconfig) from pg_extension where extname = installed.extname loop
      execute format('grant all on %s to app', configuration);
    end loop;
  end if;
end $$;
create event trigger optimus_import on ddl_command_start when tag in ('CREATE EXTENSION')
  execute function optimus_import.move_extension();
SQL
}

# Prints the next step for the error that ended an import, if one is known.
import_hint() {
  remove="remove that statement from the dump (\`pg_restore -f -\` converts an archive to SQL)"
  case $(grep -a -A 2 'ERROR: ' "$RUN/import.log") in
    *'permission denied to create extension'*) echo "add the extension to \`extensions\` of the database, and deploy" ;;
    *'extension "'*'" is not available'* | *'could not open extension control file'*)
      echo "use an \`image\` that has the extension and list it in \`extensions\`, or $remove" ;;
    *'must be owner of extension'* | *'extension "'*'" already exists'*)
      echo "the superuser creates and owns the listed extensions; $remove" ;;
    *'role "'*'" does not exist'*)
      echo "create the role with \`optimus db shell DATABASE --admin -- -c 'create role ROLE; grant ROLE to app'\`, or $remove" ;;
    *superuser* | *SUPERUSER* | *'permission denied'* | *'must be '*' role'* | *'must be able to SET ROLE'* | *'must be owner'*)
      echo "the import runs as \`app\`, which is not a superuser; $remove, and run it afterwards in \`optimus db shell DATABASE --admin\`" ;;
  esac
}

archive_to_sql() {
  pg_restore --create --no-owner --no-privileges -f - 2>"$RUN/restore.log" && converted=0 || converted=$?
  if grep -q 'unsupported version' "$RUN/restore.log"; then
    echo "the archive was made by a newer pg_dump than PostgreSQL $VERSION has; dump as plain SQL (pg_dump --format=plain) instead" >&2
  else
    cat "$RUN/restore.log" >&2
  fi
  return "$converted"
}

# Loads the input into a separate database, so that a failure changes nothing.
load_import() {
  # With array_nulls off, which a dump does not reset, a NULL in an array would load as text.
  export PGOPTIONS='-c client_min_messages=warning -c statement_timeout=0 -c array_nulls=on'
  admin -c 'drop database if exists app_import with (force)' -c 'create database app_import owner app'
  grant_extension_tables app_import
  ! has_pg_cron || pg_cron_stand_ins | admin -d app_import
  create_extension_trigger
  database_settings | admin -d app_import
  rm -f "$RUN/import.failed"
  # The last statement shows that the input has left no quotation, COPY or transaction open.
  last=$(
    {
      if [ "$1" = archive ]; then archive_to_sql; else cat; fi || : >"$RUN/import.failed"
    } | {
      adapt_dump || : >"$RUN/import.failed"
      printf '%s\n' ';' "select 'committed: ' || (now() = statement_timestamp());"
    } | {
      psql -X -q -At -v ON_ERROR_STOP=1 -U app -d app_import 2>"$RUN/import.log" || : >"$RUN/import.failed"
    } | tail -n 1
  )
  cat "$RUN/import.log" >&2
  if [ -e "$RUN/import.failed" ]; then
    import_hint >&2
    discard_import
  fi
  [ "$last" = 'committed: true' ] || discard_import "the input ends inside a transaction or a statement; it may be truncated"
  [ "$(count_tables app_import)" != 0 ] || [ "$(count_tables app)" = 0 ] || discard_import "the input creates no table"
  admin -d app_import -c 'set default_transaction_read_only = off' -c 'drop schema optimus_import cascade' -c analyze
}

commit_import() {
  export PGOPTIONS='-c client_min_messages=warning -c statement_timeout=0'
  old=$(admin -c "select oid from pg_database where datname = 'app'")
  tables=$(admin -d app -c 'select count(*) from pg_stat_user_tables')
  admin -c 'drop database if exists app_before_import with (force)'
  # The rename blocks new connections, and waits five seconds for the open ones to end.
  admin -1 -c 'alter database app rename to app_before_import' -c 'alter database app_import rename to app' &
  rename=$!
  while kill -0 "$rename" 2>/dev/null; do
    admin -c "select pg_terminate_backend(pid) from pg_stat_activity where datid = $old" >/dev/null
    sleep 0.1
  done
  wait "$rename"
  ! has_pg_cron || resume_pg_cron
  if [ "$tables" = 0 ]; then
    admin -c 'drop database app_before_import with (force)'
  else
    echo "the previous data is in the database app_before_import, until you drop it or import again" >&2
  fi
}
