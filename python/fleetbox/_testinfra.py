"""A testinfra backend that shares the SSH connection of `vm.run`. Its commands appear on the failure page."""

from typing import Any

from testinfra.backend.base import BaseBackend, CommandResult
from testinfra.host import Host

from fleetbox._command import FleetboxError
from fleetbox._vm import Vm


class VmBackend(BaseBackend):
    NAME = "fleetbox"
    # The `host` fixture gets its value before the VM starts.
    vm: Vm | None = None

    def connect(self, vm: Vm) -> None:
        self.vm = vm
        self.hostname = vm.name

    def run(self, command: str, *args: str, **kwargs: Any) -> CommandResult:
        __tracebackhide__ = True
        if self.vm is None:
            raise FleetboxError("this host has no VM", "usage", "add the fleetbox marker to the test")
        line = self.get_command(command, *args)
        ended = self.vm._caller.call(["ssh", self.vm.label, "--", line], description=f"{self.vm.label}: {line!r}")
        return self.result(ended.returncode, line.encode(), ended.stdout, ended.stderr)


def new_host(*, sudo: bool, sudo_user: str | None = None) -> Host:
    """`testinfra.get_host` would return a cached host, which remembers facts about another VM."""
    host = Host(VmBackend("vm", sudo=sudo, sudo_user=sudo_user))
    host.backend.set_host(host)
    return host
