"""The steps of docs/operate/kubernetes.md, with a real control plane and real processes: `make test-chart-live`."""

from __future__ import annotations

import json
import re

import pytest

from scripts.render_manifests import CHART, DEPLOY
from tests.deploy.chart.control_plane import DEADLINE_S, ControlPlane
from tests.deploy.chart.kubelet import Kubelet
from tests.support.waiting import wait_until

# The holder of the lease prints its token. It ends with an error if it ever loses the lease.
HOLDER = """
import signal, sys, time, tenure
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with tenure.connect_sync(connect_timeout=300, ttl_ms=60_000) as client:
    print("connected")
    with client.lease("one", wait=3600) as lease:
        print("token", lease.token)
        while lease.valid:
            time.sleep(0.2)
        sys.exit("lost")
"""
ONCE = """
import tenure
with tenure.connect_sync(connect_timeout=300) as client, client.lease("once", wait=300) as lease:
    print("token", lease.token)
"""
PATIENT = {"election_min_ms": 3_000, "election_max_ms": 5_000}


def agent(program, **more):
    user = {"runAsUser": 1234, "runAsNonRoot": True}
    container = {"command": ["python3", "-c", program], "securityContext": user}
    return {"image": "agent", "namespace": "team", "tenant": "team", "container": container, **more}


class Cluster:
    def __init__(self, plane, kubelet):
        self.plane, self.kubectl, self.pods = plane, plane.kubectl, kubelet.named

    def apply(self, release="tenure", check=True, **values):
        words = f"upgrade --install {release} {CHART} --reuse-values --values=-"
        return self.plane.helm(words, given=json.dumps(values), check=check)

    def rolled_out(self, what="statefulset/tenure"):
        self.kubectl(f"rollout status {what} --timeout={DEADLINE_S}s")

    def pod(self, name):
        self.until(lambda: self.pods(name))
        return self.pods(name)[0]

    def until(self, condition):
        wait_until(condition, DEADLINE_S, f"the logs are in {self.plane.folder}")

    def said(self, pods, container="agent"):
        return "".join(pod.log(container) for pod in self.pods(pods))

    def new_token(self, pods):
        return int(self.pod(pods).exec("python3 -", "agent", given=ONCE).split()[1])

    def evict(self, name):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        path = f"/api/v1/namespaces/tenure/pods/{name}/eviction"
        return self.kubectl(f"create --raw={path} -f -", given=eviction, check=False)


@pytest.fixture
def cluster(tmp_path, request):
    with ControlPlane(tmp_path, getattr(request, "param", "IPv4")) as plane:
        plane.start()
        for name in ("tenure", "team"):
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            plane.call("POST", "namespaces", {"metadata": {"name": name, "labels": labels}})
        with Kubelet(plane) as kubelet:
            yield Cluster(plane, kubelet)


def test_plain_manifests_deploy_and_certificates_renew(cluster):
    cluster.kubectl(f"apply -f {DEPLOY}/kubernetes/tenure.yaml")
    cluster.kubectl(f"apply --dry-run=server -f {DEPLOY}/kubernetes")
    cluster.rolled_out()
    voters, first = cluster.pods(r"tenure-\d"), cluster.pod("tenure-0")
    machines = [cluster.plane.call("GET", f"nodes/{pod.spec['nodeName']}") for pod in voters]
    assert len({each["metadata"]["labels"]["topology.kubernetes.io/zone"] for each in machines}) == 3
    assert "ready" in first.exec("tenure status")
    assert "http://127.0.0.1:8322/#token=" in first.exec("tenure dashboard")
    assert first.exec("find /etc/tenure -name '*.key'") == "/etc/tenure/tls/tls.key\n"

    cluster.kubectl(f"apply -f {DEPLOY}/kubernetes/tenure.yaml")
    cluster.kubectl('patch secret tenure-0-tls -p {"data":null}')
    cluster.kubectl("create job now --from=cronjob/tenure-certs")
    cluster.kubectl(f"wait job/now --for=condition=complete --timeout={DEADLINE_S}s")
    assert re.findall(r"(\S+): written", cluster.said("now-.*", "certs")) == ["tenure/tenure-0-tls"]
    cluster.until(lambda: "certificates were renewed" in first.log("tenure"))


@pytest.mark.parametrize("cluster", ["IPv4", "IPv6"], indirect=True)
def test_agents_scale_and_outlive_their_voters(cluster):
    cluster.apply(voters={"settings": PATIENT}, agents={"billing": agent(HOLDER), "batch": agent(ONCE, kind="Job")})
    cluster.rolled_out()
    cluster.kubectl(f"-n team wait job/batch --for=condition=complete --timeout={DEADLINE_S}s")
    voters = cluster.pods(r"tenure-\d")
    cluster.kubectl("-n team scale deployment/billing --replicas=10")
    cluster.until(lambda: cluster.said("billing-.*").count("connected") == 10)
    cluster.kubectl("-n team scale deployment/billing --replicas=2")
    cluster.kubectl("-n team rollout restart deployment/billing")
    cluster.rolled_out("-n team deployment/billing")
    cluster.until(lambda: len(cluster.pods("billing-.*")) == 2 == cluster.said("billing-.*").count("connected"))
    cluster.until(lambda: "token" in cluster.said("billing-.*"))
    assert cluster.pods(r"tenure-\d") == voters

    # Every voter is replaced and gets a new address. The lease stays where it is.
    (held,) = re.findall(r"token (\d+)", cluster.said("billing-.*"))
    cluster.apply(voters={"settings": {"limits_job_bytes_max": 100_000_000}})
    cluster.rolled_out()
    assert not set(voters) & set(cluster.pods(r"tenure-\d"))
    assert cluster.new_token("billing-.*") > int(held)
    assert f'"token":{held}' in "".join(cluster.pod("tenure-0").exec("tenure lease ls --tenant team --json").split())

    # The budget keeps the majority. If that is lost all the same, agents stay ready, and machines can be drained.
    cluster.kubectl("cordon -l kubernetes.io/hostname")
    cluster.until(lambda: "Success" in cluster.evict("tenure-2"))
    assert "disruption budget" in cluster.evict("tenure-1")
    cluster.kubectl("delete pod tenure-1 --wait=false")
    cluster.kubectl(f"wait pod/tenure-0 --for=condition=ready=false --timeout={DEADLINE_S}s")
    assert "Success" in cluster.evict("tenure-0")
    for pod in cluster.pods("billing-.*"):
        assert pod.status == ("Running", True)
        assert all(pod.passes(pod.containers["tenure"], probe) for probe in ("startupProbe", "livenessProbe"))
    cluster.kubectl("uncordon -l kubernetes.io/hostname")
    cluster.rolled_out()
    assert cluster.new_token("billing-.*") > int(held)


@pytest.mark.parametrize("founders", [1, 3])
def test_voters_scale_up_and_down(cluster, founders):
    cluster.apply(voters={"founders": founders, "settings": PATIENT}, agents={"billing": agent(HOLDER)})
    cluster.rolled_out()
    cluster.until(lambda: "token" in cluster.said("billing-.*"))
    first, holder = cluster.pod("tenure-0"), cluster.pod("billing-.*")
    assert f"voters.founders must stay {founders}" in cluster.apply(voters={"founders": 5}, check=False)
    assert "clusterId must stay tenure" in cluster.apply(clusterId="other", check=False)
    notes = cluster.apply(voters={"resizeTo": founders + 2})
    for command in re.findall(r"-- (tenure cluster .*)", notes):
        first.exec(command)
    cluster.rolled_out()
    assert (cluster.pod("tenure-0"), cluster.pod("billing-.*")) == (first, holder)

    # The agent's sidecar uses voters that were not there at its start.
    cluster.kubectl("cordon -l kubernetes.io/hostname")
    cluster.kubectl("delete pod tenure-0 --wait=false")
    cluster.until(lambda: not cluster.pods("tenure-0"))
    token = cluster.new_token("billing-.*")
    cluster.kubectl("uncordon -l kubernetes.io/hostname")
    cluster.rolled_out()

    for number in (founders + 1, founders):
        cluster.pod("tenure-0").exec(f"tenure cluster remove tenure-{number} --reason shrink")
    cluster.apply(voters={"resizeTo": 0})
    cluster.until(lambda: len(cluster.pods(r"tenure-\d")) == founders)
    assert cluster.new_token("billing-.*") > token and holder.status == ("Running", True)


def test_backup_restores_into_new_helm_release(cluster):
    cluster.apply(voters={"founders": 1, "backups": {"enabled": True}}, agents={"billing": agent(HOLDER)})
    cluster.until(lambda: "token" in cluster.said("billing-.*"))
    old = cluster.pod("tenure-0")
    cluster.until(lambda: list(old.volume("backups").glob("*.backup")))
    old.exec(f"tenure job apply -f {DEPLOY.parent}/examples/jobs.yaml --reason new")
    backup = old.exec("tenure backup save - | base64")
    token = cluster.new_token("billing-.*")
    cluster.plane.helm("uninstall tenure")
    cluster.until(lambda: not cluster.pods(".*"))

    cluster.apply("tenure2", voters={"restore": True, "settings": PATIENT}, agents={"billing": agent(HOLDER)})
    cluster.until(lambda: sum("No such file" in pod.log("restore") for pod in cluster.pods(r"tenure2-\d")) == 3)
    for pod in cluster.pods(r"tenure2-\d"):
        pod.exec("base64 -d > /restore/backup", "restore", given=backup)
    cluster.rolled_out("statefulset/tenure2")
    cluster.kubectl("delete pod tenure2-1 --wait=false")  # it comes back without the file
    cluster.until(lambda: "already has data" in cluster.said("tenure2-1", "restore"))
    cluster.rolled_out("statefulset/tenure2")
    cluster.apply("tenure2", voters={"restore": False})
    cluster.rolled_out("statefulset/tenure2")
    assert "restored from a backup" in cluster.pod("tenure2-0").exec("tenure switch ls")
    assert cluster.new_token("billing-.*") > token
