#!/usr/bin/env bash
# isolate.sh COMMAND...: run the command as PID 1 of new mount, network, PID, UTS and IPC namespaces, in which the
# machine's cgroups and kernel settings are read-only. If any step fails, the command does not run.
# When it exits, the kernel removes all its processes, mounts and network links.
set -euo pipefail

inside() {
  # The network settings belong to the new namespace, and stay writable.
  mount --bind /proc/sys/net /proc/sys/net
  mount --rbind /proc/sys /proc/sys
  for path in /proc/sys $(findmnt --submounts --list --noheadings --output TARGET /sys); do
    mount -o remount,bind,ro "$path"
  done
  ip link set lo up
  exec "$@"
}

OUTER_NAMESPACES=$(readlink /proc/self/ns/{mnt,net,pid,uts,ipc})
export OUTER_NAMESPACES
exec unshare --mount --net --pid --uts --ipc --propagation private --kill-child --mount-proc \
  bash -euc "$(declare -f inside); inside \"\$@\"" isolate "$@"
