# shellcheck shell=sh disable=SC2086,SC2013,SC2015
# Finds and signals the processes of a command. The arguments are the mark, two numbers of looks, ten a second, and the
# signals. The first number is for finding any process, the second for the end of all after each of several signals.
# Exit code 0: the processes are gone, or were signalled; 3: some are left.
#
# The processes of a command are those that were started with the mark in their environment, those in the same session
# as one of these (sudo starts its child without the mark), and their descendants (the jobs of a terminal, or a sudo
# with a session of its own).
mark=$1; begin=$2; end=$3; shift 3; once=; [ $# -eq 1 ] && once=1
[ -r /proc/self/stat ] || exit 3
sessions=' '
read -r line </proc/$$/stat; set -- "$@" -- ${line##*) }; own=
signals=; while [ "$1" != -- ]; do signals="$signals $1"; shift; done; own=$5
look() {
  marked=' '; found=' '; polite=' '
  for file in $(grep -lszxF "FLEETBOX_COMMAND=$mark" /proc/[0-9]*/environ); do
    file=${file#/proc/}; marked="$marked${file%/environ} "
  done
  again=1
  while [ "$again" ]; do
    again=
    for file in /proc/[0-9]*/stat; do
      pid=${file#/proc/}; pid=${pid%/stat}
      case $found in *" $pid "*) continue;; esac
      { read -r line <"$file"; } 2>/dev/null || continue
      set -- ${line##*) }
      [ $# -ge 4 ] && [ "$1" != Z ] && [ "$4" != "$own" ] && [ "$pid" != 1 ] || continue
      case $marked in
        *" $pid "*) case $sessions in *" $4 "*) ;; *) [ "$4" = 0 ] || sessions="$sessions$4 ";; esac;;
        *) case $sessions in *" $4 "*) ;; *) case $found in *" $2 "*) ;; *) continue;; esac;; esac;;
      esac
      found="$found$pid "; again=1
      case $line in "$pid (sudo) "*) ;; *) polite="$polite$pid ";; esac
    done
  done
}
tries=0
look
# A command that has only just begun may not show its mark yet.
while [ "$found" = ' ' ] && [ $tries -lt $begin ]; do sleep 0.1 || sleep 1; tries=$((tries+1)); look; done
# The signal may wake a process that hangs in the kernel, and then nothing would show where. Eight files bound the space.
if [ -w /run/fleetbox-stacks ] && [ "$polite" != ' ' ]; then
  set --
  for pid in $polite; do set -- "$@" "/proc/$pid/comm" "/proc/$pid/task"/*/stack; done
  head -q -n 40 "$@" >/run/fleetbox-stacks.$(($$ % 8))
fi
for signal in $signals; do
  case $signal in KILL) targets=$found;; *) targets=$polite;; esac
  for pid in $targets; do kill -s "$signal" "$pid"; done 2>/dev/null
  [ "$once" ] && exit 0
  tries=0
  while look; [ "$found" != ' ' ]; do
    tries=$((tries+1)); [ $tries -gt $end ] && break
    [ "$signal" = KILL ] && { for pid in $found; do kill -s KILL "$pid"; done; } 2>/dev/null
    sleep 0.1 || sleep 1
  done
  [ "$found" = ' ' ] && exit 0
done
exit 3
