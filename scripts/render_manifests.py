"""Render the Helm chart into the plain manifests of deploy/kubernetes. ``helm`` must be on PATH."""

from __future__ import annotations

import subprocess
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent.parent / "deploy"
CHART = DEPLOY / "helm" / "tenure"
TEMPLATES = {"tenure.yaml": ("certs-job", "network", "voters"), "agents.yaml": ("agents",)}
HEAD = "# `make manifests` renders this file from deploy/helm. docs/operate/kubernetes.md says how to use it.\n"


def render_manifest(file: str, *options: str, helm: str = "helm") -> str:
    command = [helm, "template", "tenure", str(CHART), "--namespace=tenure", f"--values={DEPLOY}/helm/manifests.yaml"]
    command += options
    command += [f"--show-only=templates/{template}.yaml" for template in TEMPLATES[file]]
    lines = subprocess.check_output(command, text=True, timeout=120).splitlines(keepends=True)
    return HEAD + "".join(line for line in lines if line.strip() and not line.startswith("# Source:"))


if __name__ == "__main__":
    for name in TEMPLATES:
        (DEPLOY / "kubernetes" / name).write_text(render_manifest(name))
