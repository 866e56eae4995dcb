from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SchemaType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCHEMA_TYPE_UNSPECIFIED: _ClassVar[SchemaType]
    SCHEMA_TYPE_AVRO: _ClassVar[SchemaType]
    SCHEMA_TYPE_JSON: _ClassVar[SchemaType]
    SCHEMA_TYPE_PROTOBUF: _ClassVar[SchemaType]

class Compatibility(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMPATIBILITY_UNSPECIFIED: _ClassVar[Compatibility]
    COMPATIBILITY_NONE: _ClassVar[Compatibility]
    COMPATIBILITY_BACKWARD: _ClassVar[Compatibility]
    COMPATIBILITY_BACKWARD_TRANSITIVE: _ClassVar[Compatibility]
    COMPATIBILITY_FORWARD: _ClassVar[Compatibility]
    COMPATIBILITY_FORWARD_TRANSITIVE: _ClassVar[Compatibility]
    COMPATIBILITY_FULL: _ClassVar[Compatibility]
    COMPATIBILITY_FULL_TRANSITIVE: _ClassVar[Compatibility]

class RegistryMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REGISTRY_MODE_UNSPECIFIED: _ClassVar[RegistryMode]
    REGISTRY_MODE_READWRITE: _ClassVar[RegistryMode]
    REGISTRY_MODE_READONLY: _ClassVar[RegistryMode]
    REGISTRY_MODE_READONLY_OVERRIDE: _ClassVar[RegistryMode]
    REGISTRY_MODE_IMPORT: _ClassVar[RegistryMode]
SCHEMA_TYPE_UNSPECIFIED: SchemaType
SCHEMA_TYPE_AVRO: SchemaType
SCHEMA_TYPE_JSON: SchemaType
SCHEMA_TYPE_PROTOBUF: SchemaType
COMPATIBILITY_UNSPECIFIED: Compatibility
COMPATIBILITY_NONE: Compatibility
COMPATIBILITY_BACKWARD: Compatibility
COMPATIBILITY_BACKWARD_TRANSITIVE: Compatibility
COMPATIBILITY_FORWARD: Compatibility
COMPATIBILITY_FORWARD_TRANSITIVE: Compatibility
COMPATIBILITY_FULL: Compatibility
COMPATIBILITY_FULL_TRANSITIVE: Compatibility
REGISTRY_MODE_UNSPECIFIED: RegistryMode
REGISTRY_MODE_READWRITE: RegistryMode
REGISTRY_MODE_READONLY: RegistryMode
REGISTRY_MODE_READONLY_OVERRIDE: RegistryMode
REGISTRY_MODE_IMPORT: RegistryMode

class SchemaReference(_message.Message):
    __slots__ = ("name", "subject", "version", "schema_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    subject: str
    version: int
    schema_id: int
    def __init__(self, name: _Optional[str] = ..., subject: _Optional[str] = ..., version: _Optional[int] = ..., schema_id: _Optional[int] = ...) -> None: ...

class Schema(_message.Message):
    __slots__ = ("type", "text", "references", "metadata", "guid", "file_descriptor")
    TYPE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REFERENCES_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    GUID_FIELD_NUMBER: _ClassVar[int]
    FILE_DESCRIPTOR_FIELD_NUMBER: _ClassVar[int]
    type: SchemaType
    text: str
    references: _containers.RepeatedCompositeFieldContainer[SchemaReference]
    metadata: str
    guid: str
    file_descriptor: bytes
    def __init__(self, type: _Optional[_Union[SchemaType, str]] = ..., text: _Optional[str] = ..., references: _Optional[_Iterable[_Union[SchemaReference, _Mapping]]] = ..., metadata: _Optional[str] = ..., guid: _Optional[str] = ..., file_descriptor: _Optional[bytes] = ...) -> None: ...

class SubjectVersion(_message.Message):
    __slots__ = ("schema_id", "deleted")
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    schema_id: int
    deleted: bool
    def __init__(self, schema_id: _Optional[int] = ..., deleted: bool = ...) -> None: ...

class SubjectSettings(_message.Message):
    __slots__ = ("compatibility", "normalize", "mode")
    COMPATIBILITY_FIELD_NUMBER: _ClassVar[int]
    NORMALIZE_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    compatibility: Compatibility
    normalize: bool
    mode: RegistryMode
    def __init__(self, compatibility: _Optional[_Union[Compatibility, str]] = ..., normalize: bool = ..., mode: _Optional[_Union[RegistryMode, str]] = ...) -> None: ...

class ImportSchemaRequest(_message.Message):
    __slots__ = ("subject", "version", "schema_id", "schema", "deleted", "dry_run")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    subject: str
    version: int
    schema_id: int
    schema: Schema
    deleted: bool
    dry_run: bool
    def __init__(self, subject: _Optional[str] = ..., version: _Optional[int] = ..., schema_id: _Optional[int] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., deleted: bool = ..., dry_run: bool = ...) -> None: ...

class ImportSchemaResponse(_message.Message):
    __slots__ = ("is_new",)
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    is_new: bool
    def __init__(self, is_new: bool = ...) -> None: ...

class RegisterSchemaRequest(_message.Message):
    __slots__ = ("subject", "schema", "dry_run")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    subject: str
    schema: Schema
    dry_run: bool
    def __init__(self, subject: _Optional[str] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., dry_run: bool = ...) -> None: ...

class RegisterSchemaResponse(_message.Message):
    __slots__ = ("schema_id", "version")
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    schema_id: int
    version: int
    def __init__(self, schema_id: _Optional[int] = ..., version: _Optional[int] = ...) -> None: ...

class CheckSchemaRequest(_message.Message):
    __slots__ = ("subject", "schema")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    subject: str
    schema: Schema
    def __init__(self, subject: _Optional[str] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ...) -> None: ...

class CheckSchemaResponse(_message.Message):
    __slots__ = ("problems",)
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, problems: _Optional[_Iterable[str]] = ...) -> None: ...

class ReadSchemasRequest(_message.Message):
    __slots__ = ("schema_ids", "descriptors")
    SCHEMA_IDS_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTORS_FIELD_NUMBER: _ClassVar[int]
    schema_ids: _containers.RepeatedScalarFieldContainer[int]
    descriptors: bool
    def __init__(self, schema_ids: _Optional[_Iterable[int]] = ..., descriptors: bool = ...) -> None: ...

class ReadSchemasResponse(_message.Message):
    __slots__ = ("schemas", "builtin_files")
    class SchemasEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Schema
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Schema, _Mapping]] = ...) -> None: ...
    class BuiltinFilesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    BUILTIN_FILES_FIELD_NUMBER: _ClassVar[int]
    schemas: _containers.MessageMap[int, Schema]
    builtin_files: _containers.ScalarMap[str, bytes]
    def __init__(self, schemas: _Optional[_Mapping[int, Schema]] = ..., builtin_files: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class ListSubjectsRequest(_message.Message):
    __slots__ = ("after", "limit")
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    after: str
    limit: int
    def __init__(self, after: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListSubjectsResponse(_message.Message):
    __slots__ = ("subjects", "more", "last")
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    subjects: _containers.RepeatedCompositeFieldContainer[SubjectSummary]
    more: bool
    last: str
    def __init__(self, subjects: _Optional[_Iterable[_Union[SubjectSummary, _Mapping]]] = ..., more: bool = ..., last: _Optional[str] = ...) -> None: ...

class SubjectSummary(_message.Message):
    __slots__ = ("subject", "versions", "version", "schema_id", "type")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    subject: str
    versions: int
    version: int
    schema_id: int
    type: SchemaType
    def __init__(self, subject: _Optional[str] = ..., versions: _Optional[int] = ..., version: _Optional[int] = ..., schema_id: _Optional[int] = ..., type: _Optional[_Union[SchemaType, str]] = ...) -> None: ...

class DescribeSubjectRequest(_message.Message):
    __slots__ = ("subject", "version")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    subject: str
    version: int
    def __init__(self, subject: _Optional[str] = ..., version: _Optional[int] = ...) -> None: ...

class DescribeSubjectResponse(_message.Message):
    __slots__ = ("subject", "version", "schema_id", "schema", "versions", "compatibility")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    COMPATIBILITY_FIELD_NUMBER: _ClassVar[int]
    subject: str
    version: int
    schema_id: int
    schema: Schema
    versions: _containers.RepeatedScalarFieldContainer[int]
    compatibility: Compatibility
    def __init__(self, subject: _Optional[str] = ..., version: _Optional[int] = ..., schema_id: _Optional[int] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., versions: _Optional[_Iterable[int]] = ..., compatibility: _Optional[_Union[Compatibility, str]] = ...) -> None: ...

class DeleteSubjectRequest(_message.Message):
    __slots__ = ("subject", "version", "dry_run")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    subject: str
    version: int
    dry_run: bool
    def __init__(self, subject: _Optional[str] = ..., version: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class DeleteSubjectResponse(_message.Message):
    __slots__ = ("versions",)
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, versions: _Optional[_Iterable[int]] = ...) -> None: ...

class ConfigureSubjectRequest(_message.Message):
    __slots__ = ("subject", "compatibility", "dry_run")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    COMPATIBILITY_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    subject: str
    compatibility: Compatibility
    dry_run: bool
    def __init__(self, subject: _Optional[str] = ..., compatibility: _Optional[_Union[Compatibility, str]] = ..., dry_run: bool = ...) -> None: ...

class ConfigureSubjectResponse(_message.Message):
    __slots__ = ("compatibility",)
    COMPATIBILITY_FIELD_NUMBER: _ClassVar[int]
    compatibility: Compatibility
    def __init__(self, compatibility: _Optional[_Union[Compatibility, str]] = ...) -> None: ...
