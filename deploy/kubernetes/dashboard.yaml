apiVersion: apps/v1
kind: Deployment
metadata:
  name: dashboard
spec:
  selector:
    matchLabels: { app: dashboard }
  template:
    metadata:
      labels: { app: dashboard }
    spec:
      containers:
        # Listens only inside the pod. Open it with: kubectl port-forward deployment/dashboard 8555
        - name: web
          image: proj
          args: [celery, -A, proj, strategies, web]
          envFrom:
            - secretRef: { name: proj }
