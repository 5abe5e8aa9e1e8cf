# Scale workers with demand, down to zero when idle.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef: { name: worker }
  minReplicaCount: 0
  maxReplicaCount: 10
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-server.monitoring
        # List the queues that this Deployment consumes. The metric counts running, ready and due jobs.
        query: sum(max by (queue) (celery_strategies_slots_wanted{queue=~"celery"}))
        threshold: "4" # slots per worker (-c)
        # Otherwise KEDA would scale to zero when the metric is missing because Redis or the exporter is down.
        ignoreNullValues: "false"
