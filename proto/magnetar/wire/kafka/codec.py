"""Decodes Kafka requests and encodes Kafka responses.

A message is a dict whose keys are Kafka's field names in snake_case. Arrays are lists, structures are dicts, and
`records` is a memoryview of the frame. For encoding, `records` may also be a list of buffers, which are sent without
being copied.

When a version of a message is first used, Python source code for it is generated from the message's fields in
`tables.py`. A function that interpreted the fields for every message would be several times slower.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from magnetar.wire.kafka.fields import Field
from magnetar.wire.kafka.tables import MESSAGES

Message = dict[str, Any]
Decode = Callable[[bytes | bytearray, int, int], tuple[Message, int]]
"""Decodes the message between a start and an end offset, and returns it with the position where it ended."""
Encode = Callable[[Message, Callable[[Any], None]], None]
"""Encodes a message, passing each piece to a callback."""

ITEMS_MAX = 100_000
"""Maximum total number of array elements in a message.

A decoded element takes far more memory than an encoded one, so the limit on the message size is not enough.
"""

FORMATS = {
    "bool": "?",
    "int8": "b",
    "int16": "h",
    "uint16": "H",
    "int32": "i",
    "uint32": "I",
    "int64": "q",
    "float64": "d",
    "uuid": "16s",
}
LENGTH_FORMATS = {"string": "h", "bytes": "i", "records": "i"}


class MalformedMessage(ValueError):
    """The bytes are not a valid message of this API and version."""


class EncodedElement(Message):
    """An element of an array that several responses repeat. Do not change it, because only `encoded` is sent."""

    __slots__ = ("encoded",)
    encoded: bytes


def decode_request(key: int, version: int, data: bytes | bytearray, start: int, end: int) -> Message:
    """Decodes the request in `data[start:end]`. Raises MalformedMessage."""
    return _decode(request_decoder(key, version), data, start, end)


def decode_response(key: int, version: int, data: bytes, start: int, end: int) -> Message:
    """Decodes the response in `data[start:end]`. Raises MalformedMessage."""
    messages = MESSAGES[key]
    return _decode(_decoder(messages.response, version, version >= messages.flexible_from), data, start, end)


def encode_request(key: int, version: int, message: Message) -> list[Any]:
    messages, pieces = MESSAGES[key], list[Any]()
    _encoder(messages.request, version, version >= messages.flexible_from)(message, pieces.append)
    return pieces


def encode_response(key: int, version: int, message: Message) -> list[Any]:
    """Encodes a response as a list of buffers. Raises KeyError if a required field is missing."""
    pieces = list[Any]()
    response_encoder(key, version)(message, pieces.append)
    return pieces


def encoded_element(key: int, version: int, path: tuple[str, ...], message: Message) -> EncodedElement:
    """Encodes an element for responses of this version. `path` has the names of the nested arrays that lead to it."""
    pieces, element = list[Any](), EncodedElement(message)
    _element_encoder(key, version, path)(message, pieces.append)
    element.encoded = b"".join(pieces)
    return element


@cache
def _element_encoder(key: int, version: int, path: tuple[str, ...]) -> Encode:
    fields: Sequence[Field] = MESSAGES[key].response
    for name in path:
        fields = next(field.fields for field in fields if field.name == name)
    return _encoder(fields, version, version >= MESSAGES[key].flexible_from)


@cache
def request_decoder(key: int, version: int) -> Decode:
    messages = MESSAGES[key]
    return _decoder(messages.request, version, version >= messages.flexible_from)


@cache
def response_encoder(key: int, version: int) -> Encode:
    messages = MESSAGES[key]
    return _encoder(messages.response, version, version >= messages.flexible_from)


def _decode(decode: Decode, data: bytes | bytearray, start: int, end: int) -> Message:
    try:
        message, position = decode(data, start, end)
    except struct.error, IndexError, UnicodeDecodeError:
        raise MalformedMessage("the message is truncated or damaged") from None
    if position > end:
        raise MalformedMessage("the message is truncated")
    return message


# --- helpers for the generated functions ---


def uvarint(number: int) -> bytes:
    """Encodes a length or tag as an unsigned varint: 7 bits per byte, lowest bits first."""
    if number < 128:
        return _SMALL[number]
    found = bytearray()
    while number > 127:
        found.append(number & 127 | 128)
        number >>= 7
    found.append(number)
    return bytes(found)


_SMALL = [bytes((number,)) for number in range(128)]


def read_uvarint(data: bytes | bytearray, position: int) -> tuple[int, int]:
    number = shift = 0
    while shift < 35:
        byte = data[position]
        position += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, position
        shift += 7
    raise MalformedMessage("a length is longer than 5 bytes")


def malformed(problem: str) -> MalformedMessage:
    return MalformedMessage(problem)


def _size(value: Any) -> int:
    return sum(map(len, value)) if type(value) is list else len(value)


class _FunctionSource:
    """The source code of a function that is being generated.

    Fixed-size fields are collected before their code is emitted, so that adjacent fields are packed in one call.
    """

    def __init__(self, head: str, version: int, flexible: bool) -> None:
        self.version, self.flexible = version, flexible
        self.scope: dict[str, Any] = {
            "uvarint": uvarint,
            "read_uvarint": read_uvarint,
            "malformed": malformed,
            "EncodedElement": EncodedElement,
            "size": _size,
            "unpack_from": struct.unpack_from,
            "pack": struct.pack,
        }
        self._lines = [head]
        self._indent = 1
        self._names = 0
        self._run: list[tuple[str, str]] = []

    def line(self, text: str) -> None:
        self._lines.append("    " * self._indent + text)

    def block(self, text: str) -> None:
        self.line(text)
        self._indent += 1

    def end(self) -> None:
        self._indent -= 1

    def name(self) -> str:
        self._names += 1
        return f"v{self._names}"

    def fixed(self, code: str, text: str) -> None:
        """Queues a fixed-size field. `text` is the expression to pack, or the variable to unpack into."""
        self._run.append((code, text))

    def take_run(self, method: str) -> tuple[str, str, int] | None:
        """Removes the queued fixed-size fields.

        Returns the name of the function that packs or unpacks them, the `text` of each field, and their total size in
        bytes.
        """
        if not self._run:
            return None
        layout = struct.Struct(">" + "".join(code for code, _ in self._run))
        texts = ", ".join(text for _, text in self._run)
        self._run = []
        function = f"{method}{len(self.scope)}"
        self.scope[function] = getattr(layout, method)
        return function, texts, layout.size

    def here(self, fields: Sequence[Field]) -> tuple[list[Field], list[Field]]:
        """Returns this version's untagged fields in order, and its tagged fields sorted by tag."""
        present = [field for field in fields if field.first <= self.version <= field.last]
        tagged = sorted((field for field in present if field.tag >= 0), key=lambda field: field.tag)
        return [field for field in present if field.tag < 0], tagged

    def compiled(self, name: str) -> Any:
        exec("\n".join(self._lines), self.scope)  # the source comes from our tables alone
        return self.scope[name]


def _decoder(fields: Sequence[Field], version: int, flexible: bool) -> Decode:
    source = _FunctionSource("def decode(data, at, end):", version, flexible)
    source.line(f"items = {ITEMS_MAX}")
    message = _DecoderSource(source).structure(fields)
    source.line(f"return {message}, at")
    found: Decode = source.compiled("decode")
    return found


class _DecoderSource:
    """Generates the code that decodes fields.

    In that code, `at` is the position in `data`, and `items` is the number of array elements that are still allowed.
    """

    def __init__(self, source: _FunctionSource) -> None:
        self._source = source

    def structure(self, fields: Sequence[Field]) -> str:
        """Emits the code that decodes a structure, and returns an expression for the resulting dict."""
        source = self._source
        plain, tagged = source.here(fields)
        names = {field.name: source.name() for field in (*plain, *tagged)}
        for field in plain:
            self._field(field, names[field.name])
        self._flush()
        if source.flexible:
            self._tagged(tagged, names)
        return "{" + ", ".join(f"{name!r}: {variable}" for name, variable in names.items()) + "}"

    def _flush(self) -> None:
        run = self._source.take_run("unpack_from")
        if run is not None:
            function, names, size = run
            self._source.line(f"{names}, = {function}(data, at)")
            self._source.line(f"at += {size}")

    def _field(self, field: Field, name: str) -> None:
        if field.type in FORMATS:
            self._source.fixed(FORMATS[field.type], name)
        elif field.type == "struct":
            self._nested(field, name)
        elif field.type.startswith("[]"):
            self._array(field, name)
        else:
            self._text(field.type, name, field.nullable_from <= self._source.version)

    def _nested(self, field: Field, name: str) -> None:
        """Emits the code that decodes a structure in a field. A nullable structure starts with -1 if it is null."""
        source = self._source
        self._flush()
        if field.nullable_from > source.version:
            source.line(f"{name} = {self.structure(field.fields)}")
            return
        source.line(f"{name}, at = None, at + 1")
        source.block("if data[at - 1] < 128:")
        source.line(f"{name} = {self.structure(field.fields)}")
        source.end()

    def _length(self, code: str) -> None:
        """Emits the code that reads a length into `length`, where -1 means null."""
        source = self._source
        if not source.flexible:
            source.fixed(code, "length")
            self._flush()
            return
        self._flush()
        source.line("length = data[at] - 1; at += 1")
        source.block("if length > 126:")
        source.line("length, at = read_uvarint(data, at - 1); length -= 1")
        source.end()

    def _text(self, kind: str, name: str, nullable: bool) -> None:
        source = self._source
        self._length(LENGTH_FORMATS[kind])
        source.block("if length >= 0:")
        source.line("stop = at + length")
        source.line("if stop > end: raise malformed('a field is longer than the message')")
        cut = "data[at:stop]"
        read = {"string": f"{cut}.decode()", "records": f"memoryview(data){cut[4:]}"}.get(kind, f"bytes({cut})")
        source.line(f"{name} = {read}")
        source.line("at = stop")
        source.end()
        self._null(name, nullable)

    def _null(self, name: str, nullable: bool) -> None:
        source = self._source
        if nullable:
            source.line(f"elif length == -1: {name} = None")
        source.line("else: raise malformed('a field has no valid length')")

    def _array(self, field: Field, name: str) -> None:
        source, element = self._source, field.type[2:]
        self._length("i")
        source.block("if length >= 0:")
        source.line("items -= length")
        source.line(f"if items < 0: raise malformed('the message has more than {ITEMS_MAX} elements')")
        if element in FORMATS and element != "uuid":
            code = FORMATS[element]
            source.line(f"{name} = list(unpack_from('>%d{code}' % length, data, at))")
            source.line(f"at += {struct.calcsize('>' + code)} * length")
        else:
            source.line(f"{name} = []")
            item = source.name()
            source.block("for _ in range(length):")
            self._field(Field(field.name, element, fields=field.fields), item)
            self._flush()
            source.line(f"{name}.append({item})")
            source.end()
        source.end()
        self._null(name, field.nullable_from <= source.version)

    def _tagged(self, fields: Sequence[Field], names: dict[str, str]) -> None:
        """Emits the code that decodes tagged fields. Unknown tags are skipped."""
        source = self._source
        for field in fields:
            source.line(f"{names[field.name]} = {field.default!r}")
        count, tag, stop = source.name(), source.name(), source.name()
        source.line("if not data[at]: at += 1")
        source.block("else:")
        source.line(f"{count}, at = read_uvarint(data, at)")
        source.line(f"items -= {count}")
        source.line(f"if items < 0: raise malformed('the message has more than {ITEMS_MAX} elements')")
        source.block(f"for _ in range({count}):")
        source.line(f"{tag}, at = read_uvarint(data, at)")
        source.line(f"length, at = read_uvarint(data, at); {stop} = at + length")
        source.line(f"if {stop} > end: raise malformed('a field is longer than the message')")
        for field in fields:
            source.block(f"if {tag} == {field.tag}:")
            self._field(field, names[field.name])
            self._flush()
            source.end()
        source.line(f"at = {stop}")
        source.end()
        source.end()


def _encoder(fields: Sequence[Field], version: int, flexible: bool) -> Encode:
    source = _FunctionSource("def encode(message, write):", version, flexible)
    _EncoderSource(source).structure(fields, "message", "write")
    found: Encode = source.compiled("encode")
    return found


class _EncoderSource:
    """Generates the code that encodes fields. `write` is the name of the function that receives the pieces."""

    def __init__(self, source: _FunctionSource) -> None:
        self._source = source

    def structure(self, fields: Sequence[Field], message: str, write: str) -> None:
        source = self._source
        plain, tagged = source.here(fields)
        source.line(f"assert type({message}) is dict")
        for field in plain:
            self._field(field, self._value(field, message), write)
        self._flush(write)
        if source.flexible:
            self._tagged(tagged, message, write)

    def _value(self, field: Field, message: str) -> str:
        if field.default is ...:
            return f"{message}[{field.name!r}]"
        default = field.default
        if default is None and field.type == "string" and field.nullable_from > self._source.version:
            default = ""
        return f"{message}.get({field.name!r}, {default!r})"

    def _flush(self, write: str) -> None:
        run = self._source.take_run("pack")
        if run is not None:
            self._source.line(f"{write}({run[0]}({run[1]}))")

    def _field(self, field: Field, value: str, write: str) -> None:
        source = self._source
        if field.type in FORMATS:
            source.fixed(FORMATS[field.type], value)
            return
        name = source.name()
        source.line(f"{name} = {value}")
        if field.type == "struct":
            self._nested(field, name, write)
        elif field.type.startswith("[]"):
            self._array(field, name, write)
        else:
            self._text(field, name, write)

    def _nested(self, field: Field, name: str, write: str) -> None:
        source = self._source
        if field.nullable_from > source.version:
            self._flush(write)
            self.structure(field.fields, name, write)
            return
        source.fixed("b", f"-1 if {name} is None else 1")
        self._flush(write)
        source.block(f"if {name} is not None:")
        self.structure(field.fields, name, write)
        source.end()

    def _length(self, code: str, length: str, write: str) -> None:
        source = self._source
        if source.flexible:
            self._flush(write)
            source.line(f"{write}(uvarint({length} + 1))")
        else:
            source.fixed(code, length)
            self._flush(write)

    def _text(self, field: Field, name: str, write: str) -> None:
        source = self._source
        nullable = field.nullable_from <= source.version
        if field.type == "string":
            source.line(f"{name} = " + (f"None if {name} is None else " if nullable else "") + f"{name}.encode()")
        length = f"size({name})" if field.type == "records" else f"len({name})"
        self._length(LENGTH_FORMATS[field.type], f"(-1 if {name} is None else {length})" if nullable else length, write)
        if field.type == "records":
            source.block(f"if type({name}) is list:")
            source.line(f"for piece in {name}: {write}(piece)")
            source.end()
            source.line(f"elif {name}: {write}({name})")
        else:
            source.line(f"if {name}: {write}({name})")

    def _array(self, field: Field, name: str, write: str) -> None:
        source, element = self._source, field.type[2:]
        nullable = field.nullable_from <= source.version
        self._length("i", f"(-1 if {name} is None else len({name}))" if nullable else f"len({name})", write)
        source.block(f"if {name}:")
        if element in FORMATS and element != "uuid":
            source.line(f"{write}(pack('>%d{FORMATS[element]}' % len({name}), *{name}))")
        else:
            item = source.name()
            source.block(f"for {item} in {name}:")
            if element == "struct":
                source.line(f"if type({item}) is EncodedElement: {write}({item}.encoded); continue")
                self.structure(field.fields, item, write)
            else:
                self._field(Field(field.name, element), item, write)
                self._flush(write)
            source.end()
        source.end()

    def _tagged(self, fields: Sequence[Field], message: str, write: str) -> None:
        """Emits the code that writes the tagged fields whose values differ from their defaults."""
        source = self._source
        if not fields:
            source.line(f"{write}(b'\\0')")
            return
        pieces, count = source.name(), source.name()
        source.line(f"{pieces} = []; {count} = 0")
        for field in fields:
            value, payload, append = source.name(), source.name(), source.name()
            source.line(f"{value} = {self._value(field, message)}")
            source.block(f"if {value} != {field.default!r}:")
            source.line(f"{count} += 1; {payload} = []; {append} = {payload}.append")
            self._field(field, value, append)
            self._flush(append)
            source.line(f"{pieces} += [uvarint({field.tag}), uvarint(size({payload})), *{payload}]")
            source.end()
        source.line(f"{write}(uvarint({count}))")
        source.line(f"for piece in {pieces}: {write}(piece)")
