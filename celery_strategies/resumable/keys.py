"""The keys of yields. ``lua/_preemption.lua`` describes their contents."""

TEMPLATES = {
    "yield_claim": "{<queue>}:yield_claim",
    "yield_candidate": "{<queue>}:yield_candidate",
}
