#!/bin/sh
# Prints what a container observes, without the values that differ between two containers under Docker Compose.
env | busybox sort | busybox sed 's/^/variable /'
for target in 127.0.0.1 my_store private; do
  busybox ping -c 1 -W 2 "$target" >/dev/null 2>&1 && echo "pings $target"
done
echo "user $(id -u) $(id -G) in $(pwd) on $(busybox hostname)"
busybox grep -E '^(CapBnd|NoNewPrivs)' /proc/self/status
echo "somaxconn $(cat /proc/sys/net/core/somaxconn)"
echo "process 1: $(cat /proc/1/comm)"
busybox grep 'pending signals' /proc/self/limits | busybox grep ' 1000 '
for dir in / /shared /declared /scratch /dev/shm; do
  [ -d "$dir" ] || continue
  echo "$dir: $(busybox awk -v dir="$dir" '$2 == dir { mode = substr($4, 1, 2) } END { print mode }' /proc/mounts)"
done
busybox df -k /dev/shm /scratch 2>/dev/null | busybox awk 'NR > 1 { print $6, $2 }'
for target in my_store:7000 the_store:7000 store.example.test:7000 private:7001 private:7002; do
  wget -q -O /dev/null "http://$target/mark" && echo "reaches $target"
  busybox nslookup -type=a "${target%:*}" 127.0.0.11 | busybox grep -q '^Name:' && echo "resolves ${target%:*}"
done
busybox awk '/fixed.example.test/ { print $1, $2 }' /etc/hosts
busybox grep '^nameserver' /etc/resolv.conf
for service in once retried; do
  [ ! -e "/shared/$service" ] || echo "$service ran $(busybox wc -l <"/shared/$service") times"
done
