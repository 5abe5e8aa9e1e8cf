# Preview the documentation with `.venv/bin/mkdocs serve` at http://127.0.0.1:8000/.
site_name: celery-strategies
site_description: Celery workers for Redis that fetch their own next job
repo_url: !ENV REPOSITORY  # Set by the release script.
docs_dir: docs
exclude_docs: |
  *.py
theme:
  name: material
  font: false  # Avoid third-party requests.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
hooks: [docs/hooks.py]
plugins:
  - search:
      separator: '[\s\-_.,:;?!()=/`"]+'  # "prefetch" also finds worker_prefetch_multiplier.
      pipeline: [stopWordFilter]  # With "stemmer", the search does not find "priority".
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_options:
              returns_multiple_items: false  # Otherwise each line of a Returns section becomes a row.
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_source: false
markdown_extensions:
  - mkdocs-click
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify  # Generate the same anchors as GitHub.
        kwds: {case: lower}
extra:
  generator: false
validation:
  omitted_files: warn
  absolute_links: warn
  anchors: warn
nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Comparison: comparison.md
  - How-to guides:
      - Getting started:
          - Enable and configure the package: how-to/configure.md
          - Migrate from stock workers: how-to/migrate.md
      - Scheduling:
          - Share workers fairly between tenants: how-to/fair-share.md
          - Set the tenant of a job: how-to/tenants.md
          - Cap backlogs and defer bulk work: how-to/tenant-recipes.md
          - Run long jobs: how-to/long-jobs.md
          - Run urgent tasks first: how-to/priority.md
          - Choose a queue strategy: how-to/queue-order.md
          - Write your own strategy: how-to/weighted-queues.md
          - Run tasks in order: how-to/order.md
          - Make a task unique: how-to/unique.md
          - Debounce a task: how-to/debounce.md
      - Concurrency:
          - Rate limit a task: how-to/rate-limit.md
          - Back off when an API answers 429: how-to/backoff.md
          - Limit tokens or bytes per minute: how-to/costs.md
          - Limit concurrency: how-to/concurrency-limit.md
          - Choose an execution pool: how-to/pools.md
      - Troubleshooting:
          - Find out why a task isn't running: how-to/stuck.md
          - Find out why a task ran twice: how-to/duplicates.md
          - Recover tasks from killed workers: how-to/killed-workers.md
          - See and retry failed jobs: how-to/failed-jobs.md
          - Find, run, move, cancel or delete jobs: how-to/jobs.md
          - Pause a queue, tenant or task: how-to/pause.md
      - Integrations:
          - Run async def tasks: how-to/async.md
          - Read queue state from your code: how-to/queue-state.md
          - Publish tasks from FastAPI: how-to/fastapi.md
          - Test tenants and limits: how-to/testing.md
          - Publish and subscribe to topics: how-to/topics.md
          - Consume a queue without Celery: how-to/programs.md
      - Django:
          - Integrate with Django: how-to/django.md
          - Use django-tenants: how-to/django-tenants.md
          - Use django-scopes: how-to/django-scopes.md
          - Use Django's task framework: how-to/django-tasks.md
          - Add fair share to a packaged app: how-to/packaged-app.md
          - Put the dashboard behind the staff login: how-to/django-dashboard.md
      - Deployment:
          - Choose a Redis server: how-to/redis.md
          - Use Redis Cluster: how-to/cluster.md
          - Use the dashboard: how-to/dashboard.md
          - Set up monitoring and alerts: how-to/monitoring.md
          - Deploy with Docker: how-to/docker.md
          - Deploy on Kubernetes: how-to/kubernetes.md
          - Deploy with systemd: how-to/systemd.md
          - Upgrade this package: how-to/upgrade.md
  - Reference:
      - Settings: reference/settings.md
      - Compatibility with Celery: compatibility.md
      - Commands: reference/commands.md
      - Metrics: reference/metrics.md
      - Log messages: reference/log.md
      - Python API: reference/python.md
      - Glossary: reference/glossary.md
  - Internals:
      - How it works: how-it-works.md
      - Guarantees: guarantees.md
      - Performance: performance.md
      - Architecture: architecture.md
      - Decisions: decisions.md
