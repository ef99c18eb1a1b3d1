# shellcheck shell=sh
# The main process of each service. It logs what it sees, and then serves HTTP.
sh /probes/process.sh
if [ $$ = 1 ]; then echo 'is PID 1'; else echo "has the parent $PPID"; fi
if [ -t 0 ]; then echo 'input is a terminal'; else echo "input has $(wc -c) bytes"; fi
trap 'echo got TERM; exit' TERM
trap 'echo got USR1; exit' USR1
httpd -p 80 -h /
sleep inf &
wait
