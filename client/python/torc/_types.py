"""Arguments and results."""

from dataclasses import dataclass, field
from typing import Literal, TypedDict

from ._errors import TorcError

Data = str | bytes
Quorum = int | Literal["one", "quorum", "all"]


class WriteOptions(TypedDict, total=False):
    """Options of `put` and `delete`. The last three need a linearizable bucket."""

    w: Quorum
    context: str | None
    if_match: str
    if_absent: bool
    idempotency_key: str


class ScanOptions(TypedDict, total=False):
    """Options of `scan`. All but `r` need an ordered bucket."""

    start: Data
    end: Data
    reverse: bool
    delimiter: Data
    values: bool
    r: Quorum


@dataclass(frozen=True)
class Value:
    """A stored value. `expires_ms` counts from 1970; only linearizable buckets have a `revision`."""

    data: bytes
    content_type: str
    etag: str
    expires_ms: int | None
    revision: int | None
    context: str | None

    @property
    def text(self) -> str:
        return self.data.decode()


@dataclass(frozen=True)
class Written:
    """An acknowledged write. It is `superseded` if a newer version already existed."""

    etag: str
    revision: int | None
    context: str | None
    superseded: bool


@dataclass(frozen=True)
class Siblings:
    """The concurrent values of a key. A write with `context` replaces them."""

    values: list[Value]
    context: str | None


@dataclass(frozen=True)
class Entry:
    """A key found by a scan, with its `values` if they were requested, or a folder."""

    key: bytes
    size: int
    expires_ms: int | None
    values: list[Value] = field(default_factory=list)
    is_folder: bool = False


@dataclass(frozen=True)
class Get:
    """A read in a batch."""

    key: Data


@dataclass(frozen=True)
class Put:
    """A write in a batch."""

    key: Data
    value: Data
    ttl: float | None = None
    content_type: str | None = None
    context: str | None = None


@dataclass(frozen=True)
class Delete:
    """A deletion in a batch."""

    key: Data
    context: str | None = None


@dataclass(frozen=True)
class Result:
    """The result of one batch operation. A `Get` of an absent key has neither values nor an error."""

    status: int
    values: list[Value]
    error: TorcError | None
