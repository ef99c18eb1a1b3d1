"""Lists the package's public names with their parameters. As a program, it prints them as JSON."""

import inspect
import json

import fleetbox

SPECIAL_METHODS = {"__bool__", "__getitem__", "__iter__", "__len__"}
# Only the plugin creates these.
PRIVATE_CONSTRUCTORS = {"Vm", "Cluster", "Container", "FleetboxWarning"}


def parameters(item):
    if not callable(item):
        return []
    return [
        f"{parameter.kind.name} {parameter.replace(annotation=parameter.empty)}"
        for parameter in inspect.signature(item).parameters.values()
    ]


def public_api():
    api = {}
    for name in fleetbox.__all__:
        item = getattr(fleetbox, name)
        api[name] = [] if name in PRIVATE_CONSTRUCTORS else parameters(item)
        for member, value in inspect.getmembers(item, lambda it: inspect.isfunction(it) or isinstance(it, property)):
            if not member.startswith("_") or member in SPECIAL_METHODS:
                api[f"{name}.{member}"] = parameters(value)
    return api


if __name__ == "__main__":
    print(json.dumps(public_api(), indent=2))
