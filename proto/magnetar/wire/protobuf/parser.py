"""Parses the text of a `.proto` file, in proto2 or proto3 syntax, into its descriptor.

Type names are kept as written. The descriptor pool resolves them and performs the remaining checks.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    OneofDescriptorProto,
    ServiceDescriptorProto,
    UninterpretedOption,
)

NUMBER_MAX = (1 << 29) - 1
ENUM_NUMBER_MAX = (1 << 31) - 1

_TOKEN = re.compile(
    r"""\s+|//[^\n]*|/\*.*?\*/
    |(?P<string>"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*')
    |(?P<number>0[xX][0-9a-fA-F]+|(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?)
    |(?P<name>\.?[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)
    |(?P<symbol>[{}\[\]()<>=;,:+/.-])""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_ESCAPE = re.compile(r"\\(x[0-9a-fA-F]{1,2}|[0-7]{1,3}|.)", re.DOTALL)
_ESCAPED = {"n": "\n", "r": "\r", "t": "\t", "a": "\a", "b": "\b", "f": "\f", "v": "\v"}

SCALARS: Mapping[str, Any] = {
    name: FieldDescriptorProto.Type.Value(f"TYPE_{name.upper()}")
    for name in (
        "double", "float", "int32", "int64", "uint32", "uint64", "sint32", "sint64", "fixed32", "fixed64", "sfixed32",
        "sfixed64", "bool", "string", "bytes",
    )
}  # fmt: skip
_LABELS = {
    "optional": FieldDescriptorProto.LABEL_OPTIONAL,
    "required": FieldDescriptorProto.LABEL_REQUIRED,
    "repeated": FieldDescriptorProto.LABEL_REPEATED,
}


class ProtoSyntaxError(ValueError):
    """A Protobuf schema is invalid. For a parse error, the message includes the line number."""


def parsed_proto(text: str) -> FileDescriptorProto:
    """Parses the text of a `.proto` file. Raises ProtoSyntaxError."""
    return _Parser(text).file()


class _Parser:
    """A parser with one token of lookahead. Each method parses the construct that it is named after."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self.kind, self.token = "", ""
        self._line = 1
        self._next()

    # --- tokens ---

    def _next(self) -> str:
        """Consumes and returns the current token."""
        taken = self.token
        while self._at < len(self._text):
            found = _TOKEN.match(self._text, self._at)
            if found is None:
                raise self._error(f"unexpected `{self._text[self._at]}`")
            self._line += found[0].count("\n")
            self._at = found.end()
            if found.lastgroup is not None:
                self.kind, self.token = found.lastgroup, found[0]
                return taken
        self.kind, self.token = "end", ""
        return taken

    def _error(self, problem: str) -> ProtoSyntaxError:
        return ProtoSyntaxError(f"{problem} line=`{self._line}`")

    def _take(self, *tokens: str) -> bool:
        if self.kind != "string" and self.token in tokens:
            self._next()
            return True
        return False

    def _expect(self, token: str) -> None:
        if not self._take(token):
            raise self._error(f"`{token}` is expected, not `{self.token or 'the end'}`")

    def _of_kind(self, kind: str) -> str:
        if self.kind != kind:
            raise self._error(f"a {kind} is expected, not `{self.token or 'the end'}`")
        return self._next()

    def _simple_name(self) -> str:
        name = self._of_kind("name")
        if "." in name:
            raise self._error(f"a name has no dots here name=`{name}`")
        return name

    def _string(self) -> str:
        parts: list[str] = []
        while self.kind == "string" or not parts:
            parts.append(_ESCAPE.sub(_unescaped, self._of_kind("string")[1:-1]))
        return "".join(parts)

    def _integer(self, highest: int) -> int:
        sign = -1 if self._take("-") else 1
        digits = self._of_kind("number")
        if not re.fullmatch(r"0[xX][0-9a-fA-F]+|\d{1,12}", digits):
            raise self._error(f"a whole number is expected, not `{digits[:40]}`")
        is_octal = len(digits) > 1 and digits.isdecimal() and digits[0] == "0"
        try:
            value = sign * int(digits, 8 if is_octal else 0)
        except ValueError:
            raise self._error(f"a whole number is expected, not `{digits}`") from None
        if not -highest - 1 <= value <= highest:
            raise self._error(f"the number is too large: {value}")
        return value

    # --- the file ---

    def file(self) -> FileDescriptorProto:
        file = FileDescriptorProto()
        if self._take("syntax"):
            self._expect("=")
            syntax = self._string()
            if syntax not in ("proto2", "proto3"):
                raise self._error(f"the syntax is proto2 or proto3, not `{syntax[:40]}`")
            if syntax == "proto3":
                file.syntax = syntax
            self._expect(";")
        while self.kind != "end":
            self._part_of_file(file)
        return file

    def _part_of_file(self, file: FileDescriptorProto) -> None:
        if self._take("import"):
            if self._take("public"):
                file.public_dependency.append(len(file.dependency))
            elif self._take("weak"):
                file.weak_dependency.append(len(file.dependency))
            file.dependency.append(self._string())
            self._expect(";")
        elif self._take("package"):
            file.package = self._of_kind("name")
            self._expect(";")
        elif self._take("option"):
            self._option(file.options)
            self._expect(";")
        elif self._take("message"):
            self._message(file.message_type.add(), file.syntax)
        elif self._take("enum"):
            self._enum(file.enum_type.add())
        elif self._take("service"):
            self._service(file.service.add())
        elif self._take("extend"):
            self._extend(file.extension, file.syntax)
        elif not self._take(";"):
            raise self._error(f"unexpected `{self.token[:40]}`")

    def _block(self, part: Callable[[], None]) -> None:
        self._expect("{")
        while not self._take("}"):
            if not self._take(";"):
                part()

    # --- messages ---

    def _message(self, message: DescriptorProto, syntax: str) -> None:
        message.name = self._simple_name()
        optional: list[FieldDescriptorProto] = []
        self._block(lambda: self._part_of_message(message, syntax, optional))
        for field in optional:  # Each optional field gets its own synthetic oneof, after all declared oneofs.
            field.oneof_index = len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{field.name}")

    def _part_of_message(self, message: DescriptorProto, syntax: str, optional: list[FieldDescriptorProto]) -> None:
        if self._take("message"):
            self._message(message.nested_type.add(), syntax)
        elif self._take("enum"):
            self._enum(message.enum_type.add())
        elif self._take("extend"):
            self._extend(message.extension, syntax)
        elif self._take("option"):
            self._option(message.options)
            self._expect(";")
        elif self._take("oneof"):
            self._oneof(message, message.oneof_decl.add())
        elif self._take("reserved"):
            self._reserved(message, NUMBER_MAX, 1)
        elif self._take("extensions"):
            self._ranges(message.extension_range, NUMBER_MAX, 1)
            if self.token == "[":
                self._options(message.extension_range[-1].options)
            self._expect(";")
        elif self._take("map"):
            self._map(message)
        else:
            field = message.field.add()
            self._field(field, syntax)
            if field.proto3_optional:
                optional.append(field)

    def _field(self, field: FieldDescriptorProto, syntax: str, *, in_oneof: bool = False) -> None:
        field.label = FieldDescriptorProto.LABEL_OPTIONAL
        if not in_oneof and self.token in _LABELS:
            label = self._next()
            field.label = _LABELS[label]
            if label == "optional" and syntax == "proto3":
                field.proto3_optional = True
        self._type(field)
        field.name = self._simple_name()
        self._expect("=")
        field.number = self._integer(NUMBER_MAX)
        if self.token == "[":
            self._options(field.options, field)
        self._expect(";")

    def _type(self, field: FieldDescriptorProto) -> None:
        name = self._of_kind("name")
        if name == "group":
            raise self._error("groups are not supported: use a message")
        if name in SCALARS:
            field.type = SCALARS[name]
        else:
            field.type_name = name

    def _map(self, message: DescriptorProto) -> None:
        self._expect("<")
        entry = DescriptorProto()
        entry.options.map_entry = True
        for number, name in ((1, "key"), (2, "value")):
            field = entry.field.add(name=name, number=number, label=FieldDescriptorProto.LABEL_OPTIONAL)
            self._type(field)
            self._expect("," if number == 1 else ">")
        field = message.field.add(name=self._simple_name(), label=FieldDescriptorProto.LABEL_REPEATED)
        entry.name = "".join(part[:1].upper() + part[1:] for part in field.name.split("_")) + "Entry"
        message.nested_type.append(entry)
        field.type_name = entry.name
        self._expect("=")
        field.number = self._integer(NUMBER_MAX)
        if self.token == "[":
            self._options(field.options, field)
        self._expect(";")

    def _oneof(self, message: DescriptorProto, oneof: OneofDescriptorProto) -> None:
        oneof.name = self._simple_name()
        index = len(message.oneof_decl) - 1

        def part() -> None:
            if self._take("option"):
                self._option(oneof.options)
                self._expect(";")
            else:
                field = message.field.add(oneof_index=index)
                self._field(field, "", in_oneof=True)

        self._block(part)

    def _reserved(self, owner: DescriptorProto | EnumDescriptorProto, highest: int, beyond: int) -> None:
        if self.kind == "string":
            owner.reserved_name.append(self._string())
            while self._take(","):
                owner.reserved_name.append(self._string())
        else:
            self._ranges(owner.reserved_range, highest, beyond)
        self._expect(";")

    def _ranges(self, ranges: Any, highest: int, beyond: int) -> None:
        """Parses a list of number ranges. `beyond` is added to the last number of a range to get its stored end."""
        while True:
            first = last = self._integer(highest)
            if self._take("to"):
                last = highest if self._take("max") else self._integer(highest)
            ranges.add(start=first, end=last + beyond)
            if not self._take(","):
                return

    def _extend(self, extensions: Any, syntax: str) -> None:
        extended = self._of_kind("name")

        def part() -> None:
            field = extensions.add(extendee=extended)
            self._field(field, syntax)

        self._block(part)

    # --- enums and services ---

    def _enum(self, enum: EnumDescriptorProto) -> None:
        enum.name = self._simple_name()

        def part() -> None:
            if self._take("option"):
                self._option(enum.options)
            elif self._take("reserved"):
                self._reserved(enum, ENUM_NUMBER_MAX, 0)
                return
            else:
                value = enum.value.add(name=self._simple_name())
                self._expect("=")
                value.number = self._integer(ENUM_NUMBER_MAX)
                if self.token == "[":
                    self._options(value.options)
            self._expect(";")

        self._block(part)

    def _service(self, service: ServiceDescriptorProto) -> None:
        service.name = self._simple_name()

        def part() -> None:
            if self._take("option"):
                self._option(service.options)
                self._expect(";")
                return
            self._expect("rpc")
            method = service.method.add(name=self._simple_name())
            method.client_streaming, method.input_type = self._message_of_call()
            self._expect("returns")
            method.server_streaming, method.output_type = self._message_of_call()
            if self.token == "{":
                self._block(lambda: self._option_of(method.options))
            else:
                self._expect(";")

        self._block(part)

    def _message_of_call(self) -> tuple[bool, str]:
        self._expect("(")
        is_stream = self._take("stream")
        name = self._of_kind("name")
        self._expect(")")
        return is_stream, name

    # --- options ---

    def _option_of(self, options: Any) -> None:
        self._expect("option")
        self._option(options)
        self._expect(";")

    def _options(self, options: Any, field: FieldDescriptorProto | None = None) -> None:
        self._expect("[")
        while True:
            if field is not None and self.token in ("default", "json_name"):
                name = self._next()
                self._expect("=")
                setattr(field, "default_value" if name == "default" else name, self._constant()[1])
            else:
                self._option(options)
            if not self._take(","):
                break
        self._expect("]")

    def _option(self, options: Any) -> None:
        option = UninterpretedOption()
        while True:
            is_extension = self._take("(")
            name = self._of_kind("name").removeprefix("" if is_extension else ".")
            if is_extension:
                self._expect(")")
                option.name.add(name_part=name, is_extension=True)
            else:
                for part in name.split("."):
                    option.name.add(name_part=part, is_extension=False)
            if self.token == "=":
                break
            self._take(".")
        self._expect("=")
        kind, value = self._constant()
        if not _set_known(options, option, kind, value):
            _set_value(option, kind, value)
            options.uninterpreted_option.append(option)

    def _constant(self) -> tuple[str, str]:
        """Parses a constant, and returns its kind and its text."""
        if self.kind == "string":
            return "string", self._string()
        if self.token == "{":
            return "aggregate", self._aggregate()
        sign = "-" if self._take("-") else ""
        self._take("+")
        if self.kind not in ("number", "name"):
            raise self._error(f"a value is expected, not `{self.token or 'the end'}`")
        return self.kind, sign + self._next()

    def _aggregate(self) -> str:
        self._expect("{")
        parts, depth = [], 1
        while depth:
            if self.kind == "end":
                raise self._error("a `}` is missing")
            depth += {"{": 1, "}": -1}.get(self.token, 0) if self.kind == "symbol" else 0
            parts.append(self._next())
        return " ".join(parts[:-1])


def _unescaped(found: re.Match[str]) -> str:
    code = found[1]
    if code[0] == "x" and len(code) > 1:
        return chr(int(code[1:], 16))
    return chr(int(code, 8) & 0xFF) if code[0] in "01234567" else _ESCAPED.get(code, code)


def _set_known(options: Any, option: UninterpretedOption, kind: str, value: str) -> bool:
    """Sets the option if it is a built-in protobuf option with a simple value, and returns whether it was."""
    known = None if len(option.name) != 1 or option.name[0].is_extension else option.name[0].name_part
    field = options.DESCRIPTOR.fields_by_name.get(known)
    if field is None or field.name == "uninterpreted_option":
        return False
    if field.enum_type is not None and value in field.enum_type.values_by_name:
        setattr(options, field.name, field.enum_type.values_by_name[value].number)
    elif field.type == field.TYPE_BOOL and value in ("true", "false"):
        setattr(options, field.name, value == "true")
    elif field.type == field.TYPE_STRING and kind == "string":
        setattr(options, field.name, value)
    else:
        return False
    return True


def _set_value(option: UninterpretedOption, kind: str, value: str) -> None:
    if kind == "string":
        option.string_value = value.encode()
    elif kind == "aggregate":
        option.aggregate_value = value
    elif kind == "name":
        option.identifier_value = value
    else:
        option.double_value = float(int(value, 0)) if "x" in value.lower() else float(value)
