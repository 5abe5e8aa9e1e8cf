"""Make a sidecar's late imports fail, as they may after an upgrade in place.

Every real worker of the tests has this, so each outage and each kind of broker checks what its sidecar has loaded.
"""

import sys


class LateImportRefuser:
    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name.partition(".")[0] not in sys.stdlib_module_names and has_sidecar_run():
            print(f"The sidecar has imported {name} late", file=sys.stderr, flush=True)
            raise SystemExit(1)  # A library could handle an ImportError.


def has_sidecar_run() -> bool:
    """Return whether the main thread is past the sidecar's first turn."""
    for top in sys._current_frames().values():
        frame = top
        while frame and frame.f_code.co_qualname != "Sidecar.run":
            frame = frame.f_back
        if frame:
            return (
                frame.f_locals["self"]._poll_at > 0
                or frame.f_locals["self"]._worker.disconnected_at > 0
            )
    return False


sys.meta_path.insert(0, LateImportRefuser)
