# shellcheck shell=sh
# Defines `look UNIT STATE` for the loop in guest.rs.
look() {
    state=$(systemctl show -p Id -p LoadState -p ActiveState -p SubState -p Result -- "$1" | tr '\n' ' ')
    case $state in
    *"ActiveState=$2 "*)
        [ "$2" = active ] || has_existed || echo unknown unit
        exit 0
        ;;
    *'ActiveState=failed '*)
        systemctl status --no-pager -l -n 20 -- "$1"
        exit 1
        ;;
    esac
    last=$state
}

# systemd forgets a transient unit as soon as it has ended, but the journal does not.
has_existed() {
    case $state in *LoadState=not-found*) ;; *) return 0 ;; esac
    id=${state#*Id=}
    is_logged "${id%% *}" || { journalctl --sync && is_logged "${id%% *}"; }
}

is_logged() { [ -n "$(journalctl -q -n 1 -o cat "UNIT=$1" + "_SYSTEMD_UNIT=$1")" ]; }

trap 'echo "${last:-}"' EXIT
