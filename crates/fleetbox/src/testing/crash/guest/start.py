"""Starts the agent from the directory in the first argument.

If the second argument is "install", the first line of input is a JSON object with the agent's files. A fork finds them
installed and compiled.
"""

import importlib
import json
import os
import sys

directory = sys.argv.pop(1)
os.umask(0o022)
if sys.argv.pop(1) == "install":
    os.makedirs(directory + "/guest", exist_ok=True)
    for name, text in json.loads(sys.stdin.buffer.readline()).items():
        with open(f"{directory}/guest/{name}", "wb") as file:
            file.write(text.encode())
sys.path.insert(0, directory)
agent = importlib.import_module("guest.agent")
# The host waits for this, so the buffered read above cannot have swallowed a request.
print(json.dumps({"done": None}), flush=True)
agent.main()
