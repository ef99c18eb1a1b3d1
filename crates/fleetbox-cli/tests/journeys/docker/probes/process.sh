# shellcheck shell=sh
# Prints the identity, environment and privileges of this process.
echo "$(id), in $PWD, umask $(umask)"
env | sed "s/^HOSTNAME=$(hostname)$/HOSTNAME is right/" | grep -vE '^(FLEETBOX_COMMAND|SHLVL|PWD)=' | sort | xargs
grep -E '^(Cap|NoNewPrivs|Seccomp:|SigBlk)' /proc/self/status | xargs
# The default limits are those of Docker's daemon, so only a service that sets them is compared.
if [ "$(hostname)" = own ]; then grep -E 'core|open files|msgqueue' /proc/self/limits | xargs; fi
