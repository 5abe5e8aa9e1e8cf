# kubectl apply -k deploy/kubernetes
resources:
  - redis.yaml # To use an existing Redis, remove this line and set its URL below.
  - worker.yaml
  - singletons.yaml
  - dashboard.yaml
  # - scale.yaml # needs KEDA

images:
  - name: proj
    newName: registry.example.com/proj # your image, see deploy/Dockerfile
    newTag: "1"

# The generated name includes a hash of the contents, so changing a value restarts the workers.
secretGenerator:
  - name: proj
    literals:
      - CELERY_BROKER_URL=redis://redis:6379/0
