"""The keys of unique jobs. ``lua/_unique.lua`` and ``lua/_generations.lua`` describe their contents."""

TEMPLATES = {
    "unique": "unique:<digest>",
    "generations": "generations:<digest>",
    "unique_keys": "{<queue>}:unique_keys",
}
