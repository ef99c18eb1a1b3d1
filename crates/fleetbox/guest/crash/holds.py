"""Keeps threads from returning from their system calls. It uses ptrace, since a parent would see SIGSTOP."""

import contextlib
import ctypes
import os
import signal

from .system import libc

PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
# This is __WALL of waitpid(2).
WAIT_FOR_THREADS = 0x40000000


class ThreadHolds:
    """A held thread runs no further instruction of its program, but only stops once its system call has ended.

    Nothing here waits for that, because the call may in turn wait for another held thread, as vfork waits for its child.
    """

    def __init__(self) -> None:
        # The signal to deliver when each thread is released, or 0.
        self.held: "dict[int, int]" = {}
        # This becomes readable when a thread has stopped.
        self.stops, notifier = os.pipe2(os.O_NONBLOCK)
        signal.set_wakeup_fd(notifier)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def hold(self, thread: int) -> bool:
        """Fails if the thread has ended, or has another tracer."""
        # The list is not enough: if another thread calls exec, the new program gets the ID of the first one.
        if thread in self.held and libc.ptrace(PTRACE_INTERRUPT, thread, None, None) == 0:
            return True
        if any(libc.ptrace(request, thread, None, None) != 0 for request in (PTRACE_SEIZE, PTRACE_INTERRUPT)):
            return False
        self.held[thread] = 0
        return True

    def take_stopped(self) -> "list[int]":
        """The threads that have stopped or ended since the last call."""
        with contextlib.suppress(BlockingIOError):
            os.read(self.stops, 4096)
        stopped = []
        # This also reaps threads that were killed while they were held. Their parents cannot wait for them before that.
        with contextlib.suppress(ChildProcessError):
            while True:
                thread, status = os.waitpid(-1, WAIT_FOR_THREADS | os.WNOHANG)
                if thread == 0:
                    break
                if thread in self.held:
                    stopped.append(thread)
                    # A stop for a signal, unlike our own, has no event number. That signal must still be delivered.
                    self.held[thread] = os.WSTOPSIG(status) if status >> 16 == 0 else 0
        return stopped

    def release(self, threads: "set[int]") -> None:
        """The threads must have stopped."""
        for thread in threads:
            libc.ptrace(PTRACE_DETACH, thread, None, ctypes.c_long(self.held.pop(thread, 0)))
