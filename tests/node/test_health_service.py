"""Tests the standard health service with the client stub of grpcio-health-checking."""

import grpc.aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from magnetar.node import server


async def test_watches_are_limited_and_report_that_the_server_stops(monkeypatch):
    monkeypatch.setattr(server, "HEALTH_WATCHES_MAX", 2)
    running = await server.serve([], "127.0.0.1:0")
    async with grpc.aio.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        health = HealthStub(channel)
        known, unknown = (health.Watch(HealthCheckRequest(service=name)) for name in ("", "other"))
        assert (await known.read()).status == HealthCheckResponse.SERVING
        assert (await unknown.read()).status == HealthCheckResponse.SERVICE_UNKNOWN
        assert await health.Watch(HealthCheckRequest()).code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        await running.stop(grace_s=600)
        assert (await known.read()).status == HealthCheckResponse.NOT_SERVING
