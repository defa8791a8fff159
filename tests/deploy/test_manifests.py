"""The manifests in deploy/kubernetes fit each other, and give the sidecar what it takes. This needs no Helm."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

import msgspec
import pytest
import tenure
import yaml

from sidecar.certs_job import Plan
from sidecar.config.settings import Settings
from sidecar.config.values import split_address
from sidecar.server import sizing
from tests.deploy.test_example_manifests import ROOT, all_agree, settings
from tests.server.test_sizing import count_keys

OF_THE_POD = ("metadata.name", "metadata.annotations['batch.kubernetes.io/job-completion-index']")
VOTERS, AGENTS, BATCH = (
    list(yaml.safe_load_all((ROOT / "deploy" / "kubernetes" / f"{name}.yaml").read_text()))
    for name in ("tenure", "agents", "batch")
)


def of_kind(objects, kind):
    return [each for each in objects if each["kind"] == kind]


def one(objects, kind):
    """The spec of the only object of this kind."""
    (found,) = of_kind(objects, kind)
    return found["spec"]


def plan():
    (container,) = one(VOTERS, "Job")["template"]["spec"]["containers"]
    return msgspec.json.decode(container["args"][0], type=Plan)


def environment(container, pod=""):
    """As Kubernetes makes it: the pod's own name or number, and $(NAME) for what comes before."""
    made = {}
    for entry in container["env"]:
        if "valueFrom" in entry:
            assert entry["valueFrom"]["fieldRef"]["fieldPath"] in OF_THE_POD
            made[entry["name"]] = pod
        else:
            assert isinstance(entry["value"], str), f"{entry['name']} needs quotes"
            made[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: made[match[1]], entry["value"])
    return made


def settings_of(objects, kind, pod="", secret=("ca.crt", "tls.crt", "tls.key")):
    """Return the settings of the container "tenure". Each volume becomes a directory of the same name."""
    workload = one(objects, kind)
    spec = workload["template"]["spec"]
    (container,) = (each for each in spec.get("initContainers", []) + spec["containers"] if each["name"] == "tenure")
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    volumes = spec["volumes"] + [claim["metadata"] for claim in workload.get("volumeClaimTemplates", [])]
    assert set(mounts.values()) <= {volume["name"] for volume in volumes}
    maps = {each["metadata"]["name"]: each["data"] for each in of_kind(objects, "ConfigMap")}
    with tempfile.TemporaryDirectory(prefix="t-") as folder:
        for volume in volumes:
            Path(folder, volume["name"]).mkdir()
            files = dict.fromkeys(secret, "") if "secret" in volume or volume["name"] == "tls" else {}
            for name, text in (maps[volume["configMap"]["name"]] if "configMap" in volume else files).items():
                Path(folder, volume["name"], name).write_text(text)
        return settings(environment(container, pod), mounts, Path(folder), pytest.MonkeyPatch())


def probes(container):
    return {key: probe["httpGet"] for key, probe in container.items() if key.endswith("Probe")}


def shares_only_the_socket(pod, found):
    agent = pod["containers"][-1]
    (shared,) = agent["volumeMounts"]
    assert environment(agent)["TENURE_ADDRESS"] == f"unix:{shared['mountPath']}/tenure.sock"
    assert Path(found.agent_socket).parts[-2:] == (shared["name"], "tenure.sock") and not found.socket
    assert found.socket_mode == 0o660 and pod["securityContext"]["fsGroup"]


def test_voter_manifest_matches_sidecar_settings():
    service = one(VOTERS, "Service")
    replicated = one(VOTERS, "StatefulSet")
    pod = replicated["template"]["spec"]
    (voter,) = pod["containers"]
    assert voter["image"] == f"tenure:{tenure.__version__}"

    # They start together, and find each other before they are ready.
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    assert replicated["serviceName"] == of_kind(VOTERS, "Service")[0]["metadata"]["name"]
    assert service["selector"] == replicated["selector"]["matchLabels"]
    assert service["selector"].items() <= replicated["template"]["metadata"]["labels"].items()
    assert replicated["podManagementPolicy"] == "Parallel"

    nodes = [f"tenure-{number}" for number in range(replicated["replicas"])]
    found = {node: settings_of(VOTERS, "StatefulSet", node) for node in nodes}
    all_agree(found)
    first = found["tenure-0"]
    assert first.peers["tenure-0"] == f"tenure-0.{replicated['serviceName']}.tenure.svc.cluster.local:7070"
    assert first.data_dir.name == "data" and Path(first.operator_socket).parent == first.data_dir
    assert first.drain_timeout_ms < 1_000 * pod["terminationGracePeriodSeconds"]

    ports = {port["name"]: port["containerPort"] for port in voter["ports"]}
    assert ports == {port["name"]: port["port"] for port in service["ports"]}
    listens = {"peers": first.peer_bind, "tls-grpc": first.grpc_listen, "http": first.http_listen}
    assert listens == {name: f"[::]:{port}" for name, port in ports.items()}
    alive, ready = ({"path": path, "port": "http"} for path in ("/healthz", "/readyz"))
    assert probes(voter) == {"startupProbe": alive, "livenessProbe": alive, "readinessProbe": ready}


def test_voter_has_1_gib_and_a_volume_for_ten_million_keys():
    replicated = one(VOTERS, "StatefulSet")
    resources = replicated["template"]["spec"]["containers"][0]["resources"]
    assert resources["requests"]["memory"] == resources["limits"]["memory"] == "1Gi"
    disk = replicated["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"]
    disk_bytes = int(disk.removesuffix("Gi")) << 30
    assert disk_bytes > sizing.disk_needed(Settings().limits)
    assert count_keys(disk_bytes * 9 // 10) > 10_000_000  # The file system keeps a part.


def test_agent_manifest_matches_relay_settings():
    pod = one(AGENTS, "Deployment")["template"]["spec"]
    found = settings_of(AGENTS, "Deployment")
    (sidecar,) = pod["initContainers"]
    assert sidecar["restartPolicy"] == "Always"
    assert found.drain_timeout_ms < 1_000 * pod["terminationGracePeriodSeconds"]
    ports = {kind: probe["port"] for kind, probe in probes(sidecar).items()}
    assert ports == dict.fromkeys(("startupProbe", "livenessProbe"), split_address(found.http_listen)[1])
    *voters, agents = plan().holders
    assert set(found.join) == {f"{host}:7071" for voter in voters for host in voter.hosts if host != "localhost"}
    assert pod["volumes"][-1]["secret"]["secretName"] == agents.secret
    shares_only_the_socket(pod, found)


def test_batch_manifest_configures_a_self_stopping_cluster():
    service = one(BATCH, "Service")
    job = one(BATCH, "Job")
    pod = job["template"]["spec"]
    assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
    assert service["selector"] == job["template"]["metadata"]["labels"]
    assert {each["metadata"]["name"] for each in BATCH} == {pod["subdomain"]} == {"batch"}
    assert (job["completionMode"], job["parallelism"]) == ("Indexed", job["completions"])
    # A container that fails starts again. The sidecar, which ends well, does not.
    assert pod["restartPolicy"] == "OnFailure"

    found = {
        f"batch-{number}": settings_of(BATCH, "Job", number, ("ca.pem", f"batch-{number}.pem", f"batch-{number}.key"))
        for number in map(str, range(job["completions"]))
    }
    all_agree(found)
    first = found["batch-0"]
    assert first.peers["batch-0"] == "batch-0.batch:7070" and first.exit_after_clients_ms > 0
    shares_only_the_socket(pod, first)
