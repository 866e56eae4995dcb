"""One standalone server for each test module, and a namespace for each test."""

import re

import pytest
from gateway.test_processes import addresses_of, standalone

from magnetar.client.sync import connect


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    options = "--gateway-port", 0, "--no-console", "--output", "json"
    with standalone(tmp_path_factory.mktemp("celery"), *options) as process:
        yield addresses_of(process)[1]


@pytest.fixture
def namespace(request):
    return "shop/" + re.sub(r"\W+", "-", request.node.name, flags=re.ASCII).strip("-")[:200]


@pytest.fixture
def url(served, namespace):
    return f"{served['gateway'].replace('http', 'magnetar')}/{namespace}"


@pytest.fixture
def client(served):
    with connect(served["server"]) as client:
        yield client
