name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier revisions
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Allow the user namespaces and tracing that fault injection needs
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
      - run: .ci/run

  action:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - name: Run a scripted, a disk and a live case through the suite's own action
        uses: ./conformance
        with:
          arguments: --level raft E-06 P-77 C-01 -- node conformance/javascript/node.mjs

  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Install a pip that supports dependency groups
        run: python -m pip install --constraint tools/constraints.txt pip
      - name: Install Casty and the development tools
        run: python -m pip install --constraint tools/constraints.txt --editable . --editable ./conformance --group dev
      - run: python -m pytest --no-unexpected-skips tests/smoke

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier revisions
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: ./tools/dev run python -m pytest --no-unexpected-skips tests/smoke
      - run: ./tools/dev test
