"""A Kubernetes node: a real kubelet, containerd and crun in namespaces of their own, on the control plane's bridge."""

from __future__ import annotations

import json
from pathlib import Path

import psutil

from tests.deploy.chart.control_plane import run
from tests.support.sidecars import ROOT

IMAGES = ROOT / "build/pods"
PREPARE = """
for path in /run /var/lib; do mount -t tmpfs none $path; done
mount --bind . /var/log
# crun rejects a mix of both cgroup versions.
if mountpoint -q /sys/fs/cgroup/unified; then umount /sys/fs/cgroup/unified; fi
# The kubelet insists on these values. It reads them from plain files, and the kernel keeps its own.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo ${setting#*=} > $file
  mount --bind $file /proc/sys/${setting%=*}
done
mount --make-rshared /
printf '#!/bin/sh\\nexec crun --cgroup-manager=disabled "$@"\\n' > /run/crun-without-cgroups
chmod +x /run/crun-without-cgroups
ip link add pods type bridge
ip link set eth0 up master pods
"""
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {BinaryName = "/run/crun-without-cgroups"}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "syncFrequency": "15s",  # how soon a changed Secret reaches its pods
    # The rest keeps the kubelet from managing the machine.
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "evictionHard": {"memory.available": "10Mi"},
    "failSwapOn": False,
    "featureGates": {"KubeletInUserNamespace": True},
    "imageGCHighThresholdPercent": 100,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "volumePluginDir": "/run/volume-plugins",
}


def start_machine(plane, number):
    """Start a node in its own zone. It stops with the control plane."""
    name = f"m{number}"
    address = plane.network.format(number, 1)
    folder = plane.folder / name
    write_settings(plane, folder, number)
    outer = psutil.Process(plane.spawn(name, Path(__file__).with_name("isolate.sh"), "catatonit", "-P").pid)
    plane.until(lambda: has_started_init(outer))
    (init,) = outer.children()
    inside = ("nsenter", f"--target={init.pid}", "--all", "env", f"--chdir={folder}")
    run(*f"ip link add {name} up master pods type veth peer name eth0 netns {init.pid}".split())
    plane.callback(run, "ip", "link", "delete", name)
    run(*inside, "sh", "-ec", PREPARE)
    run(*inside, "ip", "-batch", "-", given=plane.bridge_up(number))
    plane.spawn(f"{name}/containerd", *inside, "containerd", "--config=containerd.toml")
    plane.until(lambda: "Server:" in run(*inside, "ctr", "version", check=False))
    for image in ("pause.tar", "tenure.tar"):
        run(*inside, "ctr", "--namespace=k8s.io", "images", "import", IMAGES / image)
    plane.spawn(
        f"{name}/kubelet",
        *(*inside, "kubelet", "--config=kubelet.json", f"--kubeconfig={plane.config}", f"--node-ip={address}"),
        *(f"--hostname-override={name}", f"--node-labels=topology.kubernetes.io/zone=z{number}"),
    )


def has_started_init(outer):
    try:
        return [each.name() for each in outer.children()] == ["catatonit"]
    except psutil.NoSuchProcess:  # One of the script's own commands has just ended.
        return False


def write_settings(plane, folder, number):
    first = plane.network.format(number, 2)
    last = plane.network.format(number, 250)
    addresses = {"subnet": f"{plane.network.format(0, 0)}/{plane.prefix}", "rangeStart": first, "rangeEnd": last}
    bridge = {"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "ranges": [[addresses]]}}
    (folder / "cni").mkdir(parents=True)
    (folder / "cni/pods.conflist").write_text(json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}))
    (folder / "containerd.toml").write_text(CONTAINERD)
    (folder / "kubelet.json").write_text(json.dumps(KUBELET | {"clusterDNS": [plane.address]}))
