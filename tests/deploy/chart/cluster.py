"""A Kubernetes cluster of three machines, as an operator sees it through kubectl and Helm."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.error import HTTPError

from tenure.version import __version__

from scripts.render_manifests import CHART, DEPLOY
from tests.deploy.chart.control_plane import DEADLINE_S, ControlPlane
from tests.deploy.chart.machine import start_machine

IMAGE = f"tenure:{__version__}"


@dataclass(frozen=True)
class Pod:
    """A pod at the time of a listing. A replacement of the same name is not equal to it."""

    uid: str
    name: str
    namespace: str
    plane: ControlPlane = field(compare=False, repr=False)
    spec: dict = field(compare=False, repr=False)
    status: dict = field(compare=False, repr=False)

    @property
    def ready(self):
        return any((each["type"], each["status"]) == ("Ready", "True") for each in self.status.get("conditions", []))

    def exec(self, words, container="tenure", given=""):
        return self.plane.kubectl(
            f"-n {self.namespace} exec -i {self.name} -c {container} -- sh -c", words, given=given
        )

    def log(self, container, previous=False):
        path = f"namespaces/{self.namespace}/pods/{self.name}/log?container={container}&previous={previous}"
        try:
            return self.plane.request("GET", path)
        except HTTPError as error:  # the container has not started, or is gone
            error.close()
            return ""


class Cluster:
    def __init__(self, plane):
        self.plane = plane
        self.kubectl = plane.kubectl
        self.until = plane.until

    def apply(self, release="tenure", check=True, **values):
        words = f"upgrade --install {release} {CHART} --reuse-values --values=-"
        return self.plane.helm(words, given=json.dumps(values), check=check)

    def paste(self, commands):
        return self.plane.run("sh", "-ec", commands)

    def rolled_out(self, what="statefulset/tenure"):
        self.kubectl(f"rollout status {what} --timeout={DEADLINE_S}s")
        self.pods(".*")

    def pods(self, pattern):
        """List the scheduled pods of these names. Fail if any container has crashed, which a restart would hide."""
        found = [
            Pod(
                *(each["metadata"][key] for key in ("uid", "name", "namespace")),
                self.plane,
                each["spec"],
                each["status"],
            )
            for each in self.plane.call("GET", "pods?fieldSelector=spec.nodeName!=")["items"]
        ]
        for pod in found:
            for each in pod.status.get("initContainerStatuses", []) + pod.status.get("containerStatuses", []):
                crashed = each["restartCount"]
                assert not crashed, f"{pod.name} crashed: {each}\n{pod.log(each['name'], previous=True)}"
        return [pod for pod in found if re.fullmatch(pattern, pod.name)]

    def pod(self, pattern):
        """Wait for a running pod of this name."""
        return self.until(lambda: [pod for pod in self.pods(pattern) if pod.status["phase"] == "Running"])[0]

    def leader(self):
        return self.pod(self.until(lambda: json.loads(self.pod("tenure-0").exec("tenure status --json"))["leader_id"]))

    def said(self, pods, container="agent"):
        return "".join(pod.log(container) for pod in self.pods(pods))

    def replace(self, voter):
        """Delete a voter's pod, and return its successor when that is ready."""
        self.kubectl(f"delete pod {voter.name} --grace-period=1 --wait=false")
        return self.until(lambda: [pod for pod in self.pods(voter.name) if pod != voter and pod.ready])[0]

    def evict(self, name):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        path = f"/api/v1/namespaces/tenure/pods/{name}/eviction"
        return self.kubectl(f"create --raw={path} -f -", given=eviction, check=False)


@contextmanager
def running_cluster(folder, family):
    (folder / "deploy").symlink_to(DEPLOY)  # documented commands run in a checkout
    with ControlPlane(folder, family) as plane:
        plane.start()
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda number: start_machine(plane, number), (1, 2, 3)))
        for name in ("tenure", "team"):
            labels = {"pod-security.kubernetes.io/enforce": "restricted"}
            plane.call("POST", "namespaces", {"metadata": {"name": name, "labels": labels}})
        plane.until(lambda: sum("taints" not in node["spec"] for node in plane.call("GET", "nodes")["items"]) == 3)
        cluster = Cluster(plane)
        yield cluster
        (folder / "events.log").write_text(plane.kubectl("get pods,events --all-namespaces --output=wide"))
        cluster.pods(".*")
