# Scale workers with demand, down to zero when idle. KEDA reads the exporter, so this needs no Prometheus server.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef: { name: worker }
  minReplicaCount: 0
  maxReplicaCount: 10
  triggers:
    # One for each queue that this Deployment consumes.
    - type: metrics-api
      metadata:
        url: http://exporter.default:9809/metrics # "default" is your namespace
        format: prometheus
        # Running, ready and due jobs. While Redis is down, the metric is missing, which KEDA does not take for 0.
        valueLocation: celery_strategies_slots_wanted{queue="celery"}
        targetValue: "4" # slots per worker (-c)
---
apiVersion: v1
kind: Service
metadata:
  name: exporter
spec:
  selector: { app: singletons }
  ports:
    - { port: 9809, targetPort: metrics }
