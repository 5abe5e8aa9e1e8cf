"""The system checks that need the state of the queues. Importing a module registers its checks."""

from celery_strategies.admin.checks import capacity as capacity
from celery_strategies.admin.checks import crowding as crowding
from celery_strategies.admin.checks import doctor as doctor
from celery_strategies.admin.checks import failures as failures
from celery_strategies.admin.checks import jobs as jobs
from celery_strategies.admin.checks import long_tasks as long_tasks
from celery_strategies.admin.checks import order as order
from celery_strategies.admin.checks import partitions as partitions
from celery_strategies.admin.checks import throttling as throttling
