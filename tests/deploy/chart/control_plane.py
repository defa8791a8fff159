"""A real API server, controller manager and scheduler, in the namespaces that `make test-chart-live` creates."""

from __future__ import annotations

import json
import secrets
import socket
import ssl
import subprocess
import urllib.request
from contextlib import ExitStack, suppress

from sidecar.tls.issue import write_certificates
from tests.support.waiting import wait_until

DEADLINE_S = 300
# How addresses begin, the length of their prefix, and the range for Services.
NETWORKS = {"IPv4": ("10.77.0.", 24, "10.78.0.0/24"), "IPv6": ("fd77::", 64, "fd78::/112")}
MACHINES, ZONES, VOLUMES = 6, 3, 24


def run(*command, check=True, given=None):
    """Standard output. Without ``check``, standard error follows."""
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False)
    assert not (check and done.returncode), f"{command[-8:]}: {done.stdout}{done.stderr}"
    return done.stdout if check else done.stdout + done.stderr


def in_url(address):
    return f"[{address}]" if ":" in address else address


class ControlPlane(ExitStack):
    def __init__(self, folder, family):
        super().__init__()
        self.folder, self.token, self.config = folder, secrets.token_hex(), folder / "kubeconfig"
        self.network, self.prefix, self.services = NETWORKS[family]
        self.address = f"{self.network}1"
        self.url = f"https://{in_url(self.address)}:6443"
        write_certificates(folder, "kubernetes", {"api": [self.address]})
        trusted = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=folder / "ca.pem"))
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}), trusted)

    def start(self):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "run this with: make test-chart-live"
        run("ip", "link", "add", "pods", "address", "02:77:00:00:00:01", "type", "bridge")
        self.callback(run, "ip", "link", "delete", "pods")
        run("ip", "-batch", "-", given=self.link_up("pods", self.address))
        (self.folder / "tokens").write_text(f"{self.token},admin,1,system:masters\n")
        self.kubectl(f"config set-cluster test --server={self.url} --certificate-authority={self.folder}/ca.pem")
        self.kubectl(f"config set-credentials test --token={self.token}")
        self.kubectl("config set-context test --cluster=test --user=test --namespace=tenure")
        self.kubectl("config use-context test")
        self.spawn("etcd --data-dir=etcd")
        self.spawn(
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address={self.address} "
            f"--advertise-address={self.address} --service-cluster-ip-range={self.services} --tls-cert-file=api.pem "
            "--tls-private-key-file=api.key --token-auth-file=tokens --authorization-mode=RBAC "
            "--service-account-issuer=test --service-account-key-file=api.pem "
            "--service-account-signing-key-file=api.key --disable-admission-plugins=TaintNodesByCondition"
        )
        wait_until(lambda: self.answers(f"{self.url}/readyz"), DEADLINE_S, f"the API server, see {self.folder}")
        alone = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        self.spawn(f"kube-controller-manager {alone} --root-ca-file=ca.pem --controllers=*,-nodelifecycle")
        self.spawn(f"kube-scheduler {alone}")
        for number in range(MACHINES):
            labels = {"kubernetes.io/hostname": f"m{number}", "topology.kubernetes.io/zone": f"z{number % ZONES}"}
            status = {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "100"}}
            self.call("POST", "nodes", {"metadata": {"name": f"m{number}", "labels": labels}, "status": status})
        for number in range(VOLUMES):
            spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
            self.call("POST", "persistentvolumes", {"metadata": {"name": f"v{number}"}, "spec": spec})

    def link_up(self, link, address):
        at_once = "nodad" if ":" in address else ""
        return f"link set lo up\nlink set {link} up\naddress add {address}/{self.prefix} dev {link} {at_once}\n"

    def spawn(self, command):
        log = self.enter_context((self.folder / f"{command.split()[0]}.log").open("ab"))
        process = subprocess.Popen(command.split(), cwd=self.folder, stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def answers(self, url):
        with suppress(OSError), self.http.open(url, timeout=5):
            return True
        return False

    def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1/{path}", data, headers, method=method)
        with self.http.open(request, timeout=DEADLINE_S) as response:
            return json.load(response)

    def kubectl(self, words, **options):
        private = (f"--kubeconfig={self.config}", f"--cache-dir={self.folder}/cache")
        return run("kubectl", *private, *words.split(), **options)

    def helm(self, words, **options):
        return run("helm", f"--kubeconfig={self.config}", *words.split(), **options)
