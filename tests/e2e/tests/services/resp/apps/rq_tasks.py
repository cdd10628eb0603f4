"""The jobs that the RQ worker of test_quick.py runs."""

from rq import get_current_job


def add(a, b):
    return a + b


def double_dependency():
    return 2 * get_current_job().dependency.return_value()


def fail():
    raise ValueError("failed on purpose")
