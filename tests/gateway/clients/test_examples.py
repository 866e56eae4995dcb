"""The examples for Go and Node.js, built with the commands of the manual."""

import os
import shutil
import sys
from pathlib import Path

import fetching
import pytest
from docs.manual import ROOT, blocks_of

from testing.gateway_examples import EXAMPLES, check_example, gateway_process
from testing.programs import run

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

PAGE = ROOT / "docs/clients/gateway-grpc.md"


async def prepare(server: str, folder: Path, example: str, tool: str) -> None:
    """Runs the manual's block of commands that uses the tool."""
    [block] = [block for block in blocks_of(PAGE) if block.tested_in and f"\n{tool} " in block.text]
    shutil.copy(EXAMPLES / example, folder)
    programs = fetching.CACHE / "go-bin"
    protoc = folder / "protoc"
    protoc.write_text(f'#!/bin/sh\nexec {sys.executable} -m grpc_tools.protoc "$@"\n')
    protoc.chmod(0o755)
    path = os.pathsep.join([str(folder), str(programs), os.environ["PATH"]])
    with gateway_process(server) as addresses:
        commands = f"cd {folder}\n" + block.text.replace("http://localhost:7630", addresses.http)
        await run("bash", "-ec", commands, timeout_s=700, PATH=path, GOBIN=str(programs), no_proxy=_with_loopback())


def _with_loopback() -> str:
    return ",".join(filter(None, [os.environ.get("no_proxy"), "127.0.0.1"]))


async def test_go_runs_through_a_split_and_a_killed_broker(server, tmp_path):
    await prepare(server, tmp_path, "orders.go", "go")
    await check_example(tmp_path, tmp_path / "orders", api="grpc")


async def test_node_runs_through_a_split_and_a_killed_broker(server, tmp_path):
    await prepare(server, tmp_path, "orders.mjs", "npm")
    await check_example(tmp_path, "node", "orders.mjs", api="grpc")
