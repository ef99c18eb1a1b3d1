# shellcheck shell=bash
# The assertions of the journeys. Each journey runs in an empty directory, with fleetbox on PATH.
set -euo pipefail
trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR
JOURNEYS=$(dirname "$0")
export JOURNEYS FLEETBOX_BUNDLE_DIR=$PWD/pages

fail() {
    echo "failed: $*" >&2
    exit 1
}

# exits CODE COMMAND...: runs the command, and keeps its output in the file `output`.
exits() {
    local code=0
    echo "-- at $SECONDS s: ${*:2}"
    "${@:2}" >output 2>&1 || code=$?
    cat output
    [ "$code" = "$1" ] || fail "the exit code is $code instead of $1"
}

# contains FILE TEXT...
contains() {
    local text
    for text in "${@:2}"; do grep -qF -- "$text" "$1" || fail "$1 does not contain: $text"; done
}

# prints TEXT...: checks the output of the last command of `exits`.
prints() { contains output "$@"; }

# page_shows TEXT...: checks the failure page of the last command of `exits`.
page_shows() {
    local page
    page=$(sed -n 's/^failure page: //p' output | tail -n 1)
    # The page is deleted with the journey's directory, so the log must say why a part of it is missing.
    grep -F '.missing</b>' "$page" || true
    contains "$page" "$@"
}

# eventually COMMAND...
eventually() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || fail "this never succeeded: $*"
        sleep 0.2
    done
}
