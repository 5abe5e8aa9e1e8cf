# One image for workers, beat, the exporter and the page. Build it in the folder of the clone:
#   docker build -t proj -f deploy/Dockerfile .
FROM python:3.13-slim

# The first process of a container ignores SIGTERM until Celery has started, and leaves zombie processes behind.
# tini does neither.
RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists/*

WORKDIR /app
# For your project, put the clone of celery-strategies into its folder, and write this instead of the next four lines:
#   COPY . .
#   RUN pip install --no-cache-dir -r requirements.txt "./celery-strategies[metrics,web]"
COPY pyproject.toml setup.cfg README.md LICENSE /celery-strategies/
COPY celery_strategies /celery-strategies/celery_strategies
RUN pip install --no-cache-dir "/celery-strategies[metrics,web]"
COPY deploy/proj.py .

# Whoever runs jobs need not be root. A number, so that Kubernetes can check it.
RUN useradd --uid 1000 --user-group --create-home proj
USER 1000
ENTRYPOINT ["tini", "--"]
CMD ["celery", "-A", "proj", "worker", "-P", "strategies", "-c", "4", "-l", "INFO"]
