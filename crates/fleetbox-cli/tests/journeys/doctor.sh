# shellcheck shell=bash source-path=SCRIPTDIR
# The trial that users run on a new host.
. "$(dirname "$0")/expect.sh"

exits 0 fleetbox doctor --boot debian-12-small --full --container "$TEST_ARCHIVES/tools.tar"
prints 'started without systemd' 'kept its synced data, and lost the rest' 'started, and ran a command'
