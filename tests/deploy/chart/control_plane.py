"""A real API server, controller manager, scheduler and CoreDNS, in the namespaces that `make test-pods` creates."""

from __future__ import annotations

import json
import os
import secrets
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

from sidecar.tls.issue import write_certificates

DEADLINE_S = 300
POLL_S = 0.5
# The address of a machine's host, the prefix length of the one link, and the range for Services.
# The API server listens on its own Service's address, so pods need neither a route nor kube-proxy.
NETWORKS = {"IPv4": ("10.77.{}.{}", 16, "10.77.0.0/24"), "IPv6": ("fd77::{}:{}", 64, "fd77::/112")}
VOLUMES = 16
# Answers live as long as in a cluster made by kubeadm.
COREFILE = """
.:53 {
  errors
  kubernetes cluster.local {
    kubeconfig kubeconfig test
    ttl 30
  }
  cache 30
}
"""


def run(*command, check=True, given=None, **options):
    """Standard output. Without ``check``, standard error follows."""
    done = subprocess.run(
        command, input=given, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False, **options
    )
    assert not (check and done.returncode), f"{command[-8:]}: {done.stdout}{done.stderr}"
    return done.stdout if check else done.stdout + done.stderr


def in_url(address):
    return f"[{address}]" if ":" in address else address


def is_isolated():
    """Return whether this process has what isolate.sh provides."""
    outer = set(os.environ.get("OUTER_NAMESPACES", "").split())
    own = {str(Path("/proc/self/ns", kind).readlink()) for kind in ("mnt", "net", "pid", "uts", "ipc")}
    protected = ("/proc/sys/kernel", "/proc/sys/vm", "/sys/fs/cgroup", *Path("/sys/fs/cgroup").iterdir())
    return (
        len(outer - own) == len(own)
        and [name for _, name in socket.if_nameindex()] == ["lo"]
        and all(os.statvfs(path).f_flag & os.ST_RDONLY for path in protected)
    )


class ControlPlane(ExitStack):
    def __init__(self, folder, family):
        super().__init__()
        self.folder = folder
        self.token = secrets.token_hex()
        self.config = folder / "kubeconfig"
        self.network, self.prefix, self.services = NETWORKS[family]
        self.address = self.network.format(0, 1)
        path = f"{sys.prefix}/bin:{os.environ['PATH']}"
        self.environment = {"PATH": path, "HOME": str(folder), "KUBECONFIG": str(self.config)}
        self.url = f"https://{in_url(self.address)}"
        write_certificates(folder, "kubernetes", {"api": [self.address]})
        trusted = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=folder / "ca.pem"))
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}), trusted)

    def start(self):
        if not is_isolated():
            raise RuntimeError("a kubelet would change this machine outside private namespaces; run: make test-pods")
        run("ip", "link", "add", "pods", "type", "bridge")
        self.callback(run, "ip", "link", "delete", "pods")
        run("ip", "-batch", "-", given=self.bridge_up(0))
        (self.folder / "tokens").write_text(f"{self.token},admin,1,system:masters\n")
        self.kubectl(f"config set-cluster test --server={self.url} --certificate-authority={self.folder}/ca.pem")
        self.kubectl(f"config set-credentials test --token={self.token}")
        self.kubectl("config set-context test --cluster=test --user=test --namespace=tenure")
        self.kubectl("config use-context test")
        self.start_server("etcd --data-dir=etcd --unsafe-no-fsync")
        self.start_server(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address={self.address} --secure-port=443 "
            f"--advertise-address={self.address} --service-cluster-ip-range={self.services} --tls-cert-file=api.pem "
            "--tls-private-key-file=api.key --token-auth-file=tokens --authorization-mode=RBAC "
            "--service-account-issuer=test --service-account-key-file=api.pem "
            "--service-account-signing-key-file=api.key --kubelet-preferred-address-types=InternalIP"
        )
        self.until(lambda: self.answers(f"{self.url}/readyz"))
        alone = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        self.start_server(f"kube-controller-manager {alone} --root-ca-file=ca.pem")
        self.start_server(f"kube-scheduler {alone}")
        (self.folder / "Corefile").write_text(COREFILE)
        self.start_server("coredns")
        for number in range(VOLUMES):
            self.add_volume(f"v{number}")

    def add_volume(self, name):
        """Offer an empty directory of root's that any machine can mount, like a network disk."""
        (self.folder / name).mkdir()
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {
            "capacity": {"storage": "25Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(self.folder / name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
        }
        self.call("POST", "persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def bridge_up(self, machine):
        """Return commands for `ip`. Without a fixed MAC address, a bridge changes it as pods come and go."""
        address = self.network.format(machine, 1)
        return (
            f"link set pods up address 02:77:00:00:00:{machine:02}\n"
            f"address add {address}/{self.prefix} dev pods {'nodad' if ':' in address else ''}\n"
        )

    def start_server(self, words):
        self.spawn(words.split()[0], *words.split())

    def spawn(self, name, *command):
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)
        return process

    def until(self, condition):
        """Return the condition's first true value. `wait_until` polls so often that it would starve the cluster."""
        deadline = time.monotonic() + DEADLINE_S
        while not (value := condition()):
            assert time.monotonic() < deadline, f"not within {DEADLINE_S} s; the logs are in {self.folder}"
            time.sleep(POLL_S)
        return value

    def answers(self, url):
        with suppress(OSError), self.http.open(url, timeout=5):
            return True
        return False

    def call(self, method, path, body=None):
        return json.loads(self.request(method, path, body))

    def request(self, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", data, headers, method=method)
        with self.http.open(request, timeout=DEADLINE_S) as response:
            return response.read().decode()

    def run(self, *command, **options):
        return run(*command, cwd=self.folder, env=self.environment, **options)

    def kubectl(self, words, *more, **options):
        return self.run("kubectl", *words.split(), *more, **options)

    def helm(self, words, **options):
        return self.run("helm", *words.split(), **options)
