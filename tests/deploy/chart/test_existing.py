"""An upgrade keeps the memory and the volumes of its release. A fake API server answers the chart's lookups."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from scripts.render_manifests import CHART
from tests.deploy.chart.test_rendered import helm, parsed, render
from tests.deploy.test_manifests import one

POD = {"containers": [{"name": "tenure", "resources": {"requests": {"memory": "512Mi"}, "limits": {"memory": "13Gi"}}}]}
CLAIM = {"metadata": {"name": "data"}, "spec": {"resources": {"requests": {"storage": "5Gi"}}}}


def as_statefulset(pod):
    spec = {"template": {"spec": pod}, "volumeClaimTemplates": [CLAIM]}
    return {"/apis/apps/v1/namespaces/ops/statefulsets/tenure": {"kind": "StatefulSet", "spec": spec}}


def list_discovery():
    """Return the responses from which Helm learns the chart's kinds."""
    kinds = {"v1": {"Pod"}}
    for each in render():
        kinds.setdefault(each["apiVersion"], set()).add(each["kind"])
    served = {"/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}, "/api": {"versions": ["v1"]}}
    groups = []
    for version, names in kinds.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in names]
        group, _, number = version.rpartition("/")
        served[f"/{'apis' if group else 'api'}/{version}"] = {"groupVersion": version, "resources": resources}
        if group:
            groups.append({"name": group, "versions": [{"groupVersion": version, "version": number}]})
    return served | {"/apis": {"groups": groups}}


@pytest.fixture
def upgrade(tmp_path):
    """Return a function that renders the chart beside some objects, and returns the request, limit and volume."""
    served = list_discovery()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            found = served.get(self.path.partition("?")[0])
            self.send_response(200 if found else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps({"apiVersion": "v1", **found}).encode() if found else b"")

    def render_beside(objects, *options):
        served.update(objects)
        options += ("--dry-run=server", "--is-upgrade", "--disable-openapi-validation", f"--kubeconfig={config}")
        done = helm("template", "tenure", CHART, "--namespace=ops", *options)
        assert done.returncode == 0, done.stderr
        voters = one(parsed(done.stdout), "StatefulSet")
        resources = voters["template"]["spec"]["containers"][0]["resources"]
        assert resources["requests"]["cpu"] == "250m"
        size = voters["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"]
        return resources["requests"].get("memory"), resources.get("limits", {}).get("memory"), size

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        config = tmp_path / "config"
        cluster = {"name": "fake", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}
        context = {"name": "fake", "context": {"cluster": "fake"}}
        config.write_text(json.dumps({"clusters": [cluster], "contexts": [context], "current-context": "fake"}))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield render_beside
        server.shutdown()


def test_new_release_requests_what_it_may_use(upgrade):
    assert upgrade({}) == ("1Gi", "1Gi", "25Gi")
    for kind in ("requests", "limits"):
        assert upgrade({}, f"--set=voters.resources.{kind}.memory=4Gi") == ("4Gi", "4Gi", "25Gi")


def test_upgrade_keeps_memory_and_volume_until_they_are_set(upgrade):
    existing = as_statefulset(POD)
    assert upgrade(existing) == ("512Mi", "13Gi", "5Gi")
    assert upgrade(existing, "--set=voters.resources.requests.memory=2Gi") == ("2Gi", "13Gi", "5Gi")
    lowered = "--set=voters.resources.requests.memory=1Gi,voters.resources.limits.memory=1Gi"
    assert upgrade(existing, lowered) == ("1Gi", "1Gi", "5Gi")


def test_upgrade_adds_no_limit_that_was_removed(upgrade):
    unlimited = {"containers": [{"name": "tenure", "resources": {"requests": {"memory": "512Mi"}}}]}
    for removed in ("limits", "limits.memory"):
        assert upgrade(as_statefulset(unlimited), f"--set=voters.resources.{removed}=null") == ("512Mi", None, "5Gi")


def test_enlarging_a_volume_keeps_the_memory_of_the_orphaned_pods(upgrade):
    pod = {"containers": [{"name": "proxy", "resources": {"limits": {"memory": "64Mi"}}}, *POD["containers"]]}
    orphan = {"/api/v1/namespaces/ops/pods/tenure-0": {"kind": "Pod", "spec": pod}}
    assert upgrade(orphan, "--set=voters.storage.size=50Gi") == ("512Mi", "13Gi", "50Gi")
