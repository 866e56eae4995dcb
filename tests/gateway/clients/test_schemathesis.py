"""schemathesis generates requests from the OpenAPI document, and checks the responses against it."""

import fetching
import pytest

from testing.gateway_examples import gateway_process
from testing.gateway_world import calling
from testing.programs import run

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

CHECKS = (
    "not_a_server_error", "status_code_conformance", "content_type_conformance", "response_schema_conformance",
    "negative_data_rejection", "unsupported_method",
)  # fmt: skip
CONFIGURATION = """
[parameters]
"query.wait" = 0

[[operations]]
include-operation-id = "events"
parameters = { "path.topic" = "missing" }  # The events of an existing topic never end.
"""
ONE_TOPIC = """
[parameters]
"path.tenant" = "public"
"path.namespace" = "default"
"path.topic" = "orders"
"path.subscription" = "mailer"
"query.wait" = 0

[[operations]]
include-operation-id = "events"
enabled = false
"""


@pytest.mark.parametrize("configuration", [CONFIGURATION, ONE_TOPIC], ids=["any topic", "an existing topic"])
async def test_no_request_causes_a_server_error_or_an_undocumented_response(server, tmp_path, configuration):
    schemathesis = fetching.python("schemathesis", ("schemathesis==4.32.5",)).with_name("schemathesis")
    (tmp_path / "schemathesis.toml").write_text(configuration)
    with gateway_process(server) as addresses:
        async with calling(addresses, "orders") as gateway:
            await gateway.publish_numbers(range(500))
            options = f"--checks {','.join(CHECKS)} --max-examples 100 --seed 1 --no-color"
            command = f"cd {tmp_path} && {schemathesis} run {addresses.http}/openapi.json {options}"
            print(await run("sh", "-c", command, timeout_s=800, no_proxy="127.0.0.1"))
            assert await gateway.metric('requests_total{code="ok",operation="publish"') > 10
            assert await gateway.metric('requests_total{code="internal"') == 0
