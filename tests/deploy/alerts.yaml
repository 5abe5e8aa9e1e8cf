# When the alerts of deploy/alerts.yaml fire. `promtool test rules` reads this.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: Nobody reads a queue with jobs, one that only its readers wait for is well
    interval: 1m
    input_series:
      - { series: 'celery_strategies_up', values: 1x60 }
      - { series: 'celery_strategies_slots', values: 4x60 }
      - { series: 'celery_strategies_slots_wanted{queue="mail"}', values: 3x60 }
      - { series: 'celery_strategies_readers{queue="mail"}', values: 0x60 }
      - { series: 'celery_strategies_slots_wanted{queue="idle"}', values: 0x60 }
      - { series: 'celery_strategies_readers{queue="idle"}', values: 0x60 }
    alert_rule_test:
      - { eval_time: 4m, alertname: CeleryNobodyWorks }
      - eval_time: 6m
        alertname: CeleryNobodyWorks
        exp_alerts:
          - exp_labels: { queue: mail }
            exp_annotations: { summary: "3 jobs of mail could run, and no worker reads it." }
      - { eval_time: 50m, alertname: CeleryTooFewSlots }
      - { eval_time: 50m, alertname: CeleryNoMetrics }

  - name: More jobs could run than there are slots, one hangs, and two cannot run
    interval: 1m
    input_series:
      - { series: 'celery_strategies_slots', values: 4x60 }
      - { series: 'celery_strategies_slots_wanted{queue="mail"}', values: 9x60 }
      - { series: 'celery_strategies_longest_run_seconds{queue="mail"}', values: 18000x60 }
      - { series: 'celery_strategies_jobs{queue="mail", state="dead_letters"}', values: 2x60 }
    alert_rule_test:
      - { eval_time: 20m, alertname: CeleryTooFewSlots }
      - eval_time: 31m
        alertname: CeleryTooFewSlots
        exp_alerts:
          - exp_annotations: { summary: "9 jobs could run, and there are fewer slots." }
      - eval_time: 1m
        alertname: CeleryJobHangs
        exp_alerts:
          - exp_labels: { queue: mail }
            exp_annotations: { summary: A job of mail runs for 5h 0m 0s already. }
      - eval_time: 1m
        alertname: CeleryDeadLetters
        exp_alerts:
          - exp_labels: { queue: mail, state: dead_letters }
            exp_annotations: { summary: No worker can run 2 jobs of mail. }

  - name: Redis is away
    interval: 1m
    input_series:
      - { series: 'celery_strategies_up', values: 1x3 0x60 }
    alert_rule_test:
      - { eval_time: 3m, alertname: CeleryNoMetrics }
      - eval_time: 7m
        alertname: CeleryNoMetrics
        exp_alerts:
          - exp_annotations:
              summary: The exporter does not run, or does not reach Redis. No other alert can fire.
