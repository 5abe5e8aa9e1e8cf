# kubectl apply -k deploy/kubernetes
resources:
  - redis.yaml # If you have a Redis, remove this line, and write its address below.
  - worker.yaml
  - once.yaml
  # - scale.yaml # needs KEDA and Prometheus

images:
  - name: proj
    newName: registry.example.com/proj # your image, see deploy/Dockerfile
    newTag: "1"

# Its name changes with what is in it. So a new address starts new workers.
secretGenerator:
  - name: proj
    literals:
      - CELERY_BROKER_URL=redis://redis:6379/0
      - CELERY_WEB_PASSWORD=change me
