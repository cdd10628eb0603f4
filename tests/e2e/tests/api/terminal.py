"""What other clients wrote can neither control a terminal nor forge a line of output."""

import contextlib
import json
import os
import pty
import select
import subprocess
import tty
from urllib.parse import quote

import pytest
import security

site = security.site
KEY = "a\x1b[2J\u009b\nforged\tkey"
VALUE = "v\x1b]0;title\x07\u202e\r\nsecond"


@pytest.fixture
def node(site):
    site.scheme = "http"
    site.env["TORC_NODE_URL"] = security.ported("127.0.0.1:8081")
    site.serve("--bootstrap")
    assert put(site, KEY, VALUE).ok
    return site


def put(site, key, value):
    return site.http("PUT", f"8081/kv/default/{quote(key)}", data=value.encode())


def output(site, command, terminal=False, end=None):
    """Returns what the command prints: everything, or up to `end` if it does not exit."""
    reader, writer = pty.openpty() if terminal else os.pipe()
    if terminal:
        tty.setraw(writer)
    site.env["KEY"] = KEY
    process = site.start(command, stdout=writer, stderr=subprocess.DEVNULL)
    os.close(writer)
    printed = b""
    # A terminal reports its end as an error.
    with contextlib.suppress(OSError):
        while not (end and printed.endswith(end)):
            assert select.select([reader], [], [], 60)[0], printed
            if not (more := os.read(reader, 4096)):
                break
            printed += more
    os.close(reader)
    assert end or process.wait() == 0, command
    return printed.decode()


class TestTerminal:
    def test_a_terminal_gets_no_control_characters(self, node):
        line = r"a\x1b[2J\u009b\nforged\tkey" + "\t" + r"v\x1b]0;title\x07\u202e\r\nsecond" + "\n"
        assert output(node, "torc ls --values", True) == line
        assert output(node, "torc watch --prefix a", True, b"second\n") == f"put\t{line}"
        for command in [
            "torc ls -0",
            "torc ls --delimiter forged",
            "torc ls --values --output json",
            'torc get "$KEY"',
            'torc get "$KEY" --output json',
            'torc verify "$KEY"',
            "torc export",
            r"""printf '%s\n' '{"op":"get","key":"a\u001b[2J\u009b\nforged\tkey"}' | torc batch""",
        ]:
            printed = output(node, command, True)
            assert "\\u009b" in printed or "\\u202e" in printed, command
            assert printed.replace("\n", "").replace("\t", "").isprintable(), command
        assert json.loads(output(node, "torc ls --output json", True))["keys"][0]["key"] == KEY

    def test_a_pipe_gets_one_line_for_each_key_or_exact_bytes(self, node):
        assert output(node, "torc ls") == KEY.replace("\n", r"\n") + "\n"
        assert output(node, "torc ls --values").count("\n") == 1
        assert output(node, "torc ls --values").count("\t") == 1
        assert output(node, 'torc get "$KEY"') == VALUE
        assert output(node, "torc ls -0") == f"{KEY}\0"
        assert output(node, "torc ls --null --values") == f"{KEY}\0{VALUE}\0"
        assert output(node, 'torc watch -0 "$KEY"', end=b"second\0") == f"put\0{KEY}\0{VALUE}\0"
        node.run("torc ls -0 | xargs -0 torc delete")
        assert output(node, "torc ls") == ""
        assert put(node, "a\0forged", "v").ok
        assert "contains NUL" in node.run("torc ls -0", 1)
