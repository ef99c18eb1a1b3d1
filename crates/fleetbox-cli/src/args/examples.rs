//! Contains the text that follows the options in each command's help: examples, exit codes and the syntax of values.
//!
//! Each constant is named after its command. A shortened `-h` shows only the first two example lines (`short_help`).
//! The options themselves are described where they are defined.

/// The overview at the top of `fleetbox --help`.
pub(super) const PURPOSES: &str = "
  fleetbox test         Run any test against disposable VMs
  fleetbox crash test   Check that a program's data survives a power cut
  fleetbox fault test   Check that a replicated system survives partitions, kills and pauses";

pub(super) const FLEETBOX: &str = "\
Examples:
  fleetbox up web                  Start a VM named web
  fleetbox ssh web                 Open a shell in it
  fleetbox exec web -- uname -a    Run a program in it
  fleetbox rm web                  Delete it
  fleetbox run -- uname -a         Run a program in a temporary VM

Values:
  TIME   30s, 5m, 1m30s (default unit: seconds)
  SIZE   512M, 2G, 1.5G (powers of 1024; the default unit depends on the option)

Exit codes:
  0      Success
  1      A test or command failed, or the named VM, image or snapshot does not exist
  2      The request is invalid
  3      The host is missing a requirement; run `fleetbox doctor` for details
  4      The guest failed
  5      A crash test, a fault test or a strict test is inconclusive
  70     A bug in fleetbox
  130    Interrupted

`run`, `runner`, `ssh` and `exec` return the guest command's exit code, 128 plus the signal number
if a signal killed it, or 255 if it could not be run.

Environment:
  FLEETBOX_HOME   State directory, where VMs and images are stored [default: ~/.fleetbox]";

pub(super) const UP: &str = "\
Examples:
  fleetbox up web
  fleetbox up web --image ubuntu-24.04 --memory 2G --cpus 4
  fleetbox up a b c                Start three VMs that can reach each other by name
  fleetbox up node -n 3            Start a cluster of node-1, node-2 and node-3
  fleetbox up copy --from before   Start a VM from the snapshot `before`
  fleetbox up cache --container redis:8
  fleetbox up --compose compose.yaml";

pub(super) const TEST: &str = "\
Examples:
  fleetbox test -- ./test.sh
  fleetbox test --vms web,db --setup ./install.sh -- go test -count=1 ./...

Inside the command, use the labels as VM names: `fleetbox exec web -- uname`, or
`ssh -F $FLEETBOX_SSH_CONFIG web`. Each VM gets 1G of memory by default.

The exit code is the command's own, or 4 if it succeeded but a guest is unhealthy, 5 if --strict
found that it checked nothing, 124 if it timed out, 127 if it was not found, or 255 if the test
could not be run.";

pub(super) const WAIT: &str = "\
Examples:
  fleetbox wait web --unit nginx --http 80/health
  fleetbox wait node --port 2379 --timeout 30s";

pub(super) const HEALTH: &str = "\
Examples:
  fleetbox health web
  fleetbox health node --allow-health 'flaky.service' -o json

Lists the problems since the VM booted. Inside `fleetbox test`, it lists the problems since the test
began. The exit code is 4 if there are any.";

pub(super) const FAULT_SEARCH: &str = "\
Examples:
  fleetbox fault search node --kinds partition --workload ./write.sh --check ./check.sh
  fleetbox fault search node --plan plan.txt --workload ./write.sh --check ./check.sh

In the workload and the check, the names of the cluster and its VMs refer to the fork under test.
The exit code is 1 if a plan fails, or 5 if there are warnings and --strict is set.";

pub(super) const FAULT_TEST: &str = "\
Examples:
  fleetbox fault test --setup ./install.sh --start ./serve --write ./add --read ./list \\
    --availability majority
  fleetbox fault test node --start ./serve --write ./add --read ./list --plan plan.txt

The commands run in each member. $FLEETBOX_MEMBER, $FLEETBOX_NUMBER and $FLEETBOX_ADDRESS identify
that member, and $FLEETBOX_VMS and $FLEETBOX_ADDRESSES list all members. The exit code is 1 if the
test finds a failure, and 5 if it is inconclusive.";

pub(super) const FAULT_SCENARIO: &str = "\
Examples:
  fleetbox fault scenario leader-last --fault-length 20s >my.plan
  fleetbox fault scenario lagging-follower --vms 5 --step compact

No VM is started. A real test measures times and flush sizes on the running system, so its plans
have other values for them.";

pub(super) const CACHE: &str = "\
Examples:
  fleetbox cache
  fleetbox cache --paths | tar -cf \"$(fleetbox cache --key).tar\" -T -

The paths include the private SSH key for logging in to the guests.";

pub(super) const CONSOLE: &str = "\
Examples:
  fleetbox up web --console-login secret
  fleetbox console web             Log in as the user fleetbox";

pub(super) const WARM: &str = "\
Examples:
  fleetbox warm --workspace
  cargo fleetbox warm --only debian_13 -p server";

pub(super) const RESUME: &str = "\
Examples:
  fleetbox resume                  Continue after vm.breakpoint() or FLEETBOX_PAUSE=failed";

pub(super) const DUMP: &str = "\
Examples:
  fleetbox up dev --kernel bzImage --keep-failed
  fleetbox dump dev vmcore         Works even after a kernel panic";

pub(super) const DISK: &str = "\
Examples:
  fleetbox up nas --add-disk data:10G --disk-slots 1
  fleetbox disk attach nas spare:10G,bus=scsi
  fleetbox disk detach nas data
  fleetbox disk grow nas 40G";

pub(super) const DOWN: &str = "\
Examples:
  fleetbox down web
  fleetbox down node --grace 5s";

pub(super) const RESTART: &str = "\
Examples:
  fleetbox restart web
  fleetbox restart node-1 node-2";

pub(super) const LS: &str = "\
Examples:
  fleetbox ls
  fleetbox ls node -o json
  fleetbox ls -q | xargs fleetbox rm -f";

pub(super) const INSPECT: &str = "\
Examples:
  fleetbox inspect web
  fleetbox inspect web -o json | jq -r '.[0].paths.console'";

pub(super) const RUN: &str = "\
Examples:
  fleetbox run -- uname -a
  fleetbox run 'echo one; echo two'
  fleetbox run -e LANG=C -w /tmp -- sh -c 'pwd; locale'
  fleetbox run -it --image debian-13";

pub(super) const RUNNER: &str = "\
Examples:
  CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER='fleetbox runner' cargo test
  go test -exec 'fleetbox runner --sudo' ./...
  meson test --wrapper 'fleetbox runner --host-root'
  fleetbox runner --sudo ./my-tests --exact a_test";

pub(super) const SSH: &str = "\
Examples:
  fleetbox ssh web
  fleetbox ssh web journalctl -b
  fleetbox ssh web 'echo one; exit 7'
  fleetbox ssh -t web top";

pub(super) const EXEC: &str = "\
Examples:
  fleetbox exec web -- sh -c 'exit 7'
  fleetbox exec -e LANG=C -w /var/log web ls -l
  fleetbox exec -u root web systemctl restart nginx
  fleetbox exec -it web bash";

pub(super) const CONTAINER: &str = "\
Examples:
  fleetbox up cache --container redis:8
  fleetbox container exec cache redis-cli ping
  fleetbox container logs cache";

pub(super) const CONTAINER_EXEC: &str = "\
Examples:
  fleetbox container exec cache redis-cli ping
  fleetbox container exec -it -u root cache sh";

pub(super) const CONTAINER_LOGS: &str = "\
Examples:
  fleetbox container logs cache -n 20";

pub(super) const CONTAINER_STOP: &str = "\
Examples:
  fleetbox container stop cache";

pub(super) const CONTAINER_START: &str = "\
Examples:
  fleetbox container start cache
  fleetbox wait cache --healthy";

pub(super) const CP: &str = "\
Examples:
  fleetbox cp site web:            Copy into the guest user's home directory
  fleetbox cp nginx.conf web:/tmp/nginx.conf
  fleetbox cp web:/var/log logs --max-bytes 500M";

pub(super) const SSH_CONFIG: &str = "\
Examples:
  fleetbox ssh-config > ssh.conf && ssh -F ssh.conf web
  rsync -e 'ssh -F ssh.conf' -a site/ web:site/";

pub(super) const LOGS: &str = "\
Examples:
  fleetbox logs web
  fleetbox logs -f -n 20 web";

pub(super) const PORT: &str = "\
Examples:
  curl http://$(fleetbox port web 80)
  fleetbox port web 80 --listen 127.0.0.1:8080
  fleetbox port web 80 --publish 0.0.0.0:8080";

pub(super) const NET: &str = "\
Examples:
  fleetbox net link a b --latency 50ms --loss 10%
  fleetbox net partition a,b / c
  fleetbox net show
  fleetbox net heal a";

pub(super) const NET_RUN: &str = "\
Examples:
  fleetbox net run db -- redis-cli -c -h db-1 get key
  fleetbox net run web -- ping -c 1 web";

pub(super) const NET_ISOLATE: &str = "\
Examples:
  fleetbox net isolate web
  fleetbox net isolate db-1 --network replication     Clients can still reach it";

pub(super) const NET_ATTACH: &str = "\
Examples:
  fleetbox up web --nic back --nic-slots 1 && fleetbox net attach web back";

pub(super) const NET_DETACH: &str = "\
Examples:
  fleetbox net detach web 52:54:01:0a:d5:0a";

pub(super) const NET_UNPLUG: &str = "\
Examples:
  fleetbox net unplug web back
  fleetbox net unplug web 02:00:00:00:00:07     Unplug a specific NIC
  fleetbox net heal web                         Plug it back in";

pub(super) const NET_PARTITION: &str = "\
Examples:
  fleetbox net partition a,b / c
  fleetbox net partition a b c     Put each VM in its own group";

pub(super) const NET_CUT: &str = "\
Examples:
  fleetbox net cut a b";

pub(super) const NET_LINK: &str = "\
Examples:
  fleetbox net link a --latency 50ms --jitter 10ms
  fleetbox net link a b --loss 10% --bandwidth 1mbit";

pub(super) const NET_EGRESS: &str = "\
Examples:
  fleetbox net egress web deny
  fleetbox net egress web only deb.debian.org 10.0.0.0/8";

pub(super) const NET_CAPTURE: &str = "\
Examples:
  fleetbox net capture web -w web.pcap
  fleetbox net capture node -w - | tcpdump -n -r -";

pub(super) const NET_HEAL: &str = "\
Examples:
  fleetbox net heal node";

pub(super) const NET_SHOW: &str = "\
Examples:
  fleetbox net show
  fleetbox net show node -o json
  fleetbox net show --traffic        Show frame counts for each NIC";

pub(super) const FAULT: &str = "\
Examples:
  fleetbox fault power-cut web
  fleetbox fault disk web --iops 20 --write-errors
  fleetbox fault clock web --by=-1h
  fleetbox fault plan node --over 5m --seed 7";

pub(super) const FAULT_POWER_CUT: &str = "\
Examples:
  fleetbox fault power-cut web && fleetbox up web
  fleetbox fault power-cut --torn 7 db";

pub(super) const FAULT_BLACKOUT: &str = "\
Examples:
  fleetbox fault blackout node-1 node-2";

pub(super) const FAULT_CUT_AT_FLUSH: &str = "\
Examples:
  fleetbox fault cut-at-flush db --nth 3 --during 'store compact'
  fleetbox fault cut-at-flush node-1 node-2 node-3 --torn 7";

pub(super) const FAULT_DAMAGE: &str = "\
Examples:
  fleetbox fault damage db '/var/lib/store/*.log'
  fleetbox fault damage db /var/lib/store --kind old-block --after 'store add 1'";

pub(super) const FAULT_RESET: &str = "\
Examples:
  fleetbox fault reset web";

pub(super) const FAULT_PAUSE: &str = "\
Examples:
  fleetbox fault pause node-1";

pub(super) const FAULT_RESUME: &str = "\
Examples:
  fleetbox fault resume node-1";

pub(super) const FAULT_MEMORY: &str = "\
Examples:
  fleetbox fault memory web --take 1G
  fleetbox fault memory web --take 0";

pub(super) const FAULT_DISK: &str = "\
Examples:
  fleetbox fault disk web --iops 20 --write-errors
  fleetbox fault disk web --leave 10M
  fleetbox fault disk web --heal";

pub(super) const FAULT_CLOCK: &str = "\
Examples:
  fleetbox fault clock web --by 90s
  fleetbox fault clock web --by=-1h";

pub(super) const FAULT_PLAN: &str = "\
Examples:
  fleetbox fault plan node --over 5m --seed 7
  fleetbox fault plan node --dry-run > plan.txt";

pub(super) const FAULT_REPLAY: &str = "\
Examples:
  fleetbox fault replay node plan.txt";

pub(super) const FAULT_TIMELINE: &str = "\
Examples:
  fleetbox fault timeline node
  fleetbox fault timeline node -o json";

pub(super) const CRASH: &str = "\
Examples:
  fleetbox crash test --workload 'date > a; mark a' --check 'xargs -r ls'
  fleetbox crash shell crash-1a2b3c4dx";

pub(super) const CRASH_TEST: &str = "\
Examples:
  fleetbox crash test --workload 'date > a; mark a' --check 'xargs -r ls'
  fleetbox crash test --strict --workload 'date > a; sync a .; mark a' --check 'xargs -r ls'

The setup, workload and check run in the guest with `sh -e`, in the mount point of a new disk.
The check can also read the marks from the file $FLEETBOX_MARKS.
With --container, the disk holds the container's volumes; `in-container PROGRAM` runs inside it.
The exit code is 1 if a state fails, and 5 if the result is inconclusive.";

pub(super) const CRASH_REPLAY: &str = "\
Examples:
  fleetbox crash replay crash-1a2b3c4dx";

pub(super) const CRASH_SHELL: &str = "\
Examples:
  fleetbox crash shell crash-1a2b3c4dx
  fleetbox crash shell crash-1a2b3c4dx -- ls -l";

pub(super) const RM: &str = "\
Examples:
  fleetbox rm web
  fleetbox rm -y node
  fleetbox rm -f web               Succeeds even if web does not exist";

pub(super) const PRUNE: &str = "\
Examples:
  fleetbox prune
  fleetbox prune -o json";

pub(super) const SERVE: &str = "\
The client starts this command on the host named by `FLEETBOX_HOST`, and gains all of the
command's privileges.

Examples:
  fleetbox serve --stdio";

pub(super) const SNAPSHOT: &str = "\
Examples:
  fleetbox snapshot save web before
  fleetbox up copy --from before
  fleetbox rm -f copy              A snapshot cannot be deleted while a fork of it is running
  fleetbox snapshot rm before";

pub(super) const SNAPSHOT_SAVE: &str = "\
Examples:
  fleetbox snapshot save web before
  fleetbox snapshot save node all-three";

pub(super) const SNAPSHOT_REVERT: &str = "\
Examples:
  fleetbox snapshot revert web";

pub(super) const SNAPSHOT_INPUTS: &str = "\
Examples:
  fleetbox snapshot inputs
  fleetbox snapshot inputs install -o json";

pub(super) const SNAPSHOT_LS: &str = "\
Examples:
  fleetbox snapshot ls
  fleetbox snapshot ls -o json";

pub(super) const SNAPSHOT_RM: &str = "\
Examples:
  fleetbox snapshot rm before
  fleetbox snapshot rm -f before   Succeeds even if the snapshot does not exist";

pub(super) const IMAGE: &str = "\
Examples:
  fleetbox image ls
  fleetbox image pull ubuntu-24.04
  fleetbox image build -f web.image --as web-base";

pub(super) const IMAGE_LS: &str = "\
Examples:
  fleetbox image ls
  fleetbox image ls -o json";

pub(super) const IMAGE_PULL: &str = "\
Examples:
  fleetbox image pull debian-12
  fleetbox image pull 'https://example.org/disk.qcow2#sha256=0123…'
  fleetbox image pull --refresh https://example.org/latest.raw.xz";

pub(super) const IMAGE_RM: &str = "\
Examples:
  fleetbox image rm debian-12
  fleetbox image rm -f web-base    Delete it even if VMs are based on it";

pub(super) const IMAGE_IMPORT: &str = "\
Examples:
  fleetbox image import disk.qcow2 mine && fleetbox up web --image mine";

pub(super) const IMAGE_BUILD: &str = "\
Examples:
  fleetbox image build debian-12
  fleetbox image build debian-12 --include nginx,curl --as web-base
  fleetbox image build -f web.image --as web-base";

pub(super) const DOCTOR: &str = "\
Examples:
  fleetbox doctor
  fleetbox doctor --boot --full
  fleetbox doctor --boot ubuntu-24.04 -o json";

pub(super) const VERSION: &str = "\
Examples:
  fleetbox version
  fleetbox version -o json";

pub(super) const COMPLETION: &str = "\
Examples:
  source <(fleetbox completion bash)
  fleetbox completion fish > ~/.config/fish/completions/fleetbox.fish";

pub(super) const MAN: &str = "\
Examples:
  fleetbox man ~/.local/share/man/man1";
