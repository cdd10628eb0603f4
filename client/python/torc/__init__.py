"""Client for the torc key-value store."""

from ._async import AsyncBucket, AsyncClient
from ._errors import ConditionFailed, Conflict, LockLost, LockTimeout, OutcomeUnknown, TorcError, Unavailable
from ._lock import Lease
from ._sync import Bucket, Client
from ._types import Delete, Entry, Expire, Get, Incr, Put, Result, ScanOptions, Siblings, Value, Written

__all__ = [
    "AsyncBucket",
    "AsyncClient",
    "Bucket",
    "Client",
    "ConditionFailed",
    "Conflict",
    "Delete",
    "Entry",
    "Expire",
    "Get",
    "Incr",
    "Lease",
    "LockLost",
    "LockTimeout",
    "OutcomeUnknown",
    "Put",
    "Result",
    "ScanOptions",
    "Siblings",
    "TorcError",
    "Unavailable",
    "Value",
    "Written",
]
