"""franz-go and Sarama."""

from pathlib import Path

import fetching
import pytest

from testing.programs import run

PROGRAMS = Path(__file__).parent / "programs"
MODULES = {
    "franz": ("github.com/twmb/franz-go@v1.22.3", "github.com/twmb/franz-go/pkg/kadm@v1.20.0"),
    "sarama": ("github.com/IBM/sarama@v1.62.0",),
}


@pytest.mark.parametrize("client", list(MODULES))
async def test_publishes_and_consumes_as_a_group(bootstrap, topic, client):
    program = fetching.go_program(PROGRAMS / f"{client}.go", *MODULES[client])
    assert await run(program, bootstrap, topic) == "100\n"
