# Services that need exactly one instance, regardless of the number of workers.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: singletons
spec:
  # No overlap during a rollout: two beats would publish every periodic task twice.
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: singletons }
  template:
    metadata:
      labels: { app: singletons }
      # Many Prometheus setups discover pods by these annotations. The Prometheus Operator needs a PodMonitor.
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9809" }
    spec:
      containers:
        - name: beat
          image: proj
          args: [celery, -A, proj, beat, -s, /tmp/schedule]
          envFrom: &environment
            - secretRef: { name: proj }
        - name: exporter
          image: proj
          args: [celery, -A, proj, strategies, exporter, --host, 0.0.0.0]
          envFrom: *environment
          ports:
            - { name: metrics, containerPort: 9809 }
