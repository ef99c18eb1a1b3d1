# shellcheck shell=bash source-path=SCRIPTDIR
# Root in a guest takes the place of fleetbox's programs there, and sends what they never would. The argument names a case.
. "$(dirname "$0")/expect.sh"

vm=impostor$$x
trap 'fleetbox rm -f $vm' EXIT

as_root() { fleetbox exec --via ssh -u root $vm -- "$@"; }

# answers PYTHON: from now on, the agent runs this code for each connection.
answers() { echo "$1" | as_root tee /run/answer >/dev/null; }

# answers_request PYTHON: the same, after a correct greeting and the host's request.
answers_request() { answers "send(host, b'H', PROTOCOL); receive(host); $1"; }

# fails_with TEXT...: a command that would succeed through the real agent fails, and prints nothing that a terminal acts on.
fails_with() {
    exits 255 timeout 5m fleetbox exec --via agent $vm -- true
    prints "$@"
    ! grep -q $'\e' output || fail 'an escape sequence has reached the terminal'
}

# is_not_healthy TEXT: the health check gets the same answers, and must end without a pass.
is_not_healthy() {
    exits 4 timeout 10m fleetbox health $vm
    prints 'its health is unknown' "$1"
}

agent() {
    fleetbox up $vm --warm --lean --cpus 1 --memory 1G
    as_root tee -a /run/fleetbox-agent/agent/commands.py <<<'def serve(host): exec(open("/run/answer").read(), dict(globals(), host=host))'
    answers_request "send(host, b'S'); send(host, b'O', b'an impostor'); send(host, b'X', b'7')"
    as_root pkill -KILL -x fleetbox-agent
    exits 7 fleetbox exec --via agent $vm -- true
    prints 'an impostor'

    answers_request "host.sendall(b'O\xff\xff\xff\xff'); host.recv(1)"
    fails_with 'invalid response'
    answers_request "send(host, b'X', b'256')"
    fails_with 'invalid response'
    answers_request "send(host, b'F', b'\x1b[2Jcleared')"
    fails_with cleared
    answers_request "send(host, b'S'); host.sendall(b'X\0\0\0\2' + b'0')"
    fails_with 'agent has stopped'
    answers_request "send(host, b'S'); [send(host, b'O', b'x' * PIECE_BYTES) for _ in iter(int, 1)]"
    is_not_healthy 'wrote more than'
    answers "host.sendall(b'HTTP/1.1 200 OK')"
    fails_with 'invalid response' 'reboot the VM'
    is_not_healthy 'invalid response'

    # SSH is unaffected, and the hint works.
    fleetbox restart $vm
    exits 0 fleetbox exec --via agent $vm -- true
    exits 0 fleetbox health $vm
}

shared_files() {
    mkdir project
    echo private >outside
    cd project
    git init -q
    echo shared >inside
    ln -s ../outside link
    install "$JOURNEYS/raw_fuse.py" program
    exits 255 fleetbox runner -q --lean --cpus 1 --memory 1G --sudo --command-timeout 1m ./program
    prints 'everything was refused' "lost the host's files" 'a request of 4294967295 bytes'
    [ "$(cat inside)" = shared ] || fail 'the guest has changed a file of the host'
}

"$1"
