"""A testinfra backend that shares the SSH connection of `vm.run`. Its commands appear on the failure page."""

from typing import Any

from testinfra.backend.ansible import AnsibleBackend
from testinfra.backend.base import BaseBackend, CommandResult
from testinfra.host import Host

from fleetbox._command import FleetboxError
from fleetbox._vm import Vm


class VmBackend(BaseBackend):
    NAME = "fleetbox"
    HAS_RUN_ANSIBLE = True
    # The `host` fixture gets its value before the VM starts.
    vm: Vm | None = None

    def connect(self, vm: Vm) -> None:
        self.vm = vm
        self.hostname = vm.name

    def _connected_vm(self) -> Vm:
        __tracebackhide__ = True
        if self.vm is None:
            raise FleetboxError("this host has no VM", "usage", "add the fleetbox marker to the test")
        return self.vm

    def run(self, command: str, *args: str, **kwargs: Any) -> CommandResult:
        __tracebackhide__ = True
        vm = self._connected_vm()
        line = self.get_command(command, *args)
        ended = vm._caller.call(["ssh", vm.label, "--", line], description=f"{vm.label}: {line!r}")
        return self.result(ended.returncode, line.encode(), ended.stdout, ended.stderr)

    def _ansible(self) -> AnsibleBackend:
        vm = self._connected_vm()
        # Ansible makes its own connections. This call shows that the test has used its VM.
        vm._caller.output("inspect", vm.label)
        return AnsibleBackend(vm.label, ansible_inventory=str(vm.inventory))

    def run_ansible(self, module_name: str, module_args: str | None = None, **options: Any) -> Any:
        return self._ansible().run_ansible(module_name, module_args, **options)

    def get_variables(self) -> dict[str, Any]:
        return self._ansible().get_variables()


def new_host(*, sudo: bool, sudo_user: str | None = None) -> Host:
    """`testinfra.get_host` would return a cached host, which remembers facts about another VM."""
    host = Host(VmBackend("vm", sudo=sudo, sudo_user=sudo_user))
    host.backend.set_host(host)
    return host
