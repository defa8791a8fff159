#!/bin/sh
# The entry point under Compose. It takes the arguments of `tenure`.
#
# After status 2 (wrong settings) or 3 (a store that this node must not use), starting again does not help, and may do
# harm. Docker's restart policies cannot exempt a status, and `on-failure` leaves a node down after an orderly reboot.
# So the container stays up without a sidecar, and fails its health check.
[ "$1" = serve ] || exec tenure "$@"

signals=0
forwarded=0
trap 'signals=$((signals + 1))' TERM INT HUP
tenure "$@" &
sidecar=$!
# A signal interrupts `wait`, but the sidecar still has to drain.
while :; do
  if [ "$forwarded" != "$signals" ]; then
    forwarded=$signals
    kill -TERM "$sidecar" 2>/dev/null
  fi
  wait "$sidecar"
  status=$?
  [ "$forwarded" = "$signals" ] && break
done
[ "$status" = 2 ] || [ "$status" = 3 ] || exit "$status"

sleep infinity &
trap 'kill -KILL $!' EXIT
trap 'exit "$status"' TERM INT HUP
[ "$signals" = 0 ] || exit "$status"
echo "The sidecar exited with status $status and stays down. Fix the cause above, then restart this container." >&2
wait
