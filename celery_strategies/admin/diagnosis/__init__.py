"""The system checks that need the state of the queues. Importing a module registers its checks."""

from celery_strategies.admin.diagnosis import capacity as capacity
from celery_strategies.admin.diagnosis import connections as connections
from celery_strategies.admin.diagnosis import consumers as consumers
from celery_strategies.admin.diagnosis import crowding as crowding
from celery_strategies.admin.diagnosis import doctor as doctor
from celery_strategies.admin.diagnosis import failures as failures
from celery_strategies.admin.diagnosis import interruptions as interruptions
from celery_strategies.admin.diagnosis import long_tasks as long_tasks
from celery_strategies.admin.diagnosis import memory as memory
from celery_strategies.admin.diagnosis import order as order
from celery_strategies.admin.diagnosis import partitions as partitions
from celery_strategies.admin.diagnosis import probes as probes
from celery_strategies.admin.diagnosis import setup as setup
from celery_strategies.admin.diagnosis import throttling as throttling
