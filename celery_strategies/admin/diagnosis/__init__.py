"""The findings of ``status``, ``doctor`` and the dashboard that need the state of the queues.

``doctor.py`` runs the checks. Each module that is imported below has those of one subject, and importing it registers
them. The other modules serve those checks. For example, ``factors`` explains a backlog, ``outbreaks`` and
``error_groups`` explain failures, and ``evidence`` tells a change from chance.
"""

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
from celery_strategies.admin.diagnosis import refusals as refusals
from celery_strategies.admin.diagnosis import setup as setup
from celery_strategies.admin.diagnosis import throttling as throttling
