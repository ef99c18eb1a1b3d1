#!/bin/sh
# Stands in for apt and apt-get. `update` succeeds with a warning if some sources are gone and others still work, as
# after Debian has archived a release's backports. Any other error, such as a bad signature, still fails.
real=/usr/bin/${0##*/}
case " $* " in
*' --error-on'* | *' -eany '* | *Error-Mode*) exec "$real" "$@" ;;
*' update '*) ;;
*) exec "$real" "$@" ;;
esac
# cloud-init updates once, and then nothing of this must remain.
[ ! -e "$0.once" ] || rm "$0" "$0.once"

{ messages=$(LC_ALL=C "$real" "$@" 2>&1 >&3); } 3>&1
status=$?
[ -z "$messages" ] || printf '%s\n' "$messages" >&2
[ $status = 100 ] || exit $status

gone='have a Release file|no longer has a Release file|is expired|Failed to fetch .* (404|410) '
errors=$(printf '%s\n' "$messages" | grep '^E: ' | grep -v 'Some index files failed')
! printf '%s\n' "$errors" | grep -Eqv "$gone" || exit $status
/usr/bin/apt-get indextargets | grep -q '^Identifier: Packages' || exit $status
printf '%s\n' "$errors" | sed 's/^E:/fleetbox: skipping a package source:/' >&2
