# Prometheus alerting rules. docs/how-to/monitoring.md explains how to respond to each alert.
groups:
  - name: celery-strategies
    rules:
      - alert: CeleryNoMetrics
        expr: absent(celery_strategies_up == 1)
        for: 2m
        annotations:
          summary: The exporter is down or cannot reach Redis. No other alert can fire.

      # Exclude queues that only stock workers consume, for example with {queue!~"old|older"}.
      - alert: CeleryNoConsumers
        expr: celery_strategies_slots_wanted > 0 and celery_strategies_consumers == 0
        for: 5m
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.queue }} are ready, but the queue has no consumer."

      - alert: CeleryTooFewSlots
        expr: sum(celery_strategies_slots_wanted) > sum(celery_strategies_slots)
        for: 30m # the longest acceptable wait
        annotations:
          summary: "{{ $value }} jobs are running or ready, which exceeds the number of slots."

      - alert: CeleryJobStuck
        expr: celery_strategies_longest_run_seconds > 4 * 3600 # longer than your longest job
        annotations:
          summary: "A job of {{ $labels.queue }} has been running for {{ $value | humanizeDuration }}."

      - alert: CeleryDeadLetters
        expr: celery_strategies_jobs{state="failed"} > 0
        annotations:
          summary: "No worker can run {{ $value }} jobs of {{ $labels.queue }}."
