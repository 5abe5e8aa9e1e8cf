"""A checker for ``docs/guarantees.md`` in the manner of Jepsen. Run ``python -m tests.system.checker --help``.

A seed determines a ``configuration``. The ``runner`` starts a ``cluster`` of real workers, publishes a ``workload`` and
injects ``faults``. Tasks and runner append events to a ``history``, which the ``checks`` compare with the guarantees.
"""
