"""The program ``celery-strategies-health``, which asks a worker's sidecar over the socket of ``--health-socket``.

It runs every few seconds in each container, so it imports only modules that are written in C. Even ``socket`` would
double its cost in an image without compiled files, such as ``python:slim``.
"""

import _socket  # noqa: PLC2701
import sys

#: Seconds to wait for the answer. A sidecar that has crashed is replaced sooner.
TIMEOUT = 5
USAGE = "usage: celery-strategies-health {live,ready} PATH"
#: For each check, the states that pass it. An answer is a state, perhaps followed by a colon and the reason.
PASSING_STATES = {"live": ("ready", "not ready"), "ready": ("ready",)}


def ask(path: str) -> str:
    """Return the answer of the worker that listens on a socket. Its state is ``dead`` if there is none."""
    connection = _socket.socket(_socket.AF_UNIX)
    connection.settimeout(TIMEOUT)
    try:
        connection.connect(path)
        return connection.recv(1024).decode(errors="replace") or "dead: the worker has exited"
    except OSError as error:
        return f"dead: no worker answers on {path}: {error.strerror or error}"
    finally:
        connection.close()


def main() -> int:
    """Print the worker's answer. Return 0 if it passes the check, 1 if not, and 2 for wrong arguments."""
    match sys.argv[1:]:
        case [check, path] if check in PASSING_STATES:
            answer = ask(path)
            sys.stdout.write(f"{answer}\n")
            return 0 if answer.partition(":")[0] in PASSING_STATES[check] else 1
        case _:
            sys.stderr.write(f"{USAGE}\n")
            return 2
