"""Compares the Python client with the frozen files python_interface_*.json, which list what each release added."""

import dataclasses
import inspect
import json
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[4] / "client/python"))
import torc

FROZEN = [
    pytest.param(name, interface, id=f"{release}-{name}")
    for release in ["0.2", "0.3"]
    for name, interface in json.loads(Path(__file__).with_name(f"python_interface_{release}.json").read_text()).items()
]


def parameters(function):
    """Returns name, kind and default of each parameter after `self`."""
    return [
        [p.name, p.kind.name, None if p.default is p.empty else repr(p.default)]
        for p in list(inspect.signature(function).parameters.values())[1:]
    ]


def assert_accepts_old_calls(old, new):
    by_name = {parameter[0]: parameter for parameter in new}
    takes_keywords = any(kind == "VAR_KEYWORD" for _, kind, _ in new)
    for position, (name, kind, default) in enumerate(old):
        if kind.startswith("VAR_"):
            assert any(other == kind for _, other, _ in new), name
        elif kind == "KEYWORD_ONLY" and name not in by_name:
            assert takes_keywords, name
        else:
            assert default is None or by_name[name][2] == default, name
            assert kind == "KEYWORD_ONLY" or new[position][:2] == [name, kind], name
    known = {name for name, _, _ in old}
    assert all(name in known or kind.startswith("VAR_") or default for name, kind, default in new)


def test_released_error_attributes():
    problem = {"type": "urn:torc:problem:condition-failed", "status": 412, "index": 1}
    error = torc.ConditionFailed("message", problem)
    assert (error.problem, error.kind, error.status, error.index) == (problem, "condition-failed", 412, 1)


@pytest.mark.parametrize(("name", "old"), FROZEN)
def test_released_class(name, old):
    new = getattr(torc, name)
    assert name in torc.__all__
    assert set(old["bases"]) <= {base.__name__ for base in new.__mro__}
    assert set(old.get("keys", [])) <= getattr(new, "__optional_keys__", set())
    fields = [field.name for field in dataclasses.fields(new)] if dataclasses.is_dataclass(new) else []
    assert fields[: len(old.get("fields", []))] == old.get("fields", [])
    for attribute in old.get("properties", []):
        assert hasattr(new, attribute), attribute
    for method, signature in old.get("methods", {}).items():
        assert_accepts_old_calls(signature, parameters(getattr(new, method)))
