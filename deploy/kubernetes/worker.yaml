apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2 # Remove this line if you use scale.yaml.
  strategy:
    rollingUpdate: { maxUnavailable: 0 } # By default, a quarter of the old workers ends at once.
  selector:
    matchLabels: { app: worker }
  template:
    metadata:
      labels: { app: worker }
    spec:
      # A worker that is told to end fetches no more jobs, and ends after those that it runs. Kubernetes kills it after
      # this many seconds: say more than your longest job takes.
      terminationGracePeriodSeconds: 3600
      containers:
        - name: worker
          image: proj
          # Without -c, Celery starts a process for each core of the machine, whatever the limits below are.
          args: [celery, -A, proj, worker, -P, strategies, -Q, celery, -c, "4", -l, INFO]
          envFrom:
            - secretRef: { name: proj }
          # Old workers end only after the new ones have reached Redis. While Redis is away, this waits for an hour.
          startupProbe:
            exec:
              command: [celery, -A, proj, strategies, alive]
            initialDelaySeconds: 5 # A worker that has just died in this pod had the same name.
            periodSeconds: 5
            timeoutSeconds: 30 # Python has to start first.
            failureThreshold: 720
          # Only exit code 3 says that the worker is dead or frozen. If Redis is away or slow, a restart does not help.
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
