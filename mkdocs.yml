# The documentation as a site: `.venv/bin/mkdocs serve` shows it at http://127.0.0.1:8000/.
site_name: celery-strategies
site_description: Celery workers for Redis that fetch their own next job
repo_url: !ENV REPOSITORY  # Its address, which .ci/release.py asks for.
docs_dir: docs
exclude_docs: |
  *.py
theme:
  name: material
  font: false  # Nothing is loaded from elsewhere.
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
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify  # Anchors are those of GitHub.
        kwds: {case: lower}
extra:
  generator: false
validation:
  omitted_files: warn
  absolute_links: warn
  anchors: warn
nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - How do I ...?:
      - Which job is next:
          - Stop one customer from blocking the others: how-to/fair-share.md
          - Run urgent tasks first: how-to/priority.md
          - Choose which queue goes first: how-to/queue-order.md
          - Run tasks in order: how-to/order.md
      - How many at once:
          - Limit calls to an API: how-to/rate-limit.md
          - Limit how many tasks run at once: how-to/concurrency-limit.md
          - Run more tasks at once: how-to/pools.md
      - When something is wrong:
          - Why does my task not run?: how-to/stuck.md
          - Why did my task run twice?: how-to/duplicates.md
          - Keep tasks when a worker is killed: how-to/killed-workers.md
          - Handle tasks that no worker can run: how-to/dead-letters.md
          - Pause a queue, or delete its tasks: how-to/pause.md
      - With other tools:
          - async def: how-to/async.md
          - FastAPI: how-to/fastapi.md
          - Django: how-to/django.md
          - Events: how-to/events.md
          - Programs without Celery: how-to/programs.md
      - In production:
          - Switch from stock workers, and back: how-to/migrate.md
          - Which Redis can I use?: how-to/redis.md
          - See my queues in a browser: how-to/dashboard.md
          - Monitor it, and get alerts: how-to/monitoring.md
          - Run it in Docker: how-to/docker.md
          - Run it on Kubernetes: how-to/kubernetes.md
          - Run it as a service: how-to/systemd.md
  - Reference:
      - Settings: reference/settings.md
      - Commands: reference/commands.md
      - Metrics: reference/metrics.md
      - Log: reference/log.md
      - Python: reference/python.md
  - How it works:
      - How it works: how-it-works.md
      - Decisions: decisions.md
