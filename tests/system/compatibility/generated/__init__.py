"""Run random programs that use only Celery's own API on a stock worker and on ours, and compare what they see.

The models in ``tests/broker`` and ``tests/system/lifecycle`` state our own rules, so they cannot tell that a rule is
wrong. Here, stock Celery is the judge. ``programs``, ``project`` and ``client`` also run on its side, so they must not
import the package there.
"""
