# Rules for Prometheus. docs/how-to/monitoring.md says what to do when one fires.
groups:
  - name: celery-strategies
    rules:
      - alert: CeleryNoMetrics
        expr: absent(celery_strategies_up == 1)
        for: 2m
        annotations:
          summary: The exporter does not run, or does not reach Redis. No other alert can fire.

      # Leave out the queues that only stock workers read, as in {queue!~"old|older"}.
      - alert: CeleryNobodyWorks
        expr: celery_strategies_slots_wanted > 0 and celery_strategies_readers == 0
        for: 5m
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.queue }} could run, and no worker reads it."

      - alert: CeleryTooFewSlots
        expr: sum(celery_strategies_slots_wanted) > sum(celery_strategies_slots)
        for: 30m # as long as your users like to wait
        annotations:
          summary: "{{ $value }} jobs could run, and there are fewer slots."

      - alert: CeleryJobHangs
        expr: celery_strategies_longest_run_seconds > 4 * 3600 # longer than your longest job
        annotations:
          summary: "A job of {{ $labels.queue }} runs for {{ $value | humanizeDuration }} already."

      - alert: CeleryDeadLetters
        expr: celery_strategies_jobs{state="dead_letters"} > 0
        annotations:
          summary: "No worker can run {{ $value }} jobs of {{ $labels.queue }}."
