# shellcheck shell=sh
# Runs the code in $0 with the Python that cloud-init needs in every guest. Enterprise Linux 8 has it outside of PATH.
exec "$(command -v python3 || echo /usr/libexec/platform-python)" -I -S -c "$0" "$@"
