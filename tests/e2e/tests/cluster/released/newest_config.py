"""Prints the newest decided config in a data directory's WALs, in hexadecimal.

Usage: newest_config.py DIRECTORY [SECTION]. With a section, only the configs that have it count.
"""

import re
import struct
import sys
from pathlib import Path

BLOCK_BYTES = 32768
# A key of 9 bytes (02, then the config version), and the length of its value as a varint of two bytes.
DECIDED = re.compile(rb"\x09\x02(\0{6}..)([\x80-\xff])([\0-\x7f])", re.DOTALL)
CHECKSUM_BYTES = 8


def payloads(wal):
    """Yields the records of a RocksDB WAL without their headers, which have 11 bytes in a recyclable WAL."""
    for start in range(0, len(wal), BLOCK_BYTES):
        block = wal[start : start + BLOCK_BYTES]
        while len(block) > 11:
            length, kind = struct.unpack_from("<HB", block, 4)
            header = 11 if 5 <= kind <= 8 else 7
            yield block[header : header + length]
            block = block[header + length :]


def configs(directory):
    for path in directory.glob("db/*.log"):
        data = b"".join(payloads(path.read_bytes()))
        for match in DECIDED.finditer(data):
            length = (ord(match[2]) & 0x7F) | ord(match[3]) << 7
            yield match[1], data[match.end() + CHECKSUM_BYTES : match.end() + length]


section = "".join(sys.argv[2:]).encode()
print(max(entry for entry in configs(Path(sys.argv[1])) if section in entry[1])[1].hex())
