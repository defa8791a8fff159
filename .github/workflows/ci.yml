name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    # This image includes Chromium. Do not use root, for which .ci/install would ask Ubuntu for Debian's packages.
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the upgrade tests take earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v6
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: ci
          create-args: kubernetes-helm=4.2  # the version of .ci/install, in place of the image's
      - run: .ci/run
        shell: bash -el {0}  # a login shell activates that environment
