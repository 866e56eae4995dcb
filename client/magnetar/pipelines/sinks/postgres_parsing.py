"""Finds the values that PostgreSQL would change when it parses them from text, such as `(1.005,EUR)` for a composite.

Composites, ranges, arrays and domains are taken apart until only base types remain. A built-in base type is compared
with a type of the same kind that has no limits. Nothing is known about the type of an extension, so its value is parsed
and printed again. The value counts as changed if one of its numbers has been replaced by a nearby number. If a
number is not printed at all, as in a binary form, the type must store another value when its last digit changes.
"""

import math
import re
from collections.abc import Iterator, Sequence
from decimal import MAX_PREC, Context, Decimal
from typing import TYPE_CHECKING, Any

from magnetar.pipelines.sinks.postgres_types import check_json_keys

if TYPE_CHECKING:
    import psycopg

PROBED_NUMBERS_MAX = 8
"""How many numbers of a value are varied. These are the longest ones, which a type would round first."""

_FIRST_EXTENSION_OID = 16384
_POSTGIS = ("geometry", "geography")
"""These types store doubles. Their numbers are not varied, because that would make most polygons invalid."""

_UNROUNDED = Context(prec=MAX_PREC)

_TYPE = """
SELECT typtype, format_type(oid, $2), format_type(oid, NULL), typbasetype, typtypmod, typrelid,
    CASE WHEN typcategory = 'A' THEN typelem ELSE 0::oid END
FROM pg_type WHERE oid = $1
"""
_FIELDS = "SELECT atttypid, atttypmod FROM pg_attribute WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped"
_SUBTYPE = "SELECT rngsubtype FROM pg_range AS r WHERE $1 IN (rngtypid::text, to_jsonb(r) ->> 'rngmultitypid')"
"""The column rngmultitypid is read through JSON because it exists only in PostgreSQL 14 and later."""

_UNCHANGED = {
    "numeric": "v::{0} = v::numeric",
    "real": "v::{0}::text::numeric = v::numeric OR v::{0}::float8::text::numeric = v::numeric",
    "double precision": "v::{0}::text::numeric = v::numeric",
    "date": "v::{0} = v::timestamp",
    "timestamp without time zone": "v::{0} = v::timestamp",
    "timestamp with time zone": "v::{0} = v::timestamptz",
    "time without time zone": "v::{0} = v::time",
    "time with time zone": "v::{0} = v::timetz",
    "interval": "v::{0} = v::interval",
    "character varying": "v::{0}::text = v",
    "oid": "v::{0}::bigint = v::bigint",
    "name": "v::{0}::text = v",
    '"char"': "v::{0}::text = v",
}
"""For each built-in type with limits, the condition that the text `v` fits. The placeholder is the exact type."""

_EXACT = ("text", "character", "boolean", "smallint", "integer", "bigint", "uuid", "bytea", "json")
"""These types either keep a value or raise an error."""

_BELOW_MICROSECONDS = re.compile(r"\.[0-9]{6}0*[1-9]")
_OFFSET = re.compile(r":[0-9.]+ ?[+-][0:]*[1-9][0-9:]*\s*$")
"""A UTC offset other than zero, which PostgreSQL ignores for a type without a time zone."""

_PART = re.compile(r'((?:"(?:[^"\\]|\\.)*"|\\.|[^,)\]"\\])*)[,)\]]', re.DOTALL)
_FIELD = re.compile(r'((?:"(?:[^"\\]|\\.)*"|\\.|[^,)"\\])*)[,)]', re.DOTALL)
"""A bound of a range and a field of a composite, each with the delimiter that follows it."""
_QUOTING = re.compile(r'\\(.)|"((?:[^"\\]|\\.|"")*)"', re.DOTALL)
_HSTORE_PAIR = re.compile(
    r'\s*("(?:[^"\\]|\\.)*"|(?:[^\s=\\]|\\.)+)\s*=>\s*("(?:[^"\\]|\\.)*"|(?:[^\s,\\]|\\.)+)\s*,?',
    re.DOTALL | re.ASCII,
)
_LEXEME = re.compile(r"('(?:[^'\\]|\\.|'')*'|(?:[^\s:\\]|\\.)+)(?::(\S+))?", re.DOTALL)
_HIGHEST_POSITION = 16383
_POSITIONS_MAX = 256
_NUMBER = re.compile(r"(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,3}(?![0-9]))?")


def changed_by_parsing(database: psycopg.Connection[Any], table: str, column: str, texts: Sequence[str]) -> str | None:
    """Returns a part of one of these texts that the column would not store exactly, or None if there is none.

    Raises psycopg.Error if PostgreSQL cannot parse a text.
    """
    query = "SELECT atttypid, atttypmod FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = $2"
    [(type, modifier)] = database.execute(query, (table, column))
    return _changed(database, type, modifier, list(texts))


def _changed(database: psycopg.Connection[Any], type: int, modifier: int, texts: list[str]) -> str | None:
    if not texts:
        return None
    [(kind, declared, name, base, base_modifier, relation, item)] = database.execute(_TYPE, (type, modifier))
    if kind == "d":
        return _changed(database, base, base_modifier, texts)
    if item:
        return _changed(database, item, modifier, _items(database, name, texts))
    if kind == "c":
        rows = [_parts(_FIELD, text.strip()[1:]) for text in texts]
        for at, field in enumerate(database.execute(f"{_FIELDS} ORDER BY attnum", (relation,)).fetchall()):
            values = [value for row in rows if at < len(row) and (value := row[at]) is not None]
            if (found := _changed(database, field[0], field[1], values)) is not None:
                return found
        return None
    if kind in ("r", "m"):
        [(subtype,)] = database.execute(_SUBTYPE, (str(type),))
        bounds = [part for text in texts for part in _parts(_PART, text.strip()) if part]
        return _changed(database, subtype, -1, [one for bound in bounds if (one := bound.lstrip("{[( "))])
    if kind == "e" or name in _EXACT:
        return None
    if name == "jsonb":
        return next(filter(_repeats_json_key, texts), None)
    if name == "tsvector":
        return next(filter(_loses_positions, texts), None)
    if name.rpartition(".")[2] == "hstore":
        return next(filter(_repeats_hstore_key, texts), None)
    if name.rpartition(".")[2] in _POSTGIS:
        return _changed_geometry(database, name, texts)
    if name in _UNCHANGED:
        return _changed_scalar(database, name, declared, texts)
    printed = database.execute(f"SELECT v, v::{declared}::text FROM unnest($1::text[]) v", (texts,)).fetchall()
    rounded = next((text for text, stored in printed if _is_rounded(text, stored)), None)
    if rounded is not None or type < _FIRST_EXTENSION_OID:
        return rounded
    return _first_alike(database, declared, [(text, one) for text, kept in printed for one in _variants(text, kept)])


def _items(database: psycopg.Connection[Any], name: str, texts: list[str]) -> list[str]:
    if name == "box[]":  # This is the only built-in type whose items are not separated by commas.
        return [item for text in texts for item in text.strip("{} ").split(";") if item and item != "NULL"]
    query = "SELECT item FROM unnest($1::text[]) v, unnest(v::text[]) item WHERE item IS NOT NULL"
    return [item for (item,) in database.execute(query, (texts,))]


def _parts(pattern: re.Pattern[str], text: str) -> list[str | None]:
    """Splits a composite or range into its parts and removes their quotes. An empty part is NULL."""

    def unquoted(found: re.Match[str]) -> str:
        return found[1] or re.sub(r'(?s)\\(.)|"(")', r"\1\2", found[2])

    parts, start = [], 0
    while found := pattern.match(text, start):
        parts.append(_QUOTING.sub(unquoted, found[1]) if found[1] else None)
        start = found.end()
    return parts


def _repeats_json_key(text: str) -> bool:
    try:
        check_json_keys(text)
    except ValueError:
        return True
    return False


def _repeats_hstore_key(text: str) -> bool:
    """Returns whether a key has two different values, of which hstore would keep only one."""
    values, start = dict[str, str | None](), 0
    while found := _HSTORE_PAIR.match(text, start):
        key, value = (re.sub(r"(?s)\\(.)", r"\1", one[1:-1] if one[0] == '"' else one) for one in found.groups())
        stored = None if found[2].upper() == "NULL" else value
        if values.setdefault(key, stored) != stored:
            return True
        start = found.end()
    return False


def _loses_positions(text: str) -> bool:
    """Returns whether a lexeme of a tsvector has a higher position, or more positions, than PostgreSQL keeps."""
    lexemes = dict[str, set[float]]()
    for lexeme, positions in _LEXEME.findall(text):
        lexemes.setdefault(lexeme.strip("'"), set()).update(map(float, re.findall("[0-9]+", positions)))
    return any(len(one) > _POSITIONS_MAX or max(one, default=0) > _HIGHEST_POSITION for one in lexemes.values())


def _changed_scalar(database: psycopg.Connection[Any], name: str, declared: str, texts: list[str]) -> str | None:
    if name.startswith(("date", "time", "interval")):
        ignores_offset = name == "date" or "without" in name
        for text in texts:
            if _BELOW_MICROSECONDS.search(text) or (ignores_offset and _OFFSET.search(text)):
                return text
    query = f"SELECT v FROM unnest($1::text[]) v WHERE NOT ({_UNCHANGED[name].format(declared)}) LIMIT 1"
    found = database.execute(query, (texts,)).fetchone()
    return None if found is None else str(found[0])


def _is_rounded(text: str, stored: str) -> bool:
    """Returns whether a number of the text is missing from the stored text, and a nearby number has appeared.

    A missing number alone proves nothing, because a type may print its values in another notation.
    """
    if text == stored:
        return False
    given, kept = ({Decimal(one) for one in _NUMBER.findall(some)} for some in (text, stored))
    return any(_is_near(old, new) for old in given - kept for new in kept if new not in given or len(kept) < len(given))


def _is_near(old: Decimal, new: Decimal) -> bool:
    """Returns whether `new` may be `old` with fewer decimal places, or with the precision of a 16-bit float or more."""
    places, new_places = (-int(one.as_tuple().exponent) for one in (old, new))
    distance = abs(old - new)
    return distance <= old / 1000 or (places > max(new_places, 0) and distance < Decimal(1).scaleb(-new_places))


def _changed_geometry(database: psycopg.Connection[Any], name: str, texts: list[str]) -> str | None:
    if (schema := name.removesuffix("geography")) != name:  # PostGIS would store the latitude 100 as 80.
        beyond = f"{schema}st_ymin(v::{schema}geometry) < -90 OR {schema}st_ymax(v::{schema}geometry) > 90"
        if found := database.execute(f"SELECT v FROM unnest($1::text[]) v WHERE {beyond} LIMIT 1", (texts,)).fetchone():
            return str(found[0])
    return next((text for text in texts if not _has_only_doubles(text)), None)


def _has_only_doubles(text: str) -> bool:
    """Returns whether a double can hold each number of a geometry. Hexadecimal text contains the doubles themselves."""
    return ("(" not in text and "[" not in text) or all(_is_double(Decimal(one)) for one in _NUMBER.findall(text))


def _is_double(number: Decimal) -> bool:
    """Returns whether a number is a double, printed in its shortest form or with more digits."""
    places = len(number.normalize(_UNROUNDED).as_tuple().digits) - 1
    return number == Decimal(repr(float(number))) or number == Decimal(f"{float(number):.{places}e}")


def _variants(text: str, stored: str) -> Iterator[str]:
    """Yields copies of a text in which a number that the stored text lacks is slightly smaller or larger."""
    if text == stored or re.sub(r"[^0-9.]", "", text) == re.sub(r"[^0-9.]", "", stored):
        return
    kept = {Decimal(one) for one in _NUMBER.findall(stored)}
    if kept and kept <= {Decimal(one) for one in _NUMBER.findall(text)}:
        return  # The type prints numbers as they are, and omits some, as a sparse vector omits the index of a zero.
    missing = [one for one in _NUMBER.finditer(text) if Decimal(one[0]) and Decimal(one[0]) not in kept]
    for found in sorted(missing, key=lambda one: -len(f"{Decimal(one[0]):f}"))[:PROBED_NUMBERS_MAX]:
        number = Decimal(found[0]).normalize(_UNROUNDED)
        for sign in (-1, 1):
            other = _UNROUNDED.add(number, Decimal(sign).scaleb(int(number.as_tuple().exponent)))
            if float(other) == float(number) and _is_double(number):  # The 17th digit is finer than a double.
                other = Decimal(repr(math.nextafter(float(number), sign * math.inf)))
            yield f"{text[: found.start()]}{other:f}{text[found.end() :]}"


def _first_alike(database: psycopg.Connection[Any], declared: str, pairs: Sequence[tuple[str, str]]) -> str | None:
    """Returns a text that a type stores as the same value as its variant. A variant that is invalid differs."""
    import psycopg

    if not pairs:
        return None
    query = f"SELECT v FROM unnest($1::text[], $2::text[]) p(v, w) WHERE v::{declared}::text = w::{declared}::text"
    try:
        with database.transaction():
            found = database.execute(f"{query} LIMIT 1", [*map(list, zip(*pairs, strict=True))]).fetchone()
    except psycopg.DataError, psycopg.InternalError, psycopg.errors.SyntaxError:
        if not (half := len(pairs) // 2):
            return None
        return _first_alike(database, declared, pairs[:half]) or _first_alike(database, declared, pairs[half:])
    return None if found is None else str(found[0])
