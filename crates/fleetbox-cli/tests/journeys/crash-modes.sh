# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# One crash test with I/O errors, a second crash during recovery and all findings, for a broken and a correct program.
. "$(dirname "$0")/expect.sh"

# crash_test ON_ERROR END_OF_RECOVERY: the program overwrites g in place, and updates f through a log.
crash_test() {
    fleetbox crash test --image debian-12-small --lean --cpus 1 --memory 1G --forks 1 --models lazy --subsets 0 \
        --all-findings --recovery --max-recoveries 1 --io-errors write,flush,full --max-faults 3 \
        --setup 'echo old | tee f g' \
        --workload "echo new 1<> g; sync -d g || $1; mark g; echo new > t || $1; sync t; mv t log; sync .; mark f" \
        --check "if [ -e log ]; then cat log 1<> f; $2; fi; while read -r mark; do grep new \$mark; done"
}

# It ignores errors, and deletes its log too early.
exits 1 crash_test true 'rm log; sync .; sync f'
# The failed flush loses the same mark as the failed write, so the two are grouped.
prints 'of the recovery' 'write 1 fails' 'alike:      1 more' 'has 0 KiB free' 'finding 3 of 3'
finding=$(sed -n 's/^replay:.* //p' output | head -n 1)
exits 1 fleetbox crash replay "$finding"
prints 'of the recovery'
fleetbox snapshot rm "$finding"

exits 0 crash_test 'exit 1' 'sync f; rm log; sync .'
prints 'no crash state failed' 'recovery:   checked' 'write 1 of' 'flush 1 of' 'full 1 of'
