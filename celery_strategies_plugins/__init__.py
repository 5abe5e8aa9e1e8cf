"""The entry points that ``celery`` and pytest load in every project that has celery-strategies installed.

Importing ``celery_strategies`` changes Celery. These modules therefore live outside it, and import it only for a
project that uses it. The health probe is here because it cannot afford that import.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a package with a plugin is imported before it starts.
"""
