"""Combines the `fleetbox` markers that apply to a test."""

import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import pytest

from fleetbox._command import FleetboxError, to_flags

Node = pytest.Item | pytest.Collector
Options = dict[str, Any]
Scope = Literal["session", "package", "module", "class", "function"]

# From the widest to the narrowest.
SCOPES: dict[Scope, type[Node]] = {
    "session": pytest.Session,
    "module": pytest.Module,
    "class": pytest.Class,
    "function": pytest.Item,
}
CLUSTER_SIZE = 3
# These would apply to the bridge process instead of the test.
UNSUPPORTED = {
    "in_network": "use vm.forward, or cluster.fleetbox('net', 'run', ...)",
    "teardown": "use a fixture that yields",
    "test_timeout": "use pytest-timeout",
}


def image_fixture(scope: str) -> str:
    """The fixture whose parameter is the current one of the marker's `images`."""
    return f"_fleetbox_{scope}_image"


def parameters(item: Node) -> dict[str, Any]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def scope_node(item: Node, scope: Scope) -> Node:
    """As for pytest's fixtures, a test outside of any class is a class of its own."""
    return item.getparent(SCOPES[scope]) or item


def closest_markers_first(node: Node) -> Iterator[pytest.Mark]:
    """`iter_markers` lists a function before its parameter, and a base class before its subclass."""
    for ancestor in reversed(node.listchain()):
        if hasattr(ancestor, "callspec"):
            yield from ancestor.callspec.marks
        if isinstance(ancestor, pytest.Class):
            for base in ancestor.obj.__mro__:
                marks = vars(base).get("pytestmark", [])
                yield from marks if isinstance(marks, list) else [marks]
        yield from ancestor.own_markers


def marker_options(node: Node) -> Options:
    options: Options = {}
    for marker in closest_markers_first(node):
        if marker.name != "fleetbox":
            continue
        if marker.args:
            raise FleetboxError("the fleetbox marker only takes keyword arguments", "usage")
        has_closer_image = "image" in options or "images" in options
        for name, value in marker.kwargs.items():
            if name in UNSUPPORTED:
                raise FleetboxError(f"the fleetbox marker does not support {name}", "usage", UNSUPPORTED[name])
            if not (has_closer_image and name in ("image", "images")):
                # `from` is a keyword, so it is written `from_`.
                options.setdefault(name.rstrip("_"), value)
    if options.get("scope", "function") not in list(SCOPES):
        raise FleetboxError(f"unknown scope {options['scope']!r}", "usage", f"use one of: {', '.join(SCOPES)}")
    if "images" in options:
        # pytest would skip a test with an empty list of parameters.
        if not isinstance(options["images"], list | tuple) or not options["images"] or "image" in options:
            raise FleetboxError("images must be a non-empty list, and cannot be combined with image", "usage")
    return options


def vm_options(marked: Node, item: pytest.Item, *, takes_cluster: bool) -> Options:
    """The options that the markers of a node give to the VMs of this test."""
    options = marker_options(marked)
    options.pop("scope", None)
    if images := options.pop("images", None):
        chosen = (parameters(item).get(image_fixture(scope)) for scope in reversed(SCOPES))
        options["image"] = next((image for image in chosen if image in images), None)
        is_on_parameter = hasattr(item, "callspec") and any("images" in mark.kwargs for mark in item.callspec.marks)
        if options["image"] is None or is_on_parameter:
            hint = "put images on a function, class or module, and take the VM as an argument"
            raise FleetboxError("this test cannot be repeated for each image", "usage", hint)
    if isinstance(options.get("vms"), list | tuple):
        options["vms"] = ",".join(options["vms"])
    if takes_cluster and "from" not in options and "compose" not in options:
        options.setdefault("vms", CLUSTER_SIZE)
    return options


def command_flags(options: Options, owner: Node) -> list[str]:
    """The flags of `fleetbox test`, except those for a setup function."""
    options = {"name": owner.nodeid or "session", **options, "reproduce": command_line(owner)}
    if callable(options.get("setup")):
        del options["setup"]
    groups = options.pop("groups", None)
    if isinstance(groups, Mapping):
        groups = {name: labels if isinstance(labels, str) else ",".join(labels) for name, labels in groups.items()}
    return to_flags(options) + to_flags({"group": groups})


def command_line(node: Node) -> str:
    return shlex.join(["pytest", node.nodeid or "."])
