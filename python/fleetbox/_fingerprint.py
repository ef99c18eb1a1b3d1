"""Describes the code and values that a setup function can reach, as they are in memory.

Source files are not enough. A constant may come from the environment or from a file that was read at import time, and
Python may have loaded outdated bytecode.
"""

import argparse
import dataclasses
import datetime
import dis
import enum
import functools
import ipaddress
import logging
import numbers
import re
import string
import sys
import threading
import types
import uuid
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import PurePath
from typing import Any

import _pytest

from fleetbox._stdlib import os

PLAIN_TYPES = (type(None), str, bytes, bytearray, numbers.Number, range, slice, PurePath, enum.Enum, uuid.UUID)
TIME_TYPES = (datetime.date, datetime.time, datetime.timedelta, datetime.timezone)
ADDRESS_TYPES = (ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network)
RECORD_TYPES = (types.SimpleNamespace, argparse.Namespace, string.Template)
FOREIGN_DIRECTORIES = tuple(os.path.dirname(file) + "/" for file in (argparse.__file__, _pytest.__file__, __file__))
# Nothing that these contain can reach a guest, except from the environment, whose reads are tracked.
STATELESS_TYPES = (
    logging.Logger,
    type(os.environ),
    type(threading.Lock()),
    type(threading.RLock()),
    types.EllipsisType,
    types.GetSetDescriptorType,
    types.MemberDescriptorType,
    types.MethodDescriptorType,
    types.WrapperDescriptorType,
)
STATELESS_TYPE_NAMES = ("object", "_abc_data", "_tuplegetter", "NotImplementedType", "_HAS_DEFAULT_FACTORY_CLASS")
CACHE_TYPE = type(functools.cache(len))
# With these, code reaches values that it does not name.
INDIRECT_ACCESS = {"getattr", "globals", "vars", "eval", "exec", "modules", "import_module", "__import__", "__dict__"}
DEPTH_MAX = 50


def is_project_file(path: object) -> bool:
    """Whether a source file is neither Python's, pytest's or fleetbox's, nor part of an installed package."""
    if not isinstance(path, str) or not os.path.isabs(path) or path.startswith(FOREIGN_DIRECTORIES):
        return False
    return "/site-packages/" not in path and "/dist-packages/" not in path


def is_project_module(module: object) -> bool:
    # Attribute access would wake a lazy module. A namespace package has no file.
    names = getattr(module, "__dict__", {})
    return any(map(is_project_file, [names.get("__file__"), *(names.get("__path__") or [])]))


def names_in(code: types.CodeType) -> Iterator[str]:
    """The globals and attributes that the code mentions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from names_in(constant)


def imports_in(code: types.CodeType, package: str) -> Iterator[str]:
    """The modules that the code may import when it runs."""
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            # An unknown name may be a relative one.
            yield instruction.argval if instruction.argval in sys.modules else package
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from imports_in(constant, package)


def is_stub(value: object) -> bool:
    """Whether a test has put this into a module of the standard library."""
    if type(value) is types.FunctionType:
        return is_project_file(value.__code__.co_filename)
    return any(kind.__name__ == "NonCallableMock" for kind in type(value).__mro__)


class Fingerprint:
    def __init__(self, excluded: Sequence[object] = ()) -> None:
        # The digest of each global, by its full name.
        self.globals: dict[str, str] = {}
        # The types of the values whose content is unknown, and the globals that contain them.
        self.opaque: list[str] = []
        self.opaque_globals: list[str] = []
        # Why the code may use values that are not described here. The project's code has made those earlier.
        self.gaps: list[str] = []
        self._excluded = excluded
        self._digests: dict[int, str] = {}
        # An id is only unique while its object exists.
        self._alive: list[object] = []

    def digest(self, value: object, depth: int = 0) -> str:
        if id(value) not in self._digests:
            self._alive.append(value)
            self._digests[id(value)] = "cycle"
            description = self._describe(value, depth + 1)
            text = ascii([type(value).__qualname__, description])
            self._digests[id(value)] = sha256(text.encode()).hexdigest()[:24]
        return self._digests[id(value)]

    def function(self, function: types.FunctionType, depth: int = 0) -> str:
        names = set(names_in(function.__code__))
        imported = imports_in(function.__code__, function.__globals__.get("__package__") or "")
        self.gaps += [f"{function.__qualname__} uses `{name}`" for name in sorted(names & INDIRECT_ACCESS)]
        self.gaps += [
            f"{function.__qualname__} imports {name}" for name in imported if is_project_module(sys.modules.get(name))
        ]
        self._add_globals(function.__globals__, sorted(names), set(), depth)
        attributes = {name: value for name, value in vars(function).items() if name != "pytestmark"}
        defaults = [function.__defaults__, function.__kwdefaults__]
        return self.digest([function.__code__, defaults, function.__closure__, attributes], depth)

    def _add_globals(self, namespace: dict[str, Any], names: list[str], visited: set[int], depth: int) -> None:
        visited.add(id(namespace))
        module = str(namespace.get("__name__"))
        package = module.partition(".")[0]
        is_standard = package in sys.stdlib_module_names and not is_project_file(namespace.get("__file__"))
        is_tool = is_standard or package in ("pytest", "_pytest", "fleetbox")
        for name in filter(namespace.__contains__, names):
            value = namespace[name]
            full_name = f"{module}.{name}"
            if full_name in self._excluded:
                continue
            if issubclass(type(value), types.ModuleType):
                if id(vars(value)) not in visited:
                    self._add_globals(vars(value), names, visited, depth)
            elif not is_tool or is_stub(value) or full_name == "sys.argv":
                opaque_before = len(self.opaque)
                self.globals[full_name] = self.digest(value, depth)
                if len(self.opaque) > opaque_before:
                    self.opaque_globals.append(full_name)

    def _describe(self, value: Any, depth: int) -> object:
        # `isinstance` would wake a lazy proxy, such as Django's settings.
        kind = type(value)
        if issubclass(kind, PLAIN_TYPES + TIME_TYPES + ADDRESS_TYPES):
            return repr(value)
        if issubclass(kind, STATELESS_TYPES) or kind.__name__ in STATELESS_TYPE_NAMES:
            return None
        if depth > DEPTH_MAX:
            self.opaque.append(kind.__qualname__)
            return None
        if kind is types.ModuleType and is_project_module(value):
            self.gaps.append(f"it uses the module {value.__name__} as a value")
        if kind is CACHE_TYPE and value.cache_info().currsize:
            self.gaps.append(f"{value.__qualname__} has cached a result")
        if issubclass(kind, list | tuple):
            return [self.digest(item, depth) for item in value]
        if issubclass(kind, set | frozenset):
            return sorted(self.digest(item, depth) for item in value)
        if kind is types.FunctionType and is_project_file(value.__code__.co_filename):
            return self.function(value, depth)
        members = members_of(value)
        if members is None:
            self.opaque.append(kind.__qualname__)
        return self.digest(members, depth)


def members_of(value: Any) -> object:
    """What an object consists of, or None if that is not known."""
    kind = type(value)
    if issubclass(kind, dict | types.MappingProxyType):
        return list(value.items())
    if kind is types.CodeType:
        return [value.co_code, value.co_consts, value.co_names]
    if kind is types.CellType:
        return [] if value == types.CellType() else [value.cell_contents]
    if kind is functools.partial:
        return [value.func, value.args, value.keywords]
    if kind is types.MethodType:
        return [value.__func__, value.__self__]
    if kind in (staticmethod, classmethod):
        return value.__func__
    if kind is types.ModuleType:
        return value.__name__
    if kind is types.BuiltinFunctionType:
        return [value.__name__, value.__self__]
    if kind is types.FunctionType and "__wrapped__" not in vars(value):
        # This is a library's function.
        return [value.__module__, value.__qualname__, value.__closure__]
    if kind is functools.cached_property:
        return value.func
    if kind.__module__ == "typing" or kind in (types.GenericAlias, types.UnionType):
        return repr(value)
    if kind is property:
        return value.fget
    if kind is re.Pattern:
        return [value.pattern, value.flags]
    if issubclass(kind, type):
        if not is_project_module(sys.modules.get(value.__module__)):
            return value.__qualname__
        # Python adds some special attributes lazily.
        own = {name: item for name, item in vars(value).items() if not name.startswith("__") or callable(item)}
        return [value.__qualname__, value.__bases__, own]
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except AttributeError:
        attributes = {}
    if dataclasses.is_dataclass(kind):
        return [kind, [getattr(value, field.name, None) for field in dataclasses.fields(kind)], attributes]
    if issubclass(kind, RECORD_TYPES) or is_project_module(sys.modules.get(kind.__module__)):
        slots = [getattr(value, name, None) for name in sorted(getattr(kind, "__slots__", [])) if name[:2] != "__"]
        return [kind, attributes, slots]
    # A decorator from a library, such as functools.cache, leaves the function here.
    return attributes.get("__wrapped__")
