"""`manage.py check` names the receivers that Django 6 would never call."""

import subprocess
import sys

PROGRAM = """
import django
from django.conf import settings
backend = {"default": {"BACKEND": "magnetar.integrations.django.tasks.MagnetarBackend"}}
settings.configure(INSTALLED_APPS=["magnetar.integrations.django"], TASKS=backend)
django.setup()
from django_tasks.signals import task_finished
from magnetar.integrations.django._settings import check_task_signals

def report(**_):
    pass

for version in ((6, 0), (5, 2), (6, 0)):
    django.VERSION = version
    print([warning.msg.split()[0] for warning in check_task_signals()])
    task_finished.connect(report)
"""


def test_a_receiver_of_the_backports_signals_gets_a_warning_on_django_6():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split() == ["[]", "[]", "['__main__']"]
