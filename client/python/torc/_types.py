"""Arguments and results."""

from dataclasses import KW_ONLY, dataclass, field
from typing import Literal, TypedDict

from ._errors import TorcError

Data = str | bytes
Quorum = int | Literal["one", "quorum", "all", "local", "each"]


def as_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))


def default_type(value: Data) -> str:
    return "text/plain; charset=utf-8" if isinstance(value, str) else "application/octet-stream"


class WriteOptions(TypedDict, total=False):
    """Options of `put`, `delete` and `expire`. The last four need a linearizable bucket."""

    w: Quorum
    context: str | None
    if_match: str
    if_value: Data
    if_absent: bool
    idempotency_key: str


class ScanOptions(TypedDict, total=False):
    """Options of `scan`. All but `r` need an ordered bucket. None means the default."""

    start: Data | None
    end: Data | None
    reverse: bool
    delimiter: Data | None
    values: bool
    r: Quorum | None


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
    """A write in a batch. The keyword-only fields need a linearizable bucket."""

    key: Data
    value: Data
    ttl: float | None = None
    content_type: str | None = None
    context: str | None = None
    _: KW_ONLY
    keep_ttl: bool = False
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None
    if_value: Data | None = None


@dataclass(frozen=True)
class Delete:
    """A deletion in a batch. The keyword-only fields need a linearizable bucket."""

    key: Data
    context: str | None = None
    _: KW_ONLY
    if_match: str | None = None
    idempotency_key: str | None = None
    if_value: Data | None = None


@dataclass(frozen=True)
class Incr:
    """An addition to a counter in a batch. The result's only value is the new number.

    A sum below `min` or above `max` is a failed condition.
    """

    key: Data
    by: int = 1
    ttl: float | None = None
    _: KW_ONLY
    keep_ttl: bool = False
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None
    if_value: Data | None = None
    min: int | None = None
    max: int | None = None


@dataclass(frozen=True)
class Expire:
    """A change of expiry in a batch: to `ttl` seconds from now, or with None to never."""

    key: Data
    ttl: float | None
    _: KW_ONLY
    if_match: str | None = None
    idempotency_key: str | None = None
    if_value: Data | None = None


@dataclass(frozen=True)
class Check:
    """A condition in a transaction: the key has this ETag, or any value for "*", or with `if_absent` none.

    With `if_value`, it has exactly that value.
    """

    key: Data
    _: KW_ONLY
    if_match: str | None = None
    if_absent: bool = False
    if_value: Data | None = None


Operation = Get | Put | Delete | Incr | Expire


@dataclass(frozen=True)
class Result:
    """The result of one operation. A `Get` or `Expire` of an absent key has status 404 and no error.

    `etag` and `revision` are those of the key after the operation, also if its condition failed. `replayed` says
    that an earlier request with the transaction's idempotency key had this result.
    """

    status: int
    values: list[Value]
    error: TorcError | None
    _: KW_ONLY
    etag: str | None = field(default=None, compare=False)
    revision: int | None = field(default=None, compare=False)
    replayed: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Snapshot:
    """The state of some buckets at one instant; see `Bucket.at`. Times are in seconds since 1970."""

    id: str
    buckets: list[str]
    taken: float
    expires: float
    # Known on creation: the buckets whose small `w` lets it miss writes that only unreachable replicas hold.
    incomplete: list[str] = field(default_factory=list)
