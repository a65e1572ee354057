#!/bin/sh
# An instance of PostgreSQL with a standby: keeps the WAL archive complete when the primary changes.
# shellcheck disable=SC2154 # Variables are shared with the other parts of the script.

WAL=$DATA/pg_wal
# Names the copy that ran here as a confirmed primary, until all of its WAL is archived.
PRIMARY_FILE=$DATA/optimus-primary

is_marked_primary() { [ "$(cat "$PRIMARY_FILE" 2>/dev/null)" = "$(cat "$DATA/$COPY_FILE" 2>&1)" ]; }

mark_primary() { is_marked_primary || write_durably "$PRIMARY_FILE" <"$DATA/$COPY_FILE"; }

# Sets `segment` to the name of a segment's file, and `segment_start` to its WAL position. Segments have 16 MiB.
parse_segment() {
  segment=${1##*/}
  digits=${segment#????????}
  segment_start=$(((0x${digits%????????} << 32) + (0x${digits#????????} << 24)))
}

# Sets `own_timeline` to the eight digits of the data's timeline.
find_own_timeline() {
  own_timeline=00000001
  for file in "$WAL"/*.history; do
    [ ! -s "$file" ] || own_timeline=${file##*/}
  done
  own_timeline=${own_timeline%.history}
}

# Runs after a promotion and before its confirmation, while the server archives nothing. It queues the segments that the
# old primary may not have archived, and records the promotion in the history file, where restores read it.
take_over_archive() {
  [ -n "$ARCHIVES_WAL" ] || return 0
  find_own_timeline
  own_history=$WAL/$own_timeline.history
  record="# promotion $((0x$own_timeline))"
  ! grep -q "^$record " "$own_history" || return 0
  set --
  while read -r ancestor ended _; do
    case $ancestor in '' | '#'*) continue ;; esac
    for file in "$WAL"/????????????????????????; do
      parse_segment "$file"
      # The segment in which a timeline ended is incomplete. The next timeline has a copy of it.
      if [ $((0x${segment%"$digits"} == ancestor && segment_start + (1 << 24) <= (0x${ended%/*} << 32) + 0x${ended#*/})) = 1 ]; then
        true >"$WAL/archive_status/$segment.ready" || return 1
        set -- "$@" "$WAL/archive_status/$segment.done"
      fi
    done
  done <"$own_history"
  rm -f "$@"
  promoted_at=$(admin -c 'select (extract(epoch from now()) * 1000)::bigint') || return 1
  echo "$record $promoted_at $action" >>"$own_history" && sync "$own_history" "$WAL/archive_status"
}

# archive_as SEGMENT NAME
archive_as() {
  if [ -n "${OPTIMUS_WAL:-}" ]; then
    cp "$WAL/$1" "$OPTIMUS_WAL/.$2" && sync "$OPTIMUS_WAL/.$2" && mv "$OPTIMUS_WAL/.$2" "$OPTIMUS_WAL/$2"
  else
    { [ "$1" = "$2" ] || ln -f "$WAL/$1" "$WAL/$2"; } && optimus wal push "$WAL/$2"
  fi || fail "it cannot archive the last WAL that it wrote as the primary; check the disk of the node's backups"
}

# Archives the last WAL of a former primary, before a rebuild discards it. Backups on this node have no other source.
archive_remaining_wal() {
  if [ -z "$ARCHIVES_WAL" ] || ! is_marked_primary; then return 0; fi
  if [ -e "$DATA/standby.signal" ] || [ -e "$VOLUME/rewinding" ]; then return 0; fi
  rm -f "$WAL"/*.unfinished-*
  find_own_timeline
  for file in "$WAL/$own_timeline"????????????????; do
    [ -e "$file" ] || continue
    parse_segment "$file"
    if [ -e "$WAL/archive_status/$segment.ready" ]; then
      archive_as "$segment" "$segment"
    # A recycled segment has an old position in its header.
    elif [ ! -e "$WAL/archive_status/$segment.done" ] && [ "$(od -An -j8 -N8 -tu8 "$file" | tr -d ' ')" = "$segment_start" ]; then
      archive_as "$segment" "$segment.unfinished-$(date +%s)000"
    fi
  done
  rm -f "$PRIMARY_FILE" "$WAL"/*.unfinished-*
}

# Makes restored data skip the timelines up to $timeline, which may be in the archive of another node.
skip_reserved_timelines() {
  recovery=$DATA/optimus_wal
  [ -e "$recovery/recovery.conf" ] || return 0
  number=$(sed -n "s/^recovery_target_timeline = '\(.*\)'/\1/p" "$recovery/recovery.conf")
  while [ "$number" -lt "$timeline" ]; do
    number=$((number + 1))
    : >>"$recovery/$(printf %08X "$number").history"
  done
  sync "$recovery"
}
