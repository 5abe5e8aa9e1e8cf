"""On ``PYTHONPATH``, this module postpones a process's first garbage collection until most of its imports are done.

Imports leave almost no garbage, but collections take a tenth of the time in which a worker starts. After the first
one, the process collects as often as any other.
"""

import gc
import os

if "STRATEGIES_SIDECAR_PATH" in os.environ:
    import sidecar_imports  # noqa: F401

THRESHOLDS = gc.get_threshold()


def restore_thresholds(*_: object) -> None:
    gc.callbacks.remove(restore_thresholds)
    gc.set_threshold(*THRESHOLDS)


gc.callbacks.append(restore_thresholds)
gc.set_threshold(150_000)
