"""The standard library as it was when pytest loaded the plugin.

A test that patches `deploy.subprocess.run` changes the one module that everybody shares, so its mock would answer for the
guest. Undoing the patches around each call would expose the test's other threads to the real thing. So the plugin has
its own copies, and must use them for all that it does while a test runs.
"""

import builtins
import importlib
import types
from typing import TYPE_CHECKING, Any

__all__ = ["_socket", "io", "json", "marshal", "os", "select", "signal", "subprocess", "tempfile", "time"]

# These are loaded a second time, because their functions call each other and other modules.
RELOADED = ("subprocess", "tempfile", "selectors")


def private_copy(name: str) -> Any:
    """The result is no module, because pyfakefs and freezegun replace the modules that they find in any other."""
    names = dict(vars(importlib.import_module(name)))
    if name == "os":
        names["path"] = private_copy("os.path")
    elif name in RELOADED:
        code = names["__loader__"].get_code(name)
        names = {"__name__": f"{__name__}.{name}", "__builtins__": dict(vars(builtins))}
        exec(code, names)
        modules = {key: value.__name__ for key, value in names.items() if isinstance(value, types.ModuleType)}
        names.update({key: private_copy(module) for key, module in modules.items()})
    return types.SimpleNamespace(**{key: value for key, value in names.items() if not key.startswith("__")})


if TYPE_CHECKING:
    import _socket
    import io
    import json
    import marshal
    import os
    import select
    import signal
    import subprocess
    import tempfile
    import time
else:
    globals().update({name: private_copy(name) for name in __all__})
