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
    # Persist jobs within a second. When memory is full, reject new jobs instead of evicting queues.
    command: redis-server --appendonly yes --maxmemory 1gb --maxmemory-policy noeviction
    volumes: [redis:/data]
    restart: unless-stopped

  worker:
    <<: *proj
    # Without -c, Celery starts a process for each core of the machine.
    command: celery -A proj worker -P strategies -c 4 -l INFO --health-socket /dev/shm/health
    # Longer than your longest job. Docker then kills the container; the default is only 10 s.
    stop_grace_period: 10m
    # Passes for a busy worker; fails if it is frozen or Redis is down. Compose only reports the result.
    healthcheck:
      test: [CMD, celery-strategies-health, ready, /dev/shm/health]
      start_period: 1m

  # Run only one beat: two would publish every periodic task twice.
  beat:
    <<: *proj
    command: celery -A proj beat -s /tmp/schedule

  exporter:
    <<: *proj
    command: celery -A proj strategies exporter --host 0.0.0.0
    ports: ["127.0.0.1:9809:9809"]

  web:
    <<: *proj
    command: celery -A proj strategies web --host 0.0.0.0
    # There is no default password: this service refuses to start until you set the variable.
    environment: { <<: *environment, CELERY_WEB_PASSWORD: "${CELERY_WEB_PASSWORD:-}" }
    ports: ["127.0.0.1:8555:8555"]

volumes:
  redis:
