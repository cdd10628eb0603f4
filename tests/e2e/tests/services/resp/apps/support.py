"""What the application tests and their workers share: server URLs, key names, waits and child processes."""

import os
import subprocess
import time
import uuid
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).parent
# The longest wait for any condition, in seconds.
DEADLINE = 60

URLS = (os.environ.get("TORC_TEST_URLS") or os.environ["TORC_TEST_URL"]).split(",")
# Workers inherit this, so they agree with the tests on names, and a second run finds none of the first one's keys.
RUN = os.environ.setdefault("TORC_TEST_RUN", uuid.uuid4().hex[:12])


def url(number=0):
    """The URL for the client with this number. Consecutive numbers get different nodes, if there are several."""
    return URLS[number % len(URLS)]


def name(label):
    """A key or queue name that belongs to this run."""
    return f"{label}-{RUN}"


def shared_file(label):
    """A file in the directory that the processes of test_faults.py share."""
    return Path(os.environ["TORC_TEST_DIR"], label)


def record(label, number):
    """Records outside the server that a job has run."""
    with shared_file(label).open("a") as file:
        file.write(f"{number}\n")


def wait_for(condition):
    """Polls until `condition` returns a true value, and returns that value."""
    end = time.monotonic() + DEADLINE
    while not (value := condition()):
        assert time.monotonic() < end, f"the condition was still false after {DEADLINE} s"
        time.sleep(0.02)
    return value


@contextmanager
def process(*command, node=1, **options):
    """Runs a program for the length of the block, with the URL of one node in TORC_TEST_URL."""
    environment = os.environ | {"TORC_TEST_URL": url(node), "TORC_TEST_URLS": "", "PYTHONDONTWRITEBYTECODE": "1"}
    with subprocess.Popen(command, cwd=HERE, env=environment, stdin=subprocess.DEVNULL, **options) as child:
        try:
            yield child
        finally:
            child.terminate()
            try:
                child.wait(DEADLINE)
            except subprocess.TimeoutExpired:
                child.kill()
