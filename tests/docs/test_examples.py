"""The commands and examples of the manual run as they are written, and print what the page shows.

A page is one shell session in an empty folder, with a cluster of its own that the README's command has started. The
README runs the command and Python as they are installed. On other pages, which run them often, both start at once:
`testing.forked_server`. A block `text` is the output of the block before it; `...` there stands for anything within a
line.

A Python block that connects, or is saved as a file, is a program. Any other is the body of the first program of its
page: it takes the place of that program's `...`.
"""

import json
import os
import re
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest
from docs.manual import PAGES, ROOT, RUN_ELSEWHERE, Block, blocks_of

from testing.forked_server import ForkedServer, commands_for_shells
from testing.ports import free_ports

SERVER = "localhost:7650"
"""As the pages have it."""

RUN_HERE = [
    page
    for page in PAGES
    if page not in RUN_ELSEWHERE and any(block.is_run and block.language for block in blocks_of(page))
]
READ_BEFORE = {ROOT / "docs/start/tutorial.md": [ROOT / "README.md"]}
"""The pages that a reader of a page has already followed on the same server."""
AS_INSTALLED = {"README.md", "geo-tutorial.md"}
"""The pages whose commands are not forked. The tutorial sends SIGKILL, which a stand-in could not pass on."""
START = "magnetar standalone\n"
KAFKA_PORT = "9092"
KAFKA_START = f"magnetar standalone --kafka-port {KAFKA_PORT}\n"
"""In the page for Kafka clients."""
PULSAR_PORT = "6650"
PULSAR_START = f"magnetar standalone --pulsar-port {PULSAR_PORT}\n"
HTTP_PORT = "7651"
GATEWAY_PORT = "7630"
PAGE_S = 300
STOP_S = 20
BIN = Path(sys.executable).parent
CI = ".ci/run"


@pytest.fixture
def server(page: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Addresses of a cluster that was started by the README's command, on free ports, and is stopped by Ctrl-C."""
    assert START in [block.text for block in blocks_of(ROOT / "README.md")]
    arguments = [*START.split()[1:], "--port", "0", "--http-port", "0", "--output", "json"]
    if KAFKA_START in [block.text for block in blocks_of(page)]:
        arguments += ["--kafka-port", "0"]
    if PULSAR_START in [block.text for block in blocks_of(page)]:
        arguments += ["--pulsar-port", "0"]
    if any(block.is_run and f"localhost:{GATEWAY_PORT}" in block.text for block in blocks_of(page)):
        arguments += ["--gateway-port", "0"]
    folder = tmp_path_factory.mktemp("server")
    if page.name == "README.md":
        process = subprocess.Popen([str(BIN / "magnetar"), *arguments], cwd=folder, stdout=subprocess.PIPE)
    else:
        process = ForkedServer(arguments, cwd=folder, stdout=subprocess.PIPE)
    with process:
        assert process.stdout is not None
        yield json.loads(process.stdout.readline())
        process.send_signal(signal.SIGINT)
        assert process.wait(STOP_S) == 0


def program(block: Block, frame: str) -> str:
    """A Python block as a program of its own; `frame` is the first program of its page."""
    if "connect(" in block.text or block.saved_as:
        return block.text
    place = re.search(r"^( *)\.\.\.\n", frame, re.MULTILINE)
    assert place, f"line {block.line}: the page has no program with a place for this"
    return frame.replace(place[0], textwrap.indent(block.text, place[1]))


def with_addresses(text: str, address: str, ports: dict[str, str]) -> str:
    """SERVER is the cluster beside the page. Servers that the page starts use free ports; the next one is for HTTP."""

    def placed(found: re.Match[str]) -> str:
        if found[0] == SERVER:
            return address
        return f"{found[1]}{ports.setdefault(found[2], str(free_ports(2)[0]))}"

    return re.sub(r"((?:127\.0\.0\.1|localhost):|--(?:http-)?port )(\d{2,})\b", placed, text)


def session(blocks: list[Block], folder: Path, server: dict[str, str]) -> str:
    """The page as a shell script. The output of each block goes to a file that has its line as name."""
    frame = next((block.text for block in blocks if block.language == "python" and "connect(" in block.text), "")
    lines = ["trap 'kill $(jobs -pr) 2>/dev/null || true' EXIT", "set -ev"]  # A page that fails leaves no server.
    address = server["server"]
    ports = {HTTP_PORT: server["http"].rpartition(":")[2]}
    if "gateway" in server:
        ports[GATEWAY_PORT] = server["gateway"].rpartition(":")[2]
    if "kafka" in server:
        ports[KAFKA_PORT] = server["kafka"].rpartition(":")[2]
    if "pulsar" in server:
        ports[PULSAR_PORT] = server["pulsar"].rpartition(":")[2]
    for block in blocks:
        if not block.is_run or block.text in (START, KAFKA_START, PULSAR_START):
            continue
        commands = block.text if block.language == "sh" else ""
        if block.language == "python":
            file = folder / (block.saved_as or f"line{block.line}.py")
            file.write_text(with_addresses(program(block, frame), address, ports))
            commands = "" if block.saved_as else f"python {file}\n"
        if commands:
            lines += [f"exec >{folder}/{block.line}.out", with_addresses(commands, address, ports)]
    return "\n".join(lines)


def test_a_block_that_its_page_does_not_run_names_a_test_that_reads_the_page() -> None:
    for page in PAGES:
        assert page.read_text().count("<!--") == sum(not block.is_run for block in blocks_of(page)), page
        for block in blocks_of(page):
            if block.tested_in == CI:
                commands = [line.partition("#")[0].strip() for line in block.text.splitlines()]
                assert all(re.search(rf"^ *step {one}( |$)", (ROOT / CI).read_text(), re.MULTILINE) for one in commands)
            elif block.tested_in:
                assert f'"{page.relative_to(ROOT)}"' in (ROOT / block.tested_in).read_text(), (page, block.line)


def test_no_block_has_a_language_that_is_not_run() -> None:
    """Without a language it is a drawing. A configuration file needs a test of its own."""
    assert {block.language for page in PAGES for block in blocks_of(page) if block.is_run} <= {
        "sh",
        "python",
        "text",
        "",
    }


def case_of(page: Path) -> object:
    """The README's example is part of the unit tier."""
    marks = () if page == ROOT / "README.md" else pytest.mark.process
    return pytest.param(page, marks=marks, id=str(page.relative_to(ROOT)).removeprefix("docs/"))


@pytest.mark.timeout(PAGE_S + 30)
@pytest.mark.parametrize("page", [case_of(page) for page in RUN_HERE])
def test_a_page_runs_and_prints_what_it_shows(
    page: Path, server: dict[str, str], tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    for earlier in READ_BEFORE.get(page, ()):
        run_page(earlier, server, tmp_path_factory.mktemp("earlier"), tmp_path_factory.mktemp("bin"))
    run_page(page, server, tmp_path, tmp_path_factory.mktemp("bin"))


def run_page(page: Path, server: dict[str, str], tmp_path: Path, commands: Path, programs: Path = BIN) -> None:
    """Runs a page with the Python and the command in the folder `programs`."""
    blocks = blocks_of(page)
    script = tmp_path / "session.sh"
    script.write_text(session(blocks, tmp_path, server))
    inherited = () if page.name in AS_INSTALLED or programs != BIN else (commands_for_shells(commands),)
    environment = {
        "PATH": f"{commands}:{programs}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "MAGNETAR_SERVER": server["server"],
        "RUNTIME__DLTHUB_TELEMETRY": "false",
        "DLT_DATA_DIR": str(tmp_path / "dlt"),  # For root it is not in HOME, and the next run would find it.
    }
    # -v shows each command before it runs: the last one shown is the one that failed.
    with (tmp_path / "session.log").open("wb") as log:
        ran = subprocess.run(
            ["timeout", "--kill-after", "5", str(PAGE_S), "bash", str(script)],
            cwd=tmp_path,
            env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=inherited,
        )  # fmt: skip
    assert ran.returncode == 0, (tmp_path / "session.log").read_text()[-4000:]
    for block, shown in pairwise(blocks):
        if shown.language == "text" and block.is_run:
            printed = (tmp_path / f"{block.line}.out").read_text()
            pattern = re.escape(shown.text).replace(re.escape("..."), ".*")
            assert re.fullmatch(pattern, printed), f"line {shown.line} shows another output than this:\n{printed}"
