"""Describes the code and values that a setup function can reach, as they are in memory.

Source files are not enough. A constant may come from the environment or from a file that was read at import time, and
Python may have loaded outdated bytecode.
"""

import argparse
import dataclasses
import datetime
import enum
import functools
import hashlib
import numbers
import os
import re
import string
import sys
import types
import uuid
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any

PLAIN_TYPES = (type(None), str, bytes, bytearray, numbers.Number, range, slice, PurePath, enum.Enum, uuid.UUID)
TIME_TYPES = (datetime.date, datetime.time, datetime.timedelta)
RECORD_TYPES = (types.SimpleNamespace, argparse.Namespace, string.Template)
FOREIGN_DIRECTORIES = (os.path.dirname(os.__file__) + "/", os.path.dirname(__file__) + "/")
DEPTH_MAX = 50


def is_project_file(path: object) -> bool:
    """Whether a source file is neither Python's, nor fleetbox's, nor part of an installed package."""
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


class Fingerprint:
    def __init__(self) -> None:
        # The digest of each global, by its full name.
        self.globals: dict[str, str] = {}
        # The types of the values whose content is unknown.
        self.opaque: list[str] = []
        self._digests: dict[int, str] = {}
        # An id is only unique while its object exists.
        self._alive: list[object] = []

    def digest(self, value: object, depth: int = 0) -> str:
        if id(value) not in self._digests:
            self._alive.append(value)
            self._digests[id(value)] = "cycle"
            description = self._describe(value, depth + 1) if depth < DEPTH_MAX else None
            text = ascii([type(value).__qualname__, description])
            self._digests[id(value)] = hashlib.sha256(text.encode()).hexdigest()[:24]
        return self._digests[id(value)]

    def function(self, function: types.FunctionType, depth: int = 0) -> str:
        self._add_globals(function.__globals__, sorted(set(names_in(function.__code__))), set(), depth)
        return self.digest([function.__code__, function.__defaults__, function.__kwdefaults__, function.__closure__], depth)

    def _add_globals(self, namespace: dict[str, Any], names: list[str], visited: set[int], depth: int) -> None:
        visited.add(id(namespace))
        for name in filter(namespace.__contains__, names):
            value = namespace[name]
            if not issubclass(type(value), types.ModuleType):
                self.globals[f"{namespace.get('__name__')}.{name}"] = self.digest(value, depth)
            elif is_project_module(value) and id(vars(value)) not in visited:
                self._add_globals(vars(value), names, visited, depth)

    def _describe(self, value: Any, depth: int) -> object:
        # `isinstance` would wake a lazy proxy, such as Django's settings.
        kind = type(value)
        if issubclass(kind, PLAIN_TYPES + TIME_TYPES):
            return repr(value)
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
