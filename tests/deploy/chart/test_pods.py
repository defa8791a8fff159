"""The image and the chart in real pods: `make test-pods`."""

from __future__ import annotations

import json
import re
from contextlib import contextmanager

import pytest

from scripts.render_manifests import DEPLOY
from tests.deploy.chart.cluster import IMAGE, running_cluster
from tests.deploy.chart.control_plane import DEADLINE_S, in_url
from tests.deploy.chart.counter import AGENT, Counter
from tests.docs.page import parts

# The holder of the lease prints its token. It ends with an error if it ever loses the lease. It needs the long
# grace period, because only that protects an agent whose last voter exits while it reattaches (docs/operate/scale.md).
HOLDER = """
import signal, sys, time, tenure
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with tenure.connect_sync(connect_timeout=300, ttl_ms=300_000, disconnect_grace_ms=300_000) as client:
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
    return {"image": IMAGE, "namespace": "team", "tenant": "team", "container": container, **more}


def new_token(cluster):
    return int(cluster.pod("billing-.*").exec("python3 -", "agent", given=ONCE).split()[1])


def documented(words):
    """Return the one block of commands in the Kubernetes guide that contains these words."""
    blocks = parts(DEPLOY.parent / "docs/operate/kubernetes.md")
    (block,) = (each.text for each in blocks if each.kind == "sh" and words in each.text)
    return block


@pytest.fixture
def cluster(tmp_path, request):
    with running_cluster(tmp_path, getattr(request, "param", "IPv4")) as cluster:
        yield cluster


@pytest.fixture
def counter(cluster):
    with Counter(cluster.plane.address) as counter:
        yield counter


def install_as_documented(cluster, counter):
    _build, *commands, forward = documented("docker build").replace("REGISTRY/", "").splitlines()
    assert "http://127.0.0.1:8322/#token=" in cluster.paste("\n".join(commands))
    cluster.plane.start_server(forward)
    cluster.until(lambda: cluster.plane.answers("http://127.0.0.1:8322/"))
    cluster.apply(tenants=["default", "team"], voters={"settings": PATIENT})
    cluster.rolled_out()
    billing = agent(AGENT)
    worker = agent("")
    billing["container"]["args"] = [counter.url]
    worker["container"]["command"] = ["tenure", "worker", "--job=other", "--", "true"]
    values = {"agents": {"billing": billing, "worker": worker}}
    (cluster.plane.folder / "agents.yaml").write_text(json.dumps(values))
    cluster.paste(documented("-f agents.yaml"))
    cluster.rolled_out("-n team deployment/worker")
    cluster.until(counter.ticks)


def test_no_effect_repeats_from_install_to_restore(cluster, counter):
    @contextmanager
    def phase(name):
        """Keep a run between its two effects during the block. It must then finish, and the schedule continue."""
        cluster.pod("tenure-0").exec(f"tenure job trigger order --tenant team --payload '\"{name}\"' --reason test")
        cluster.until(lambda: name in counter.waiting)
        yield
        ticks = counter.ticks()
        counter.released.add(name)
        cluster.until(lambda: f"{name}/second" in counter.effects and counter.ticks() >= ticks + 3)
        assert f"{name}/first" in counter.effects
        assert not counter.repeated()
        print(f"{name}: {len(counter.effects)} effects so far, none repeated")

    install_as_documented(cluster, counter)
    with phase("rolling-restart"):
        voters = cluster.pods(r"tenure-\d")
        cluster.kubectl("rollout restart statefulset/tenure")
        cluster.rolled_out()
        assert not set(voters) & set(cluster.pods(r"tenure-\d"))
    with phase("deleted-agent"):
        cluster.kubectl(f"-n team delete pod {cluster.pod('billing-.*').name} --grace-period=1")
    with phase("deleted-leader"):
        cluster.replace(cluster.leader())
    with phase("lost-volume"):
        leader = cluster.leader()
        leader.exec("touch /var/lib/tenure/old")
        cluster.kubectl(f"delete pvc data-{leader.name} --wait=false")
        cluster.replace(leader).exec("test ! -e /var/lib/tenure/old")
    with phase("restore"):
        cluster.paste(documented("backup save"))
        ticks = counter.ticks()
        cluster.until(lambda: counter.ticks() >= ticks + 3)  # effects that the backup does not know
        cluster.paste(documented("voters.restore=true"))
        cluster.rolled_out("statefulset/tenure2")
        restored = cluster.pod("tenure2-0")
        restored.exec("tenure job retry team/order --all --state held --nothing-since-backup --yes --reason checked")
        restored.exec("tenure resume --fleet --reason restored")


def test_plain_manifests_deploy_and_certificates_renew(cluster):
    cluster.kubectl(f"apply -f {DEPLOY}/kubernetes/tenure.yaml")
    cluster.kubectl(f"apply --dry-run=server -f {DEPLOY}/kubernetes")
    cluster.rolled_out()
    voters = cluster.pods(r"tenure-\d")
    first = cluster.pod("tenure-0")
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
    assert new_token(cluster) > int(held)
    assert f'"token":{held}' in "".join(cluster.pod("tenure-0").exec("tenure lease ls --tenant team --json").split())

    # The budget keeps the majority. If that is lost all the same, agents stay ready, and machines can be drained.
    cluster.kubectl("cordon -l kubernetes.io/hostname")
    cluster.until(lambda: "Success" in cluster.evict("tenure-2"))
    assert "disruption budget" in cluster.evict("tenure-1")
    cluster.kubectl("delete pod tenure-1 --wait=false")
    cluster.kubectl(f"wait pod/tenure-0 --for=condition=ready=false --timeout={DEADLINE_S}s")
    assert "Success" in cluster.evict("tenure-0")
    for pod in cluster.pods("billing-.*"):
        assert pod.ready
        for probe in ("startupProbe", "livenessProbe"):
            get = pod.spec["initContainers"][0][probe]["httpGet"]
            assert cluster.plane.answers(f"http://{in_url(pod.status['podIP'])}:{get['port']}{get['path']}")
    cluster.kubectl("uncordon -l kubernetes.io/hostname")
    cluster.rolled_out()
    assert new_token(cluster) > int(held)


@pytest.mark.parametrize("founders", [1, 3])
def test_voters_scale_up_and_down(cluster, founders):
    voters = {"founders": founders, "settings": PATIENT, "spread": {"hosts": "preferred"}}
    cluster.apply(voters=voters, agents={"billing": agent(HOLDER)})
    cluster.rolled_out()
    cluster.until(lambda: "token" in cluster.said("billing-.*"))
    first = cluster.pod("tenure-0")
    holder = cluster.pod("billing-.*")
    assert f"voters.founders must stay {founders}" in cluster.apply(voters={"founders": 5}, check=False)
    assert "clusterId must stay tenure" in cluster.apply(clusterId="other", check=False)
    notes = cluster.apply(voters={"resizeTo": founders + 2})
    printed = "\n".join(re.findall(r"kubectl .* -- tenure cluster .*", notes))
    cluster.paste(documented("voters.resizeTo=5") if founders == 3 else printed)
    cluster.rolled_out()
    assert (cluster.pod("tenure-0"), cluster.pod("billing-.*")) == (first, holder)

    # The agent's sidecar uses voters that were not there at its start.
    cluster.kubectl("cordon -l kubernetes.io/hostname")
    cluster.kubectl("delete pod tenure-0 --wait=false")
    cluster.until(lambda: not cluster.pods("tenure-0"))
    token = new_token(cluster)
    cluster.kubectl("uncordon -l kubernetes.io/hostname")
    cluster.rolled_out()

    for number in (founders + 1, founders):
        cluster.pod("tenure-0").exec(f"tenure cluster remove tenure-{number} --reason shrink")
    cluster.apply(voters={"resizeTo": 0})
    cluster.until(lambda: len(cluster.pods(r"tenure-\d")) == founders)
    assert new_token(cluster) > token
    assert cluster.pod(holder.name).ready


def test_backup_restores_into_new_helm_release(cluster):
    cluster.apply(voters={"founders": 1, "backups": {"enabled": True}}, agents={"billing": agent(HOLDER)})
    cluster.until(lambda: "token" in cluster.said("billing-.*"))
    old = cluster.pod("tenure-0")
    cluster.until(lambda: old.exec("find /var/backups/tenure -name '*.backup'"))
    old.exec("tenure job apply -f - --reason new", given=(DEPLOY.parent / "examples/jobs.yaml").read_text())
    backup = old.exec("tenure backup save - | base64")
    token = new_token(cluster)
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
    assert new_token(cluster) > token
