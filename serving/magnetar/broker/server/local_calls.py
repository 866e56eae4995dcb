"""Lets a wire protocol call the native admin service, with the same permissions, checks and audit log."""

from collections.abc import Iterable
from typing import TypeVar

from google.protobuf.message import Message

from magnetar.node.authorization import requirement
from magnetar.node.rpc import Context, Service

M = TypeVar("M", bound=Message)


class LocalCalls:
    """Implements `broker_api.api.AdminCall`, once `use` has been called."""

    def use(self, services: Iterable[Service]) -> None:
        self._service = next(one for one in services if one.descriptor.name == "AdminService")

    async def __call__(self, context: Context, request: Message, response: type[M]) -> M:
        method = request.DESCRIPTOR.name.removesuffix("Request")
        context = context.for_method(method)
        context.check(*requirement(self._service.rules[method], request))
        return response.FromString(await self._service.methods[method](request.SerializeToString(), context))
