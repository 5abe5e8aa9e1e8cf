"""The entry point of the sidecar process."""

from celery_strategies.sidecar.main import main

main()
