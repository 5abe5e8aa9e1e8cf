"""The keys of yields. ``lua/_preemption.lua`` describes their contents."""

# The scripts can use each name in this module.
from celery_strategies.contrib.resumable.models import Verdict  # noqa: F401

TEMPLATES = {
    "yield_claim": "{<queue>}:yield_claim",
    "yield_candidate": "{<queue>}:yield_candidate",
}
