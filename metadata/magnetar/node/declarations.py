"""Declares an RPC method at its handler: its name, its types, who may call it, and what it changes.

    @rpc("DeleteTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def delete(self, request: DeleteTopicRequest, context: Context) -> DeleteTopicResponse: ...

`services_of` collects the handlers of a server's components, and adds parsing, serialization and the audit log to them.
A handler that caches its response may return it serialized. A handler with a stream of responses writes them to its
`ServerStream`, and a handler with a stream of requests takes only the `ServerStream`.
"""

import functools
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, TypeVar, cast

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context, ServerStream, Service, parse

Handler = Callable[..., Awaitable[Any]]
HandlerT = TypeVar("HandlerT", bound=Handler)


class Changes(Enum):
    """What a method changes, which determines whether its calls appear in the audit log."""

    NOTHING = auto()
    ROUTINE = auto()
    """The method is part of publishing or consuming, or of the servers' own work. Its calls are not audited."""
    AUDITED = auto()
    """The method makes an administrative change. Each call that may have made it is audited."""
    REPORTED = auto()
    """The request does not show whether it is an administrative change, so the handler uses `Context.auditing`."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """The arguments of `rpc`."""

    name: str
    needs: Rule
    changes: Changes | Callable[[Any], object]

    def asks_for_change(self, request: Message) -> bool:
        """Returns whether the request asks for an administrative change, or for the dry run of one."""
        return self.changes is Changes.AUDITED if isinstance(self.changes, Changes) else bool(self.changes(request))


def rpc(
    name: str, *, needs: Rule, changes: Changes | Callable[[Any], object], to_change: Rule | None = None
) -> Callable[[HandlerT], HandlerT]:
    """Declares a method of a class as the handler of an RPC method.

    Args:
        name: The method's name in its `.proto` file.
        needs: Who may call the method.
        changes: What the method changes. For a method that can both show and change something, this is a function
            that returns whether a request asks for an administrative change.
        to_change: A further permission on the cluster that such a request needs. It is also checked when the handler
            of another protocol calls this handler directly.
    """
    declaration = Declaration(name, needs, changes)

    def declare(handler: HandlerT) -> HandlerT:
        vars(handler)["declaration"] = declaration
        if to_change is None:
            return handler

        @functools.wraps(handler)
        async def checked(self: object, request: Message, context: Context) -> Any:
            if declaration.asks_for_change(request):
                context.check(to_change, Resource())
            return await handler(self, request, context)

        return cast(HandlerT, checked)

    return declare


def sets_more_than(*fields: str) -> Callable[[Message], bool]:
    """Returns a function for `changes` that tests whether a request has a field besides those that name its target."""
    return lambda request: any(field.name not in (*fields, "dry_run") for field, _ in request.ListFields())


def handlers_of(components: Iterable[object]) -> Iterator[tuple[Declaration, Handler]]:
    """Yields the handlers that the classes of these components declare."""
    for component in components:
        for attribute, member in vars(type(component)).items():
            if isinstance(declaration := getattr(member, "declaration", None), Declaration):
                yield declaration, getattr(component, attribute)


def services_of(
    descriptors: Iterable[ServiceDescriptor],
    components: Iterable[object],
    guard: Callable[[MethodDescriptor, Handler], Handler],
) -> list[Service]:
    """Builds services from the handlers of the components. Each method must be declared exactly once.

    Args:
        guard: Wraps a handler, which now takes and returns bytes, with the server's own checks.
    """
    declared: dict[str, tuple[Declaration, Handler]] = {}
    for declaration, handler in handlers_of(components):
        assert declaration.name not in declared, f"{declaration.name} is declared twice"
        declared[declaration.name] = declaration, handler
    services = []
    for descriptor in descriptors:
        methods, rules = {}, {}
        for method in descriptor.methods:
            assert method.name in declared, f"no component declares a handler of {method.full_name}"
            declaration, handler = declared.pop(method.name)
            methods[method.name] = guard(method, _with_bytes(method, declaration, handler))
            rules[method.name] = declaration.needs
        services.append(Service(descriptor, methods, rules))
    assert not declared, f"no service has these methods: {', '.join(declared)}"
    return services


def _with_bytes(method: MethodDescriptor, declaration: Declaration, handler: Handler) -> Handler:
    request_class = GetMessageClass(method.input_type)

    async def unary(data: bytes, context: Context) -> bytes:
        request = parse(request_class, data)
        response: Message | bytes
        if declaration.asks_for_change(request):
            with context.auditing(request_class.FromString(data)):  # The handler may modify `request`.
                response = await handler(request, context)
        else:
            response = await handler(request, context)
        return response if isinstance(response, bytes) else response.SerializeToString()

    async def server_streaming(data: bytes, stream: ServerStream) -> None:
        await handler(parse(request_class, data), stream)

    return handler if method.client_streaming else server_streaming if method.server_streaming else unary
