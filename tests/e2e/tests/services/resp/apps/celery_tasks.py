"""The Celery application of test_long.py and test_faults.py."""

from celery import Celery
from support import name, record, url

app = Celery("celery_tasks", broker=url(), backend=url())
app.conf.task_default_queue = name("celery")


@app.task
def add(a, b):
    return a + b


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def succeed_on_retry(self):
    if self.request.retries == 0:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task
def fail():
    raise ValueError("failed on purpose")


@app.task
def note(number):
    record("celery", number)
