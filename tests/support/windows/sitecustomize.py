"""On ``PYTHONPATH``, this directory makes the package, though not the libraries, see Windows."""

# Loaded first, so that they choose their implementations for the real platform.
import asyncio  # noqa: F401
import os
import platform
import select
import signal
import sys

import kombu.transport.redis  # noqa: F401

for module, names in (
    (
        os,
        (
            "register_at_fork",
            "memfd_create",
            "pidfd_open",
            "pread",
            "pwrite",
            "readv",
            "writev",
            "killpg",
        ),
    ),
    (select, ("epoll", "poll")),
    (signal, ("SIGKILL", "SIGSTOP", "SIGCONT", "SIGUSR1")),
):
    for name in names:
        vars(module).pop(name, None)
sys.modules.update(resource=None, fcntl=None)
platform.system = lambda: "Windows"
