"""Lifts a test's mocks of the standard library while a setup function runs.

The setup only runs within that test by chance. With `subprocess.run` mocked, it would skip its build, and every other test
would get the result.
"""

import contextlib
import pathlib
import sys
from collections.abc import Iterator

MODULES = (
    "builtins datetime glob io json os os.path pathlib shutil socket subprocess tempfile time urllib.request".split()
)


class RealLibrary:
    def __init__(self) -> None:
        owners = [pathlib.Path, *(sys.modules[name] for name in MODULES if name in sys.modules)]
        self._functions = {owner: {name: it for name, it in vars(owner).items() if callable(it)} for owner in owners}

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        with contextlib.ExitStack() as undo:
            # pyfakefs also patches the project's own modules, so it has to do that itself.
            patcher_class = getattr(sys.modules.get("pyfakefs.fake_filesystem_unittest"), "Patcher", None)
            patcher = getattr(patcher_class, "PATCHER", None)
            if patcher and getattr(patcher, "_patching", False):
                patcher.pause()
                undo.callback(patcher.resume)
            for owner, functions in self._functions.items():
                for name, real in functions.items():
                    current = vars(owner).get(name, real)
                    if current is not real:
                        setattr(owner, name, real)
                        undo.callback(setattr, owner, name, current)
            yield
