"""Compares the Python client with the frozen files python_interface_*.json, which list what each release added.

To print a new release's file, run this script at that release's commit, before adding the release to `FROZEN`. A
release that added nothing, such as 0.5, has no file.
"""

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
    for release in ["0.2", "0.3", "0.4"]
    for name, interface in json.loads(Path(__file__).with_name(f"python_interface_{release}.json").read_text()).items()
]
# The constructors of these classes are not public.
CREATED_BY_THE_CLIENT = {"AsyncBucket", "AsyncTransaction", "Bucket", "Lease", "Mirror", "Transaction"}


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


def test_released_functions():
    assert "to_json" in torc.__all__
    assert json.loads(torc.to_json(document={"a": [1]})) == {"a": [1]}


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


def additions(name):
    """Returns the parts of a class's interface that no frozen file has, or None."""
    cls = getattr(torc, name)
    frozen = [case.values[1] for case in FROZEN if case.values[0] == name]
    members = {
        member: value
        for base in reversed(cls.__mro__)
        if base.__module__.startswith("torc.")
        for member, value in vars(base).items()
        if member.endswith("__") or not member.startswith("_")
    }
    lists = {
        "keys": sorted(getattr(cls, "__optional_keys__", [])),
        "fields": [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else [],
        "properties": [member for member, value in members.items() if isinstance(value, property)],
    }
    added = {part: items for part, items in lists.items() if items and all(old.get(part) != items for old in frozen)}
    methods = {
        member: parameters(value)
        for member, value in members.items()
        if inspect.isfunction(value)
        and member not in {"__repr__", "__eq__", "__hash__", "__setattr__", "__delattr__", "__post_init__"}
        and (member != "__init__" or name not in CREATED_BY_THE_CLIENT)
        and all(old.get("methods", {}).get(member) != parameters(value) for old in frozen)
    }
    if frozen and not added and not methods:
        return None
    bases = [base for base in cls.__bases__ if base.__name__ in torc.__all__ or base.__module__ == "builtins"]
    return {"bases": [base.__name__ for base in bases if base is not object], **added, "methods": methods}


def print_additions():
    """Prints JSON with one line for each method."""
    entries = []
    for name in torc.__all__:
        if inspect.isclass(getattr(torc, name)) and (added := additions(name)):
            lines = [f'    "{method}": {json.dumps(signature)}' for method, signature in added.pop("methods").items()]
            methods = ', "methods": {\n' + ",\n".join(lines) + "\n  }" if lines else ""
            entries.append(f'  "{name}": {json.dumps(added)[:-1]}{methods}}}')
    print("{\n" + ",\n".join(entries) + "\n}")


if __name__ == "__main__":
    print_additions()
