#!/bin/sh
# Takes the steps of the official postgres, mysql and redis images. As root, it gives $DATA (and no directory above it)
# to the database user, and then runs again as that user.
set -e
mkdir -p "$DATA"
if [ "$(id -u)" = 0 ]; then
  busybox find "$DATA" ! -user db -exec chown db {} +
  chmod 700 "$DATA"
  exec busybox start-stop-daemon --start --name none --chuid db --startas "$0"
fi
echo started >> "$DATA/starts"
trap 'exit 2' INT
trap 'exit 15' TERM
echo "up as $(id -u), start $(wc -l < "$DATA/starts")"
while :; do usleep 50000; done
