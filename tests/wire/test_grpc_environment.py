"""What is set before gRPC is imported."""

from importlib.metadata import version

from magnetar.wire.grpc_experiments import grpcio_version


def test_the_version_of_grpcio_is_the_installed_one() -> None:
    assert grpcio_version() == tuple(int(part) for part in version("grpcio").split(".")[:2])
