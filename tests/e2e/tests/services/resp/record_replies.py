"""Fills in the replies of a released-* file from a node of that release. Usage: record_replies.py RELEASED_BINARY FILE

A line that already has a reply is only checked, so `...` can replace the parts that vary. The command
`(next)` sends nothing, and reads a further reply. The run fails if the release has a command that no recording uses.
"""

import re
import socket
import subprocess
import sys
import tempfile
from io import BufferedRWPair
from pathlib import Path

HOST = "127.28.1.1"
ESCAPES = {ord(char): "\\" + name for char, name in zip("\t\r\n'\"\\", "trn'\"\\", strict=True)}


def read_reply(stream: BufferedRWPair) -> str:
    """Formats a reply as `typed` in released.rs does."""
    line = stream.readline().decode().removesuffix("\r\n")
    kind, length = line[0], line[1:]
    if kind in "$=" and length.isdigit():
        data = stream.read(int(length) + 2)[:-2]
        escapes = {} if all(32 < byte < 127 for byte in data) else ESCAPES
        text = "".join(escapes.get(byte, chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}") for byte in data)
        return f'{kind}"{text}"'
    if kind in "*~%>" and length.isdigit():
        count = int(length) * (2 if kind == "%" else 1)
        return f"{kind}[{' '.join(read_reply(stream) for _ in range(count))}]"
    return line


def record(stream: BufferedRWPair, line: str) -> str:
    if not line or line.startswith("#"):
        return line
    command, _, pattern = line.partition(" => ")
    if command != "(next)":
        stream.write(f"{command}\r\n".encode())
        stream.flush()
    reply = read_reply(stream)
    if pattern and not re.fullmatch(".*".join(map(re.escape, pattern.split("..."))), reply):
        sys.exit(f"{line}\ngot {reply}")
    return f"{command} => {pattern or reply}"


def check_coverage(stream: BufferedRWPair, path: Path) -> None:
    commands = set(re.findall(r'"(\w+)"', record(stream, "COMMAND LIST")))
    lines = (line for file in path.parent.glob("released-*") for line in file.read_text().splitlines())
    if missing := commands - {line.partition(" ")[0].lower() for line in lines}:
        sys.exit(f"add these commands to {path}: {' '.join(sorted(missing))}")


def main(binary: Path, path: Path, directory: str) -> None:
    def torc(words: str) -> None:
        subprocess.run([binary, *words.split()], cwd=directory, env={"TORC_ADMIN_URL": f"{HOST}:9125"}, check=True)

    torc("pki init --out pki")
    serve = f"""serve --bootstrap --name node-1 --data data --pki pki --set deadline=20s --peer {HOST}:7125
        --http {HOST}:8125 --admin {HOST}:9125 --resp {HOST}:6125 --resp-buckets atomic,default,second,third"""
    with subprocess.Popen([binary, *serve.split()], cwd=directory) as node:
        try:
            torc("status --until healthy")
            for bucket, flags in [("second", "--conflict siblings"), ("third", "--read-only true")]:
                torc(f"bucket delete {bucket} --yes")
                torc(f"bucket create {bucket} {flags}")
            with socket.create_connection((HOST, 6125), timeout=60) as connection:
                stream = connection.makefile("rwb")
                check_coverage(stream, path)
                path.write_text("".join(record(stream, line) + "\n" for line in path.read_text().splitlines()))
        finally:
            node.kill()


with tempfile.TemporaryDirectory() as work:
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]), work)
