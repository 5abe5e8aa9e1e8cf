"""The keys of the statistics. ``buckets.py`` describes their contents."""

TEMPLATES = {
    "usage": "{<queue>}:usage",
    "usage_bucket": "{<queue>}:usage:<bucket>",
    "usage_log": "{<queue>}:usage_log",
    "usage_queues": "usage_queues",
    "usage_update_number": "usage_update_number:<id>",
}
