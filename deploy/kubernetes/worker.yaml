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
          args: [celery, -A, proj, worker, -P, strategies, -Q, celery, -c, "4", -l, INFO]
          envFrom:
            - secretRef: { name: proj }
          # Old workers stop only after the new ones have reached Redis. This tolerates a Redis outage of an hour.
          startupProbe:
            exec:
              command: [celery, -A, proj, strategies, alive]
            # Longer than strategies_stale_after: a killed worker of this pod appears alive until its lease expires.
            initialDelaySeconds: 15
            periodSeconds: 5
            timeoutSeconds: 30 # Allows for Python's start-up time.
            failureThreshold: 720
          # Only exit code 3 means that the worker is dead or frozen. A restart does not help if Redis is down.
          livenessProbe:
            exec:
              command: [sh, -c, "timeout 25 celery -A proj strategies alive; test $? != 3"]
            periodSeconds: 30
            timeoutSeconds: 30
            failureThreshold: 3
            terminationGracePeriodSeconds: 30 # A frozen worker finishes no job: do not wait for an hour.
          resources:
            requests: { cpu: 500m, memory: 1Gi }
            limits: { memory: 1Gi }
