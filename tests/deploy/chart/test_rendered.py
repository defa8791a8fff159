"""Helm's output matches the schemas, the sidecar's settings and the plain manifests: `make test-chart`."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
import yaml

from scripts.render_manifests import CHART, DEPLOY, TEMPLATES, render_manifest
from sidecar.config.settings import Settings
from sidecar.server.sizing import snapshot_bytes
from sidecar.tls.contexts import identity_uri
from sidecar.tls.issue import role_uri
from tests.deploy.test_manifests import of_kind, one, settings_of

HERE = Path(__file__).parent
EVERYTHING = f"--values={HERE}/everything.yaml"
MANAGED = "--set=certificates.source=cert-manager,agents.own.tenant=team"
OWN_ISSUER = "--set=certificates.issuerRef.kind=ClusterIssuer,certificates.issuerRef.name=ours"
BARE = "--set=voters.founders=1,certificates.source=existing,network.policy.enabled=false"


def helm(*words):
    return subprocess.run(["helm", *words], capture_output=True, text=True, timeout=120, check=False)


def parsed(text):
    return [each for each in yaml.safe_load_all(text) if each]


@cache
def render(*options):
    done = helm("template", "prod", CHART, "--namespace=ops", *options)
    assert done.returncode == 0, done.stderr
    return parsed(done.stdout)


def selects(selector, holder):
    return selector["matchLabels"].items() <= holder["metadata"]["labels"].items()


def test_chart_passes_strict_lint():
    done = helm("lint", "--strict", CHART, EVERYTHING)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("file", TEMPLATES)
def test_plain_manifests_match_rendered_chart(file):
    assert parsed((DEPLOY / "kubernetes" / file).read_text()) == parsed(render_manifest(file)), "run: make manifests"


def test_manifests_match_kubernetes_schemas():
    found = [each for file in sorted((DEPLOY / "kubernetes").glob("*.yaml")) for each in parsed(file.read_text())]
    found += render(EVERYTHING) + render(MANAGED) + render(EVERYTHING, MANAGED, OWN_ISSUER) + render(BARE)
    good = list({json.dumps(each): each for each in found}.values())
    samples = [of_kind(good, kind)[0] for kind in ("StatefulSet", "Certificate", "ServiceMonitor")]
    bad = [each | {"spec": each["spec"] | {"misspelt": 1}} for each in samples]
    command = [f"{sys.prefix}/chart/bin/python", HERE / "schemas.py"]
    mistakes = json.loads(subprocess.check_output(command, input=json.dumps(bad + good), text=True, timeout=600))
    assert all("misspelt" in each for each in mistakes[: len(bad)])
    assert mistakes[len(bad) :] == [""] * len(good)


def test_documented_values_render(tmp_path):
    blocks = re.findall(r"```yaml\n(.*?)```", (DEPLOY.parent / "docs/operate/kubernetes.md").read_text(), re.DOTALL)
    assert blocks
    for number, block in enumerate(blocks):
        (tmp_path / str(number)).write_text(block)
        assert render(f"--values={tmp_path}/{number}") != render()


def test_helm_values_become_sidecar_and_agent_settings():
    found = render(EVERYTHING)
    voter = settings_of(found, "StatefulSet", "prod-tenure-4")
    assert (voter.cluster_id, list(voter.tenants), voter.bootstrap) == ("2030", ["default", "007"], False)
    assert (voter.limits_job_bytes_max, voter.require_deadline, len(voter.page_hosts)) == (100_000_000, False, 2)
    assert voter.peers["prod-tenure-4"] == "prod-tenure-4.prod-tenure.ops.svc.example.internal:7070"
    assert voter.backup_dir.name == "backups"
    assert (voter.hooks_allowed, voter.hooks_key) == (("https://hooks.example",), None)
    assert voter.page_url == "https://a.example"
    assert one(found, "StatefulSet")["template"]["spec"]["terminationGracePeriodSeconds"] > 90
    assert settings_of(found, "Deployment").log_level == "debug"
    (agent,) = one(found, "Deployment")["template"]["spec"]["containers"]
    assert [each["value"] for each in agent["env"]][1:] == ["007", "live"]
    assert {"runAsUser", "capabilities"} <= agent["securityContext"].keys()
    assert "replicas" not in one(found, "Deployment")


@pytest.mark.parametrize(("size", "majority"), [(2, 2), (4, 3), (7, 4)])
def test_resizing_restarts_nothing_and_bootstraps_no_cluster(size, majority):
    before, after = (render(f"--set=agents.a.image=a,voters.resizeTo={count}") for count in (0, size))
    for kind in ("StatefulSet", "Deployment"):
        assert one(before, kind)["template"] == one(after, kind)["template"]
    assert one(after, "PodDisruptionBudget")["minAvailable"] == majority
    first, last = (settings_of(after, "StatefulSet", f"prod-tenure-{number}") for number in (0, size - 1))
    assert len(first.peers) == 3 and set(last.peers) == {*first.peers, last.node_id}
    assert not first.bootstrap and not last.bootstrap


def test_single_voter_does_not_bootstrap_again_after_scale_up():
    """tests/end_to_end/test_lost_history.py shows that a node with these settings rejoins after it loses its disk."""
    first = settings_of(render("--set=voters.founders=1,voters.resizeTo=3"), "StatefulSet", "prod-tenure-0")
    assert (list(first.peers), first.bootstrap) == (["prod-tenure-0"], False) and first.peer_tls_cert


def test_cert_manager_fills_the_same_secrets_as_the_job():
    (job,) = one(render("--set=agents.own.tenant=team"), "Job")["template"]["spec"]["containers"]
    asked = {each["spec"]["secretName"]: each["spec"] for each in of_kind(render(MANAGED), "Certificate")}
    for holder in json.loads(job["args"][0])["holders"]:
        spec = asked.pop(holder["secret"])
        hosts = holder.get("hosts")
        assert spec["uris"] == [identity_uri("prod", holder["name"]) if hosts else role_uri("prod", "team", "agent")]
        assert (spec.get("dnsNames"), "server auth" in spec["usages"]) == (hosts, bool(hosts))
    assert [spec["isCA"] for spec in asked.values()] == [True]


def test_the_policy_lets_each_kind_of_pod_reach_only_its_port():
    found = render(EVERYTHING)
    policy = one(found, "NetworkPolicy")
    for kind, port in (("StatefulSet", 7070), ("Deployment", 7071)):
        pod = one(found, kind)["template"]
        rules = [rule for rule in policy["ingress"] if selects(rule["from"][0]["podSelector"], pod)]
        assert [rule["ports"] for rule in rules] == [[{"port": port}]]
        assert selects(policy["podSelector"], pod) == (kind == "StatefulSet")
    assert rules[0]["from"][0]["namespaceSelector"]["matchExpressions"][0]["values"] == ["ops", "billing"]


def pods_of(found):
    templates = [each["spec"].get("jobTemplate", each)["spec"].get("template") for each in found if "spec" in each]
    return [each for each in templates if each]


@pytest.mark.parametrize("options", [(), (EVERYTHING,)])
def test_volumes_do_not_block_cluster_autoscaler(options):
    """The autoscaler keeps a machine for a hostPath or an emptyDir on disk, unless an annotation names the volume."""
    pods = pods_of(render("--set=agents.a.image=a", *options))
    assert len(pods) >= 4
    for pod in pods:
        annotations = pod.get("metadata", {}).get("annotations", {})
        exempt = annotations.get("cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes", "").split(",")
        for volume in pod["spec"]["volumes"]:
            on_disk = "hostPath" in volume or ("emptyDir" in volume and volume["emptyDir"].get("medium") != "Memory")
            assert not on_disk or volume["name"] in exempt, volume


@pytest.mark.parametrize("founders", [1, 3, 5, 7])
def test_a_healthy_cluster_allows_an_eviction(founders):
    budgets = of_kind(render(f"--set=voters.founders={founders}"), "PodDisruptionBudget")
    assert [each["spec"]["minAvailable"] < founders for each in budgets] == [True] * (founders > 1)


def test_fixed_user_ids_can_be_disabled():
    pods = pods_of(
        render("--set=fixedIds=false,voters.restore=true,agents.a.image=a,agents.b.image=b,agents.b.kind=Job")
    )
    assert len(pods) == 5
    assert not re.findall(r'"(runAsUser|runAsGroup|fsGroup|supplementalGroups)"', json.dumps(pods))
    for pod in pods:
        assert pod["spec"]["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            context = container["securityContext"]
            assert context["capabilities"] == {"drop": ["ALL"]} and context["allowPrivilegeEscalation"] is False
            assert container["name"] == "agent" or context["runAsNonRoot"]


def test_fixed_user_ids_remain_the_default():
    assert render("--set=fixedIds=null") == render()


def test_monitors_select_their_targets():
    found = render(EVERYTHING)
    assert selects(one(found, "ServiceMonitor")["selector"], of_kind(found, "Service")[0])
    assert selects(one(found, "PodMonitor")["selector"], one(found, "Deployment")["template"])
    assert selects({"matchLabels": {"release": "prometheus"}}, of_kind(found, "PrometheusRule")[0])
    rules = (DEPLOY / "alerts/tenure.rules.yaml").read_text().replace("http://127.0.0.1:8322", "https://tenure.example")
    assert one(found, "PrometheusRule") == yaml.safe_load(rules)


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ("voters.founders=4", "1, 3, 5, 7"),
        ("voters.replicas=5", "replicas"),
        ("voters.settings.peers=a", "sets peers itself"),
        ("sidecar.settings.join=a,agents.a.image=a", "sets join itself"),
        ("voters.restore=true,voters.resizeTo=5", "Only founders"),
        ("voters.settings.hooks_allowed=https://hooks.example", "network.policy.egress"),
        ("agents.tenure-0.image=a", "name of a voter"),
        ("agents.a.tenant=*", "tenant"),
        ("agents.a.namespace=other,certificates.source=cert-manager", "ClusterIssuer"),
    ],
)
def test_invalid_values_are_rejected(values, said):
    done = helm("template", "tenure", CHART, f"--set={values}")
    assert done.returncode != 0 and said in done.stderr


def test_voters_take_labels_but_keep_their_selector():
    (plain,) = of_kind(render(), "StatefulSet")
    own = plain["spec"]["template"]["metadata"]["labels"]
    labels = json.dumps(dict.fromkeys([*own, "team"], "ours"))
    (labelled,) = of_kind(render(f"--set-json=voters.podLabels={labels}"), "StatefulSet")
    assert labelled["spec"]["template"]["metadata"]["labels"] == own | {"team": "ours"}


def test_umbrella_condition_is_accepted():
    assert render("--set=enabled=true") == render()


def test_claim_templates_name_their_kind():
    (voters,) = of_kind(render("--set=voters.backups.enabled=true"), "StatefulSet")
    kinds = [(each["apiVersion"], each["kind"]) for each in voters["spec"]["volumeClaimTemplates"]]
    assert kinds == [("v1", "PersistentVolumeClaim")] * 2


def test_backup_volume_fits_default_limits():
    (voters,) = of_kind(render("--set=voters.backups.enabled=true"), "StatefulSet")
    claims = {each["metadata"]["name"]: each["spec"] for each in voters["spec"]["volumeClaimTemplates"]}
    size = claims["backups"]["resources"]["requests"]["storage"]
    # The oldest backup is deleted only after a new one is complete.
    assert int(size.removesuffix("Gi")) << 30 > (Settings().backups_kept + 1) * snapshot_bytes(Settings().limits)


def test_documented_pins_give_the_resources_of_the_last_release(tmp_path):
    (block,) = re.findall(r"```yaml\n(.*?)```", (DEPLOY.parent / "docs/operate/upgrade.md").read_text(), re.DOTALL)
    (tmp_path / "pins").write_text(block)
    voters = one(render(f"--values={tmp_path}/pins"), "StatefulSet")
    resources = voters["template"]["spec"]["containers"][0]["resources"]
    assert resources == {"requests": {"cpu": "250m", "memory": "512Mi"}, "limits": {"memory": "13Gi"}}
    assert voters["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == "5Gi"
