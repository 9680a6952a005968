# Shared by .ci/run and .ci/full: installs the environment and runs the steps.
#
# A step is a function. Each line of STAGES names steps that run in parallel. The arguments of the script select steps.
# The run continues after a failed step, and its last line lists the failures. A skipped test or case fails its step.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
OLDEST=3.12
INSTALLED=${XDG_CACHE_HOME:-~/.cache}/casty-ci # later runs use these Pythons again
JAVASCRIPT=(node "$PWD/conformance/javascript/node.mjs")
failed=()

heading() {
    printf '\n== %s (%ss)\n' "$*" "$SECONDS"
}

# Prints a Python of version $1, or fails. The optimized conda-forge builds cut the test time by a third.
python_of() {
    local folder=$INSTALLED/python$1
    if ! command -v micromamba >/dev/null; then
        CASTY_PYTHON=python$1 ./tools/dev python >/dev/null || return
        echo "python$1"
        return
    fi
    if ! { [ -e "$folder/complete" ] && "$folder/bin/python$1" -c 'import ensurepip, ssl, venv'; } 2>/dev/null; then
        rm -rf "$folder"
        micromamba create --yes --quiet --prefix "$folder" --channel conda-forge "python=$1.*" >&2 || return
        touch "$folder/complete"
    fi
    echo "$folder/bin/python$1"
}

install_debian() {
    if [ $# -gt 0 ] && command -v apt-get >/dev/null; then
        echo "installing $*"
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
    fi
}

# Installs the oldest Python, the checkout and the tools that the tests need.
install() {
    local packages
    CASTY_PYTHON=$(python_of "$OLDEST")
    export CASTY_PYTHON
    packages=$(./tools/dev run python -m tests.support.needs --debian)
    # shellcheck disable=SC2086
    install_debian $packages
    ./tools/dev run python -m tests.support.needs # fails if one is missing, and says how to get it
}

# Collecting the tests compiles them once, rather than in every worker. The test run reports any errors again.
compile_tests() {
    CASTY_WORKERS=0 ./tools/dev test --collect-only --quiet >/dev/null || true
}

# The seed is fixed so that a commit fails only because of its own changes. `conformance run model` tries other seeds.
conformance() {
    ./tools/dev conformance run --seed ci --no-unexpected-skips --out "$(mktemp -d)" "$@"
}

# Runs cases on the standard asyncio event loop. The other nodes use uvloop, which is installed for the tests.
conformance_of_our_node() {
    conformance "$@" --strict --reference "${JAVASCRIPT[*]}" -- casty node --event-loop asyncio
}

# Runs one step and shows its output at once. `step || …` would turn off `set -e` within the step.
alone() {
    local status
    heading "$1"
    set +e
    (
        set -e
        "$1"
    )
    status=$?
    set -e
    [ "$status" -eq 0 ] || failed+=("$1")
}

# Runs steps in parallel. Shows the output of each in one piece.
together() {
    local logs name
    local -A running
    logs=$(mktemp -d)
    for name in "$@"; do
        "$name" >"$logs/$name" 2>&1 &
        running[$name]=$!
    done
    for name in "$@"; do
        if wait "${running[$name]}"; then
            heading "$name"
        else
            heading "$name FAILED"
            failed+=("$name")
        fi
        cat "$logs/$name"
    done
    rm -r "$logs"
}

main() {
    local stage name chosen
    for name in "$@"; do
        if [[ " ${STAGES[*]} " != *" $name "* ]]; then
            echo "$0: no step is called '$name'; expected some of: ${STAGES[*]}" >&2
            exit 64
        fi
    done
    heading "installation"
    install
    for stage in "${STAGES[@]}"; do
        chosen=()
        for name in $stage; do
            if [ $# -eq 0 ] || [[ " $* " == *" $name "* ]]; then
                chosen+=("$name")
            fi
        done
        case ${#chosen[@]} in
        0) ;;
        1) alone "${chosen[0]}" ;;
        *) together "${chosen[@]}" ;;
        esac
    done
    if [ ${#failed[@]} -gt 0 ]; then
        heading "FAILED; to repeat these steps: $0 ${failed[*]}"
        exit 1
    fi
    heading "all steps passed"
}
