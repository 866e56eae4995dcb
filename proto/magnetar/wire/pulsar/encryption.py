"""Recognises the stored form of what a Pulsar producer has encrypted."""

from google.protobuf.message import DecodeError

from magnetar.wire.batch import MalformedBatch
from magnetar.wire.pulsar.extension import decode_details


def is_encrypted_batch(details: bytes) -> bool:
    """Returns whether one stored message stands for several encrypted ones. Raises MalformedBatch.

    Args:
        details: The message's extension PULSAR.
    """
    from magnetar.wire.pulsar import commands_pb2  # A server without Pulsar's port rarely needs this large module.

    try:
        envelope = commands_pb2.Envelope.FromString(decode_details(details, 1).envelope)
    except DecodeError:
        raise MalformedBatch("the details of a Pulsar message are damaged") from None
    return bool(envelope.encryption_keys) and envelope.batch_size > 1
