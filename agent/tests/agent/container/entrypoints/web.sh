#!/bin/sh
# Takes the steps of the official nginx image: it binds port 80 as root, and serves the image's pages as another user.
set -e
mkdir -p /var/cache/web
chown web /var/cache/web
httpd -p 80 -u web -h /srv/html
trap 'exit 3' QUIT
trap 'exit 15' TERM
echo up
while :; do usleep 50000; done
