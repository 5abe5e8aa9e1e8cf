"""Make a sidecar's late imports fail, as they may after an upgrade in place.

Every real worker of the tests has this, so each outage and each kind of broker checks what its sidecar has loaded.
"""

import sys
from types import FrameType


class LateImportRefuser:
    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name.partition(".")[0] not in sys.stdlib_module_names and has_sidecar_run():
            print(f"The sidecar has imported {name} late", file=sys.stderr, flush=True)
            raise SystemExit(1)  # A library could handle an ImportError.


def has_sidecar_run() -> bool:
    """Return whether the sidecar has ended its first turn, or has met its first outage."""
    for top in sys._current_frames().values():
        frame: FrameType | None = top
        while frame is not None:
            if frame.f_code.co_qualname == "Sidecar.run":
                sidecar = frame.f_locals["self"]
                return sidecar._poll_at > 0 or sidecar._worker.disconnected_at > 0
            frame = frame.f_back
    return False


sys.meta_path.insert(0, LateImportRefuser)
