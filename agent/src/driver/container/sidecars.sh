# Runs what belongs before and beside the program of a container, then becomes that program.
# Arguments: KIND COUNT WORDS..., again and again; `run` comes last.
# What is asked of it while it runs something before: that is ended, and so is the container.
child='' asked=''
for signal in HUP INT QUIT TERM USR1 USR2; do
  trap 'asked=1; [ -z "$child" ] || kill "$child" 2>/dev/null' "$signal"
done
step() {
  "$@" &
  child=$!
  # A signal ends the wait, not the child.
  while :; do wait "$child"; code=$?; kill -0 "$child" 2>/dev/null || break; done
  child=
  [ -z "$asked" ] || exit 143
  return "$code"
}
failed() { echo "optimus: \`before\` command \`$*\` failed" >&2; exit "$code"; }
beside() {
  trap - HUP INT QUIT TERM USR1 USR2
  while :; do "$@"; sleep 1; done
}
while [ "$1" != run ]; do
  kind=$1 count=$2 n=0 words=
  shift 2
  # The words stay in their places: only their numbers are written here.
  while [ "$n" -lt "$count" ]; do n=$((n + 1)); words="$words \"\${$n}\""; done
  case $kind in
    beside) eval "beside $words &" ;;
    ready) until eval "step $words"; do sleep 0.1 2>/dev/null || sleep 1; done ;;
    before) eval "step $words || failed $words" ;;
  esac
  shift "$count"
done
shift 2
exec "$@"
