"""terminal.py LINE PROMPT ANSWER: runs the line on a terminal, and types the answer at each prompt."""

import os
import pty
import select
import signal
import sys
import termios

line, prompt, answer = sys.argv[1:]
pid, terminal = pty.fork()
if pid == 0:
    os.execvp("sh", ["sh", "-c", line])
signal.alarm(100)
shown = b""
answered = 0
while True:
    # Like a person, this types only once the screen is still.
    if not select.select([terminal], [], [], 0.5)[0]:
        open_prompts = shown.count(prompt.encode()) - answered
        assert open_prompts <= 1, f"two prompts at once: {shown}"
        if open_prompts:
            os.write(terminal, answer.encode())
            answered += 1
        continue
    try:
        data = os.read(terminal, 4096)
    except OSError:
        break
    if not data:
        break
    shown += data
echo = bool(termios.tcgetattr(terminal)[3] & termios.ECHO)
code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
print(f"{shown.decode()}\nprompts={answered} exit={code} echo={echo}")
