"""Adds a health check to the only image of an OCI layout. The arguments are the directory and a shell command."""

import hashlib
import json
import sys
from pathlib import Path

layout = Path(sys.argv[1])


def blob(descriptor):
    return layout / "blobs" / descriptor["digest"].replace(":", "/")


def replace(descriptor, document):
    data = json.dumps(document).encode()
    descriptor.update(digest="sha256:" + hashlib.sha256(data).hexdigest(), size=len(data))
    blob(descriptor).write_bytes(data)


index = json.loads((layout / "index.json").read_text())
manifest = json.loads(blob(index["manifests"][0]).read_text())
config = json.loads(blob(manifest["config"]).read_text())
config["config"]["Healthcheck"] = {"Test": ["CMD-SHELL", sys.argv[2]]}
replace(manifest["config"], config)
replace(index["manifests"][0], manifest)
(layout / "index.json").write_text(json.dumps(index))
