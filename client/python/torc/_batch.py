"""The request lines of a batch."""

import json
from base64 import b64encode

from ._nodes import duration
from ._types import Delete, Expire, Get, Incr, Operation, Put, as_bytes, default_type


def batch_line(operation: Operation) -> str:
    line: dict[str, str | int | None]
    match operation:
        case Get():
            line = {"op": "get"}
        case Put():
            line = {
                "op": "put",
                "value": b64encode(as_bytes(operation.value)).decode(),
                "content_type": operation.content_type or default_type(operation.value),
                "context": operation.context,
            }
        case Delete():
            line = {"op": "delete", "context": operation.context}
        case Incr():
            line = {"op": "incr", "by": operation.by}
        case Expire():
            line = {"op": "expire", "ttl": duration(operation.ttl) or "never"}
        case _:
            raise TypeError(f"expected Get, Put, Delete, Incr or Expire, not {type(operation).__name__}")
    line.update(encoding="base64", key=b64encode(as_bytes(operation.key)).decode())
    if isinstance(operation, Put | Incr):
        line["ttl"] = duration(operation.ttl)
        line["keep_ttl"] = True if operation.keep_ttl else None
        line["if_none_match"] = "*" if operation.if_absent else None
    if not isinstance(operation, Get):
        line.update(if_match=operation.if_match, idempotency_key=operation.idempotency_key)
    return json.dumps({name: value for name, value in line.items() if value is not None})
