"""Recommend upgrades of Celery and Kombu, unless an installed package forbids them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata

import celery
import kombu
from packaging.requirements import InvalidRequirement, Requirement

from celery_strategies.checks.registry import Finding

#: The package, the first version without the bug, and the bug. Stock workers have these bugs too.
KNOWN_BUGS = (
    (
        celery,
        (5, 5),
        "has no soft shutdown, and can stop answering remote control after a reconnect",
    ),
    (kombu, (5, 7), "does not notice a silent remote control connection, so revokes can be missed"),
)
#: Each release of Celery requires the Kombu of the same minor version, so the two are upgraded together.
PACKAGES = ("celery", "kombu")


def check_versions() -> Iterator[Finding]:
    """Yield an upgrade for each bug of the installed versions that affects workers, if the pins allow it."""
    for package, fixed_in, problem in KNOWN_BUGS:
        version = ".".join(map(str, fixed_in))
        if package.VERSION[:2] < fixed_in and all(_allows(pin, version) for pin in _find_pins()):
            yield Finding.warning(
                "versions",
                f"{package.__name__} {package.__version__} {problem}",
                f"upgrade to celery {version}",
            )


def _find_pins() -> Iterator[Requirement]:
    """Yield what the other installed packages require of Celery and Kombu, leaving out their extras."""
    for distribution in metadata.distributions():
        if distribution.name in PACKAGES:
            continue
        for line in distribution.requires or ():
            with suppress(InvalidRequirement):
                pin = Requirement(line)
                applies = pin.marker is None or pin.marker.evaluate({"extra": ""})
                if pin.name.lower() in PACKAGES and applies:
                    yield pin


def _allows(pin: Requirement, minor_version: str) -> bool:
    """Return whether a requirement allows some release of a minor version, such as ``5.5``."""
    return any(f"{minor_version}.{patch}" in pin.specifier for patch in range(30))
