# shellcheck shell=bash source-path=SCRIPTDIR
# Debian's etcd passes a complete fault test, and fails with serializable reads.
. "$(dirname "$0")/expect.sh"

example=$JOURNEYS/../../../../examples/etcd-raft/fault-test
CONSISTENCY=s exits 1 "$example" --image debian-12-etcd --shrink-runs 0 --repeats 0
prints 'a linearizability violation'
exits 0 "$example" --image debian-12-etcd --strict
