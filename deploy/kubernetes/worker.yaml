apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2 # Remove this line if you use scale.yaml.
  strategy:
    rollingUpdate: { maxUnavailable: 0 } # By default, a quarter of the old workers stop immediately.
  selector:
    matchLabels: { app: worker }
  template:
    metadata:
      labels: { app: worker }
    spec:
      # On SIGTERM a worker stops fetching and finishes its running jobs. Kubernetes kills it after this
      # period, so set it longer than your longest job.
      terminationGracePeriodSeconds: 3600
      containers:
        - name: worker
          image: proj
          # Without -c, Celery starts a process for each core of the machine, whatever the limits below are.
          args: [celery, -A, proj, worker, -P, strategies, -Q, celery, -c, "4", -l, INFO, --health-socket, /dev/shm/health]
          envFrom:
            - secretRef: { name: proj }
          # Old workers stop only after the new ones have reached Redis. This tolerates a Redis outage of an hour.
          startupProbe:
            exec:
              command: [celery-strategies-health, ready, /dev/shm/health]
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 720
          # Fails only if the worker is dead, frozen or unable to start jobs. A restart does not help if Redis is down.
          livenessProbe:
            exec:
              command: [celery-strategies-health, live, /dev/shm/health]
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 3
            terminationGracePeriodSeconds: 30 # A frozen worker finishes no job: do not wait for an hour.
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 1Gi }
