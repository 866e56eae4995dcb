"""Reads and writes the text of a definitions file, which is TOML. Programs can also supply JSON."""

import json
import re
import tomllib
from collections import Counter
from collections.abc import Mapping
from typing import Any

from magnetar.client.errors import InvalidArgument

FILE_BYTES_MAX = 16 << 20

_HINTS = {
    r"\s*(---|[\w-]+:(\s|$))": "the file must be TOML, not YAML",
    r"\s*```": "remove the fences of the code block",
    r".*[“”‘’]": "use straight quotes",
    r".*[\xa0\u200b\ufeff]": "the line has an invisible character, such as a non-breaking space",
    r"\s*\[[^\"']*/": 'put the name in quotes, as in [topics."shop/eu/orders"]',
    r"\s*[\w-]+\s*=\s*[^\s\"'\[{]": 'put text in quotes, as in retention = "7d"',
}
"""Patterns for lines that are not valid TOML, with their remedies."""


def decoded(data: bytes) -> str:
    """Decodes UTF-8, or UTF-16 as PowerShell writes it. Raises InvalidArgument."""
    if len(data) > FILE_BYTES_MAX:
        raise InvalidArgument(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB: divide it into several files")
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(f"line {line} is not UTF-8: save the file as UTF-8") from None


def parsed(text: str) -> Any:
    """Returns the contents of a TOML or JSON text. Raises InvalidArgument."""
    text = re.sub(r"\r+\n|\r", "\n", text.removeprefix("\ufeff").removesuffix("\x1a"))
    try:
        return json.loads(text, object_pairs_hook=_table) if text.lstrip().startswith("{") else tomllib.loads(text)
    except RecursionError:
        raise InvalidArgument("the file is nested too deeply to be a definitions file") from None
    except json.JSONDecodeError as error:
        raise InvalidArgument(f"line {error.lineno} is not valid JSON: {error.msg}") from None
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgument(_explained(str(error), text.split("\n"))) from None
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _table(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(table := dict(pairs)) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"the key {quoted(key)} appears twice in one object: remove one of them")
    return table


def _explained(problem: str, lines: list[str]) -> str:
    """Rewords an error of the parser. It does not repeat the line, in case the wrong file has a secret there."""
    place = re.fullmatch(r"(.*) \(at line (\d+), column \d+\)", problem, re.DOTALL)
    cause, number = (place[1], int(place[2])) if place else (problem, len(lines))
    if re.match("Cannot (overwrite|declare)|Duplicate", cause):
        return f"line {number} repeats a key or a table: remove one of them ({cause})"
    hint = next((hint for pattern, hint in _HINTS.items() if re.match(pattern, lines[number - 1])), "")
    return f"line {number} is not valid TOML: " + (f"{hint} ({cause})" if hint else cause)


def quoted(text: str) -> str:
    """Returns a TOML string. JSON has the same escapes, but leaves the character DEL as it is."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", r"\u007f")


def key_text(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else quoted(key)


def value_text(value: object) -> str:
    if isinstance(value, Mapping):
        return "{ " + ", ".join(_assignment(*item) for item in value.items()) + " }" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(value_text, value))}]"
    return quoted(value) if isinstance(value, str) else json.dumps(value)


def _assignment(key: str, value: object) -> str:
    return f"{key_text(key)} = {value_text(value)}"


def toml_text(document: Mapping[str, Any]) -> str:
    """Writes the result of `ClusterDefinitions.to_dict`, with one table for each entry."""
    tables = [("[cluster]", document["cluster"])] if "cluster" in document else []
    for section in ("namespaces", "topics"):
        tables += [(f"[{section}.{quoted(name)}]", table) for name, table in document.get(section, {}).items()]
    for section in ("grants", "kafka_acls"):
        tables += [(f"[[{section}]]", table) for table in document.get(section, ())]
    lines = []
    for heading, table in tables:
        lines.append(heading)
        for key, value in table.items():
            if isinstance(value, Mapping):
                lines += [f"{key}.{_assignment(*item)}" for item in value.items()]
            else:
                lines.append(_assignment(key, value))
        lines.append("")
    return "\n".join(lines)
