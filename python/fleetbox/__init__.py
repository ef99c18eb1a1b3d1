"""Real Linux VMs as pytest fixtures. The plugin provides `vm` and `cluster`; these are their types."""

from fleetbox._command import FleetboxError, find_binary
from fleetbox._vm import Address, Cluster, CommandError, CommandResult, Container, Vm

__all__ = ["Address", "Cluster", "CommandError", "CommandResult", "Container", "FleetboxError", "Vm", "find_binary"]
