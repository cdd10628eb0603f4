"""The huey application of test_quick.py."""

from huey import RedisHuey
from support import name, url

huey = RedisHuey(name("huey"), url=url())


@huey.task()
def add(a, b):
    return a + b


@huey.task()
def fail():
    raise ValueError("failed on purpose")
