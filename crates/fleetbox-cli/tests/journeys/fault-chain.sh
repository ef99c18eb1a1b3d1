# shellcheck shell=bash source-path=SCRIPTDIR
# Fault tests of the chain-replicated store in chain.c. The argument names one of these functions.
. "$(dirname "$0")/expect.sh"

mkdir bin
cc -O1 -static -s -o bin/chain "$JOURNEYS/chain.c"

# test_chain BUG OPTION...
test_chain() {
    fleetbox fault test --lean --durable --cpus 1 --memory 256 --fixture bin:/opt/chain:modes --availability majority --strict \
        --max-plans 0 --shrink-runs 0 --repeats 0 --start "/opt/chain/chain serve $1" --client '/opt/chain/chain client' \
        --leader '/opt/chain/chain ask leader' "${@:2}"
}

disks() {
    exits 1 test_chain install-volatile --scenarios lagging-follower
    prints 'in scenario lagging-follower' 'to check what it has stored'
    exits 1 test_chain follower-nosync --scenarios leader-last
    # A follower either lacks its latest writes, or refuses to start from its torn log.
    grep -Eq '^failed: (lost writes|a crash) in scenario leader-last' output || fail 'the missing sync was not found'
    exits 0 test_chain correct --scenarios lagging-follower,leader-last
    prints 'restarted again after catching up: 5' 'most writes that a member missed'
    ! grep 'values are missing' output || fail 'no certain value was missing'
}

lasting_divergence() {
    exits 1 test_chain keep-tail --scenarios isolate-leader --recovery-timeout 20s
    prints 'lost writes' 'has not caught up'
    ! grep -e --allow-stale output || fail 'that option would not help'
}

"$1"
