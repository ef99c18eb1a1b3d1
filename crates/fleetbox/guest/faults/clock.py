"""Sets the wall clock. One process reads and sets it, because a busy guest would lose seconds between two.

move          moves the clock by the seconds in each line of input, and answers with the monotonic time
jump SCRIPT   the same, after running the text of before_jump.sh
note-lead     notes how far the clock is ahead of the host's, before a pause
restore-lead  sets it that far ahead again
"""

import os
import sys
import time

LEAD_FILE = "/run/fleetbox-clock"


def host_time() -> float:
    """The host sends its time when asked, so that this program's own start does not count."""
    print(flush=True)
    return float(sys.stdin.readline())


def move() -> None:
    for line in sys.stdin:
        if float(line):
            time.clock_settime(time.CLOCK_REALTIME, time.time() + float(line))
        print(time.monotonic(), flush=True)


def jump(script: str) -> None:
    if os.system(f"exec </dev/null >&2\n{script}") != 0:
        sys.exit(1)
    move()


def note_lead() -> None:
    now = host_time()
    lead = time.time() - now
    with open(LEAD_FILE, "w") as file:
        file.write(repr(lead))


def restore_lead() -> None:
    with open(LEAD_FILE) as file:
        lead = float(file.read())
    os.unlink(LEAD_FILE)
    time.clock_settime(time.CLOCK_REALTIME, host_time() + lead)


if sys.argv[1] == "jump":
    jump(sys.argv[2])
else:
    {"move": move, "note-lead": note_lead, "restore-lead": restore_lead}[sys.argv[1]]()
