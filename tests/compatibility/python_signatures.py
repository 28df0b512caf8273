"""Fails unless this Python library can be called in every way that an earlier one could.

python_signatures.py EARLIER PRESENT, where each is the directory that holds `aspen_client`.
"""

import importlib.util
import inspect
import sys
from pathlib import Path


def load(name, directory):
    file = Path(directory) / "aspen_client/__init__.py"
    spec = importlib.util.spec_from_file_location(name, file)
    sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[name])
    return sys.modules[name]


def parameters(function):
    """A positional parameter has its place, and an optional one its default."""
    for place, parameter in enumerate(inspect.signature(function).parameters.values()):
        yield parameter.name
        if parameter.kind == parameter.POSITIONAL_OR_KEYWORD:
            yield f"{parameter.name} at {place}"
        if isinstance(parameter.default, (int, float, str, type(None))):
            yield f"{parameter.name} = {parameter.default!r}"


def interface(package):
    lines = set()
    for name in package.__all__:
        public = getattr(package, name)
        bases = [base.__name__ for base in getattr(public, "__mro__", [])]
        lines |= {f"{name} is a {base}" for base in bases if base in package.__all__}
        for member_name, member in inspect.getmembers(public):
            is_special = member_name.endswith("__") and inspect.isfunction(member)
            if member_name.startswith("_") and not is_special:
                continue
            path = f"{name}.{member_name}"
            lines.add(path)
            # Users get all other objects from a client.
            is_internal = member_name == "__init__" and name not in ("Client", "Batch")
            if inspect.isfunction(member) and not is_internal:
                lines |= {f"{path}({parameter})" for parameter in parameters(member)}
    return lines


earlier = interface(load("earlier", sys.argv[1]))
assert "Client.put(key at 1)" in earlier, earlier
gone = earlier - interface(load("present", sys.argv[2]))
if gone:
    sys.exit("No longer offered:\n" + "\n".join(sorted(gone)))
