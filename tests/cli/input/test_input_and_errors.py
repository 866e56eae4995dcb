"""What a command does with its input, and with a server that is not there; nothing here needs one."""

import asyncio
import io
import json
import os
import pty
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import typer

from magnetar.cli import verbs
from magnetar.cli.admin import cluster, schemas
from magnetar.cli.data import run
from magnetar.cli.data.produce import _send
from magnetar.cli.framework import command
from magnetar.cli.framework.command import CommandFailed, fail_for, find_server, parse_address
from magnetar.cli.framework.output import Size, emit_facts, emit_table, emit_text, human_bytes, human_seconds
from magnetar.cli.input.rows import Group, Reading
from magnetar.cli.input.source import read_messages
from magnetar.client import ClusterHealth, ClusterUnavailable

DRY = ("produce", "t", "--dry-run", "--output", "json")


def counted(text: str) -> int:
    described = json.loads(text)
    assert described == {"topic": "t", "messages": described["messages"], "dry_run": True}
    return int(described["messages"])


def test_produce_reads_standard_input_of_every_kind(magnetar: Any, tmp_path: Path) -> None:
    file = tmp_path / "rows"
    file.write_bytes(b"a\nb\nc")
    assert counted(magnetar.run(*DRY, input=b"a\nb\n").out) == 2
    assert counted(magnetar.call(*DRY, file).out) == 3
    assert counted(magnetar.call(*DRY, input=b"a\nb\n").out) == 2
    with file.open("rb") as opened:
        assert counted(magnetar.run(*DRY, stdin=opened).out) == 3
    assert counted(magnetar.run(*DRY, stdin=subprocess.DEVNULL).out) == 0
    assert counted(magnetar.call(*DRY, "--count", "2", input=b"a\nb\nc\n").out) == 2


def test_produce_ends_at_its_count_while_the_pipe_stays_open(magnetar: Any) -> None:
    started = magnetar.start(*DRY, "--count", "2")
    started.process.stdin.write(b"a\nb\n")
    started.process.stdin.flush()
    assert counted(started.process.stdout.readline()) == 2
    assert started.end(None).code == 0


def test_what_is_behind_the_count_need_not_be_readable(magnetar: Any) -> None:
    ran = magnetar.call(*DRY, "--count", "1", "--format", "jsonl", input=b"{}\nno JSON\n")
    assert (ran.code, counted(ran.out)) == (0, 1)


async def test_what_is_stored_behind_a_gap_is_not_counted_as_stored() -> None:
    """A user who sends the rest of a file after that number would leave out the gap."""
    counted: list[int] = []
    second = asyncio.Event()

    class Producer:
        async def send_many(self, payloads: list[bytes], keys: None) -> None:
            if payloads == [b"second"]:
                second.set()
                return
            await second.wait()
            raise ClusterUnavailable("the shard of the first one has no owner")

    async def groups() -> AsyncIterator[Group]:
        yield [b"second"], None

    with pytest.raises(ExceptionGroup) as failed:
        await _send(Producer(), ([b"first"], None), groups(), counted.append)  # type: ignore[arg-type]
    assert isinstance(failed.value.exceptions[0], ClusterUnavailable)
    assert counted == []


async def test_a_named_pipe_may_get_its_writer_later(tmp_path: Path) -> None:
    """Opening it must not keep signals from ending the command."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    messages = read_messages(str(pipe), Reading(), None, progress=False)
    first = asyncio.ensure_future(anext(messages))
    await asyncio.sleep(0)
    writer = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)  # Fails without a reader.
    await asyncio.sleep(0)
    os.write(writer, b"a\n")
    assert await first == ([b"a"], None)
    os.close(writer)
    assert [group async for group in messages] == []


def test_ctrl_c_ends_produce_while_it_waits_for_input(magnetar: Any) -> None:
    read, write = os.pipe()
    screen, terminal = pty.openpty()
    waiting = magnetar.start("produce", "t", "-", "--dry-run", "--progress", stdin=read, stderr=terminal)
    os.close(read)
    os.close(terminal)
    # The bar shows that it reads; nothing more comes.
    os.write(write, b"a\n" * 10)
    shown = b""
    while b"10 messages" not in shown:
        shown += os.read(screen, 1 << 16)
    assert waiting.end().code == 130
    with suppress(OSError):  # the terminal's other end is closed
        while more := os.read(screen, 1 << 16):
            shown += more
    assert b"Traceback" not in shown
    os.close(write)
    os.close(screen)


@pytest.mark.parametrize(
    ("arguments", "input", "code", "words"),
    [
        (("/does/not/exist",), b"", 1, "cannot read /does/not/exist: no such file or directory"),
        (("/",), b"", 1, "is a directory"),
        (("--format", "csv", "--key-column", "c"), b"a,b\n", 2, "there is no column 'c'; the header has a, b"),
        (
            ("--format", "csv", "--key-column", "b"),
            b"a,b\n1\n",
            1,
            "line 2: the row has only 1 columns, so the key column 'b' is missing",
        ),
        (("--format", "jsonl"), b"{}\nx\n", 1, "line 2 is not JSON"),
        (("--as", "json"), b"a\n", 2, "--as, --delimiter, --header and --doubtful need --format csv"),
        (("--format", "csv", "--delimiter", "ab"), b"a\n", 2, "'--delimiter': 'ab' is not one character"),
        (("--encoding", "klingon"), b"a\n", 2, "'--encoding': 'klingon' is not known"),
        (("--key", "k"), b"a\n", 2, "--key needs --message"),
        (("--after", "400d"), b"a\n", 2, "up to 366 days ahead"),
        ((), b"x" * ((5 << 20) + 1), 1, "line 1: the message has 5,242,881 bytes"),
    ],
)
def test_input_that_cannot_be_read_is_one_line(
    magnetar: Any, arguments: tuple[str, ...], input: bytes, code: int, words: str
) -> None:
    assert magnetar.call("produce", "t", "--dry-run", *arguments, input=input).is_refused(code, words)


def test_a_file_with_only_a_header_succeeds_with_a_note(magnetar: Any) -> None:
    ran = magnetar.call(*DRY, "--format", "csv", input=b"id,name\r\n")
    assert (ran.code, counted(ran.out)) == (0, 0)
    assert "the input has no messages" in ran.err


def test_what_is_unusual_about_an_input_is_said(magnetar: Any) -> None:
    ran = magnetar.call(
        *DRY, "--format", "csv", "--key-column", "id", input="Shop;\r\nID;x\r\n1;ü\r\n".encode("utf-16")
    )
    assert counted(ran.out) == 1
    assert "encoded as utf-16-le; columns separated by semicolons; the header is in line 2: ID, x" in ran.err


def test_the_extension_selects_the_format(magnetar: Any, tmp_path: Path) -> None:
    (tmp_path / "rows.CSV").write_text("id,name\n1,Ann\n")
    (tmp_path / "rows.jsonl").write_text('{"id": 1}\n\n')
    assert counted(magnetar.call(*DRY, tmp_path / "rows.CSV").out) == 1
    assert counted(magnetar.call(*DRY, tmp_path / "rows.CSV", "--format", "lines").out) == 2
    assert counted(magnetar.call(*DRY, tmp_path / "rows.jsonl", "--key-column", "id").out) == 1
    assert magnetar.call(*DRY, tmp_path / "rows.CSV", tmp_path / "rows.jsonl").is_refused(2, "different formats")


def test_a_topic_that_cannot_be_is_refused_by_a_dry_run(magnetar: Any) -> None:
    assert magnetar.call("produce", "a b", "--dry-run", "--message", "x").is_refused(2, "topic")


@pytest.mark.parametrize("option", ["--ca", "--token-file", "--server"])
def test_a_console_that_cannot_connect_with_its_options_does_not_start(magnetar: Any, option: str) -> None:
    assert magnetar.run("console", "--port", "0", option, "none/there").is_refused(2, "none/there")


@pytest.mark.parametrize(
    "arguments",
    [
        ("access", "revoke", "token:shop", "produce", ""),
        ("access", "revoke", "token:shop", "produce", "orders", "--subscription", ""),
        ("schemas", "compatibility", "none", "--subject", ""),
    ],
)
def test_a_variable_that_is_not_set_does_not_mean_all(magnetar: Any, arguments: tuple[str, ...]) -> None:
    """As with `magnetar access revoke token:shop produce "$TOPIC"`."""
    assert magnetar.call(*arguments, "--server", "127.0.0.1:1").is_refused(2, "must not be empty")


def test_a_schema_may_begin_with_a_byte_order_mark(tmp_path: Path) -> None:
    """Editors write one, and no parser of schemas takes it."""
    file = tmp_path / "order.avsc"
    file.write_text('"string"', encoding="utf-8-sig")
    assert schemas._schema(file, None).text == '"string"'


def test_a_taken_port_for_metrics_is_named(refusing_address: str) -> None:
    port = refusing_address.rpartition(":")[2]
    with pytest.raises(CommandFailed, match=f"on port {port}: address already in use; choose another --http-port"):
        run._serve_monitoring("alerts", "127.0.0.1", int(port))


def test_nothing_listens_there(magnetar: Any, refusing_address: str) -> None:
    refused = magnetar.run("topics", "list", "--server", refusing_address)
    assert refused.is_refused(1, f"nothing listens at {refusing_address}", "magnetar standalone", "--server")


async def test_a_server_that_comes_up_while_it_is_looked_for_is_found() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        search = asyncio.create_task(find_server(f"127.0.0.1:{listener.getsockname()[1]}", 30.0))
        await asyncio.sleep(0)
        listener.listen()
        await search


async def test_one_address_of_several_is_enough(refusing_address: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await find_server(f"{refusing_address}, 127.0.0.1:{listener.getsockname()[1]}", 30.0)


async def test_an_unknown_host_fails_at_once() -> None:
    with pytest.raises(CommandFailed, match="cannot reach no-such-host"):
        await find_server("no-such-host.invalid:1", 30.0)


async def test_a_wrong_address_in_the_environment_is_named_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAGNETAR_SERVER", "localhost")
    with pytest.raises(CommandFailed, match="MAGNETAR_SERVER must be host:port, such as localhost:7650"):
        await find_server("localhost", 30.0)


async def test_a_silent_address_fails_after_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(host: str, port: int) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(command.asyncio, "open_connection", silent)
    with pytest.raises(CommandFailed, match=r"no response from 10.0.0.1:1 within 0.05 s") as failed:
        await find_server("10.0.0.1:1", 0.05)
    assert failed.value.exit_code == 124


@pytest.mark.parametrize(
    ("text", "address"),
    [("localhost:7650", ("localhost", 7650)), (" h:1 ", ("h", 1)), ("[::1]:65535", ("::1", 65535))],
)
def test_addresses_are_host_and_port(text: str, address: tuple[str, int]) -> None:
    assert parse_address(text) == address


@pytest.mark.parametrize("text", ["", "h", ":1", "h:", "h:0", "h:65536", "h:-1", "h:x", "h:²"])
def test_an_invalid_address_is_a_usage_error(text: str) -> None:
    with pytest.raises(CommandFailed, match="--server must be host:port") as failed:
        parse_address(text)
    assert failed.value.exit_code == 2


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (CommandFailed("no\nsuch\n thing", 7), 7, "magnetar: no such thing\n"),
        (TimeoutError(), 124, "magnetar: timed out; allow more time with --timeout\n"),
        (ExceptionGroup("several", [ExceptionGroup("", [CommandFailed("the first")])]), 1, "magnetar: the first\n"),
        (PermissionError(13, "Permission denied", "f"), 1, "magnetar: permission denied: f\n"),
        (KeyError("x"), 1, "magnetar: internal error, please report it: KeyError: 'x'; "
         "MAGNETAR_LOG=debug shows the traceback\n"),
    ],
)  # fmt: skip
def test_every_error_is_one_line(
    error: Exception, code: int, line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("MAGNETAR_LOG", raising=False)
    with pytest.raises(typer.Exit) as end:
        fail_for(error)
    assert end.value.exit_code == code
    assert capsys.readouterr().err == line


def test_tables_align_numbers_and_spell_out_what_is_not_there(capsys: pytest.CaptureFixture[str]) -> None:
    emit_table(["name", "count", "size"], [("[red]a", 1200, Size(1536)), (None, 7, Size(0))])
    assert capsys.readouterr().out == "name    count     size\n[red]a  1,200  1.5 KiB\n-           7      0 B\n"
    emit_facts([("a", None), ("longer", True)])
    assert capsys.readouterr().out == "a       -\nlonger  yes\n"


def test_sizes_and_times_have_units() -> None:
    assert [human_bytes(size) for size in (0, 1023, 1024, 1 << 20, (1 << 20) - 1, 5 << 50)] == [
        "0 B", "1023 B", "1.0 KiB", "1.0 MiB", "1.0 MiB", "5.0 PiB",
    ]  # fmt: skip
    assert [human_seconds(s) for s in (0.04, 59.9, 61, 7265, 90000)] == [
        "0.0 s", "59.9 s", "1 min 1 s", "2 h 1 min", "1 d 1 h",
    ]  # fmt: skip


@pytest.mark.parametrize("arguments", [("topics", "list"), ("--version",), ("produce", "t", "--dry-run")])
def test_a_closed_standard_output_is_named(magnetar: Any, arguments: tuple[str, ...]) -> None:
    ran = magnetar.run(*arguments, closed=1)
    assert ran.is_refused(1, "standard output is closed", "/dev/null")


def test_a_closed_standard_input_is_an_empty_one_and_a_closed_standard_error_is_silence(magnetar: Any) -> None:
    ran = magnetar.run(*DRY, stdin=None, closed=0)
    assert (ran.code, counted(ran.out)) == (0, 0)
    ran = magnetar.run("topics", "list", "--frobnicate", closed=2)
    assert (ran.code, ran.out, ran.err) == (2, "", "")


@pytest.mark.parametrize("code", [0, 10])
def test_a_reader_of_stdout_that_has_gone_changes_no_exit_code(code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """`magnetar cluster health | true`: what is buffered is written at the end."""

    def check_health(_arguments: list[str]) -> None:
        print("problem")
        raise typer.Exit(code)

    monkeypatch.setattr(verbs, "_invoke", check_health)
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "w") as stdout:  # Python writes the rest when it closes the file.
        monkeypatch.setattr("sys.stdout", stdout)
        assert verbs.run_command_line([]) == code


@pytest.mark.parametrize("buffering", [-1, 0])
def test_a_reader_that_has_gone_makes_no_cluster_healthy(buffering: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also without a buffer, as with PYTHONUNBUFFERED, or with more problems than fit into it."""
    problems = ("a problem",) * 10_000
    health = ClusterHealth(
        healthy=False, brokers=1, bookies=1, under_replicated_ledgers=0, unavailable_shards=0, problems=problems
    )
    monkeypatch.setattr(cluster, "run_with_client", lambda *_: health)
    reading, writing = os.pipe()
    os.close(reading)
    with io.TextIOWrapper(os.fdopen(writing, "wb", buffering), write_through=not buffering) as stdout:
        monkeypatch.setattr("sys.stdout", stdout)
        assert verbs.run_command_line(["cluster", "health"]) == 10


FULL = Path("/dev/full")


def test_a_full_disk_under_the_output_is_one_line(magnetar: Any) -> None:
    with FULL.open("w") as full:
        ran = magnetar.start("--version", stdout=full).end(None)
    assert (ran.code, ran.err) == (1, "magnetar: no space left on device\n")


@pytest.mark.parametrize(("arguments", "code"), [(("--frobnicate",), 2), ((*DRY, "--format", "csv"), 0)])
def test_a_command_goes_on_without_its_standard_error(magnetar: Any, arguments: tuple[str, ...], code: int) -> None:
    """It says there which header it has found."""
    with FULL.open("w") as full:
        assert magnetar.start(*arguments, stderr=full).end(None, b"a;b\n1;2\n").code == code
    reading, writing = os.pipe()
    os.close(reading)
    started = magnetar.start(*arguments, stderr=writing)
    os.close(writing)
    assert started.end(None, b"a;b\n1;2\n").code == code


def test_a_terminal_gets_no_orders_from_the_text_of_a_user(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "message A {\r\n\t// \x1b[2J\n}"
    emit_text(text)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    emit_text(text)
    assert capsys.readouterr().out == f"{text}\nmessage A {{\n        // \\x1b[2J\n}}\n"
