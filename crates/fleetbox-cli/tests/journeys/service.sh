# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# A systemd service under `fleetbox test`: a setup that builds and copies it, the verdict, the failure page, and kill -9.
. "$(dirname "$0")/expect.sh"

cp "$JOURNEYS/greeter.py" .
git init -q
echo build >.gitignore
printf 'build/greeter.py: greeter.py\n\tinstall -D $< $@\n' >Makefile
install='printf x >>setups
    make
    fleetbox cp build/greeter.py vm:/var/tmp/
    fleetbox exec -u root vm -- systemd-run -q --unit greeter python3 /var/tmp/greeter.py
    fleetbox ssh vm "echo 127.0.1.1 db1 | sudo tee -a /etc/hosts && sudo hostnamectl set-hostname db1"
    fleetbox wait vm --command "ss -ltn | grep :7000"'
run_test() { fleetbox test --setup "$install" -- bash -ec "$1"; }
client='address=$(fleetbox port vm 7000)
    [ "$(cat <"/dev/tcp/${address/://}")" = hello ]
    fleetbox wait vm --inactive greeter || true'

exits 0 run_test "$client"'
    fleetbox ssh vm "echo named \$(hostname); cat /etc/hosts; ls /etc/ssh/ssh_host_{rsa,ecdsa,ed25519}_key"'
prints 'depends on the whole project' --setup-inputs-complete 'named db1' '127.0.1.1 db1'
exits 0 fleetbox snapshot inputs
prints "$(pwd -P): 3 files" build/greeter.py

exits 137 run_test 'echo "$FLEETBOX_VM_VM_NAME" >build/name; pgrep -f "$FLEETBOX_VM_VM_NAME" && kill -9 $PPID'
is_gone() { ! pgrep -f "$1" >/dev/null && ! compgen -G "$FLEETBOX_HOME/clusters/*/$1"; }
eventually is_gone "$(cat build/name)"
[ "$(cat setups)" = x ] || fail 'the setup did not run exactly once'

# This version still answers, so only the health check can fail the test. A stale setup would pass.
echo 'raise SystemExit("cannot save the count")' >>greeter.py
exits 4 run_test "$client"
prints 'because greeter.py changed' greeter.service
page_shows 'cannot save the count'
