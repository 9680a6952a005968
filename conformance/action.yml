name: Raft conformance suite
description: Tests a Raft node, library or store on an Ubuntu runner, and writes reports to conformance-results.
inputs:
  arguments:
    description: The arguments of `conformance run`. Quotes group words, but nothing is expanded.
    required: true
runs:
  using: composite
  steps:
    - id: python
      uses: actions/setup-python@v7
      with: { python-version: "3.15", update-environment: false }
    - if: runner.environment == 'github-hosted' # the kernel settings would outlast the job on any other runner
      shell: bash
      run: |
        sudo apt-get update -qq
        sudo apt-get install -qq --yes strace iproute2 libfaketime
        sudo sysctl --ignore --write kernel.apparmor_restrict_unprivileged_userns=0 kernel.yama.ptrace_scope=0
    - shell: bash
      env:
        SUITE_PYTHON: ${{ steps.python.outputs.python-path }}
        SUITE_ARGUMENTS: ${{ inputs.arguments }}
      run: |
        "$SUITE_PYTHON" -m venv "$RUNNER_TEMP/conformance"
        "$RUNNER_TEMP/conformance/bin/pip" install --quiet "$GITHUB_ACTION_PATH"
        split='import os, shlex, sys; os.execv(sys.argv[1], [sys.argv[1], "run", *shlex.split(sys.argv[2])])'
        exec "$SUITE_PYTHON" -I -c "$split" "$RUNNER_TEMP/conformance/bin/conformance" "$SUITE_ARGUMENTS"
