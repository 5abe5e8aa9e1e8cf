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
      securityContext: { fsGroup: 1000 } # Lets the image's user write to the volume.
      volumes:
        - name: history
          persistentVolumeClaim: { claimName: dashboard-history }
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
        # Listens only inside the pod. Open it with: kubectl port-forward deployment/singletons 5555
        - name: web
          image: proj
          args: [celery, -A, proj, strategies, web, --history, /data/history.db]
          envFrom: *environment
          volumeMounts:
            - { name: history, mountPath: /data }
---
# The dashboard's charts and its usage by tenant, which would otherwise be lost with each deploy.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dashboard-history
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 1Gi }
