# The dashboard has its own pod, so that beat and the exporter never wait for its volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dashboard
spec:
  # Only one node at a time can mount the volume.
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: dashboard }
  template:
    metadata:
      labels: { app: dashboard }
    spec:
      securityContext: { fsGroup: 1000 } # Lets the image's user write to the volume.
      volumes:
        - name: history
          persistentVolumeClaim: { claimName: dashboard-history }
      containers:
        # Listens only inside the pod. Open it with: kubectl port-forward deployment/dashboard 5555
        - name: web
          image: proj
          args: [celery, -A, proj, strategies, web, --history, /data/history.db]
          envFrom:
            - secretRef: { name: proj }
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
