# docker compose up
x-proj: &proj
  build: { context: .., dockerfile: deploy/Dockerfile } # in your project: `build: .`
  environment: &environment
    CELERY_BROKER_URL: redis://redis:6379/0
  depends_on: [redis]
  restart: unless-stopped

services:
  redis:
    image: redis:8
    # Jobs are on disk within a second, and a full Redis refuses new ones rather than deleting old ones.
    command: redis-server --appendonly yes --maxmemory 1gb --maxmemory-policy noeviction
    volumes: [redis:/data]
    restart: unless-stopped

  worker:
    <<: *proj
    # Without -c, Celery starts a process for each core of the machine.
    command: celery -A proj worker -P strategies -c 4 -l INFO
    # Longer than your longest job. Docker kills what has not ended by then, and waits for 10 s only by default.
    stop_grace_period: 10m
    # A busy worker is healthy. A frozen one is not, nor one without Redis. Compose shows this, and restarts nothing.
    healthcheck:
      test: [CMD, celery, -A, proj, strategies, alive]
      start_period: 1m

  # One beat only: two would queue everything twice.
  beat:
    <<: *proj
    command: celery -A proj beat -s /tmp/schedule

  exporter:
    <<: *proj
    command: celery -A proj strategies exporter --host 0.0.0.0
    ports: ["127.0.0.1:9809:9809"]

  web:
    <<: *proj
    command: celery -A proj strategies web --host 0.0.0.0 --history /tmp/history.db
    environment: { <<: *environment, CELERY_WEB_PASSWORD: "${CELERY_WEB_PASSWORD:-change me}" }
    ports: ["127.0.0.1:5555:5555"]

volumes:
  redis:
