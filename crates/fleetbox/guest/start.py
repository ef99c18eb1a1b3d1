"""Reads a Python program from standard input and runs it. The rest of the input belongs to the program.

The input begins with a line that holds the length of a list of fields, which are separated by NUL: the cache directory,
the program's digest, its settings, and then the path and text of each file. The first file is the main one.

Compiling is slow in an emulated guest, so compiled files are cached. The source always comes along, so a cached file that
is damaged, outdated or cannot be written only costs time.
"""

import marshal
import os
import sys
from binascii import crc32

# Importing these would take longer than most programs do.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any


class Program:
    """Also an importer for the program's modules (importlib.abc.MetaPathFinder and Loader)."""

    def __init__(self, fields: "list[str]") -> None:
        self.cache, self.digest, self.settings, self.main = fields[:4]
        self.sources = dict(zip(fields[3::2], fields[4::2]))

    def header(self, path: str, compiled: bytes) -> bytes:
        return f"{path} {self.digest} {sys.hexversion} {crc32(compiled)}".encode()

    def code(self, path: str) -> "Any":
        cached = self.cache + "/" + path.replace("/", "-")
        try:
            with open(cached, "rb") as file:
                header, _, compiled = file.read().partition(b"\n")
            if header == self.header(path, compiled):
                return marshal.loads(compiled)
        except OSError:
            pass
        code = compile(self.sources[path], path, "exec")
        compiled = marshal.dumps(code)
        try:
            os.makedirs(self.cache, 0o700, exist_ok=True)
            with open(cached, "wb") as file:
                file.write(self.header(path, compiled) + b"\n" + compiled)
        except OSError:
            pass
        return code

    def find_spec(self: "Any", name: str, *_: object) -> "ModuleSpec | None":
        for ending in (".py", "/__init__.py"):
            path = name.replace(".", "/") + ending
            if path in self.sources:
                from importlib.machinery import ModuleSpec

                spec = ModuleSpec(name, self, origin=path, is_package=ending != ".py")
                spec.has_location = True
                return spec
        return None

    def create_module(self, _: "ModuleSpec") -> None:
        return None

    def exec_module(self, module: "ModuleType") -> None:
        exec(self.code(str(module.__file__)), module.__dict__)

    def get_data(self, path: str) -> bytes:
        return self.sources[path].encode()


def main() -> None:
    length = int(sys.stdin.buffer.readline())
    text = sys.stdin.buffer.read(length)
    if len(text) != length:
        sys.exit("the program did not arrive in full")
    program: "Any" = Program(text.decode().split("\0"))
    sys.meta_path.insert(0, program)
    variables = {"__name__": "__main__", "__package__": os.path.dirname(program.main)}
    exec(program.settings, variables)
    exec(program.code(program.main), variables)


main()
