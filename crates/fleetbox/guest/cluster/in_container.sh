# shellcheck shell=bash
# Stands in for the program of this name in a client's shell. `container.py` does the work, without sudo or podman.
in-container() (
    case ${1:--} in -*) exec in-container "$@" ;; esac
    exec 5<&0 6>&1 7< <(printf '%s\0' "$@") 8<> <(:)
    echo $BASHPID >/run/fleetbox-cluster/container-calls
    read -r code <&8
    [ "$code" = unsupported ] || exit "$code"
    exec in-container "$@"
)
