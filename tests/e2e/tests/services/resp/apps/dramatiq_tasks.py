"""The Dramatiq application of test_long.py."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import CurrentMessage, GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend as RateLimits
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from support import name, url

QUEUE = name("dramatiq")

broker = RedisBroker(url=url())
broker.add_middleware(CurrentMessage())
broker.add_middleware(Results(backend=RedisBackend(url=url()), store_results=True))
broker.add_middleware(GroupCallbacks(RateLimits(url=url())))
dramatiq.set_broker(broker)


@dramatiq.actor(queue_name=QUEUE)
def add(a, b):
    return a + b


@dramatiq.actor(queue_name=QUEUE, min_backoff=50, max_backoff=100)
def succeed_on_retry():
    retries = CurrentMessage.get_current_message().options.get("retries", 0)
    if retries == 0:
        raise ValueError("failed on purpose")
    return retries


@dramatiq.actor(queue_name=QUEUE, max_retries=0)
def fail():
    raise ValueError("failed on purpose")
