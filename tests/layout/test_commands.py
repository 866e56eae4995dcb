"""Every command is documented, can be tried without effect, and speaks JSON: the command tree is walked."""

import re
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from magnetar.cli.verbs import run_command_line
from testing.command_tree import command_tree

PAGE = (Path(__file__).resolve().parents[2] / "docs/reference/cli.md").read_text()
OF_CLIENTS = {"--server", "--context", "--ca", "--token-file", "--certificate", "--timeout"}
BENCH = {"publish", "latency", "consume", "catch-up", "end-to-end", "queue", "failover"}
MUTATING = {
    "create", "delete", "seek", "set-filter", "skip", "produce", "consume", *BENCH,
    "drain", "undrain", "decommission", "repair", "level", "recover", "namespace", "principal",
    "apply", "throttle", "pause", "resume", "cancel", "rollback", "split", "merge", "policy", "redrive",
    "grant", "revoke", "mode", "run", "reset", "backup", "restore", "forget", "forget-disk", "maintenance",
    "register", "compatibility", "import", "set", "offload", "partitions", "compact", "abort", "share",
    "add", "remove", "enable", "disable", "switch", "failover", "reseed", "auto", "undo-window", "reset-offsets",
    "cancel-restore", "group-acls", "cordon", "uncordon", "limit",
}  # fmt: skip
WITHOUT_A_CLUSTER = {"standalone", "metadata", "bookie", "broker", "certs"}
"""The first word of verbs that talk to no cluster, most of them because they are one."""
WITHOUT_A_BROKER = {("cluster", "backup"), ("cluster", "restore"), ("tier", "list"), ("kafka", "compare")}
WITHOUT_A_BROKER |= {("outbox", "create"), ("outbox", "status")}


def leaves(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Every verb with the words that lead to it."""
    for name, child in getattr(command, "commands", {}).items():
        if hasattr(child, "commands"):
            yield from leaves(child, (*path, name))
        else:
            yield (*path, name), child


def verbs() -> dict[tuple[str, ...], Any]:
    return dict(leaves(command_tree()))


def options(verb: Any) -> set[str]:
    return {name for parameter in verb.params for name in parameter.opts}


def test_every_verb_and_every_parameter_has_a_help_text() -> None:
    for path, verb in verbs().items():
        assert verb.help, path
        for parameter in verb.params:
            assert parameter.help, f"{' '.join(path)}: {parameter.name}"


def test_a_short_option_means_the_same_everywhere() -> None:
    meanings = {
        (short, next(name for name in parameter.opts if name.startswith("--")))
        for command in (command_tree(), *verbs().values())
        for parameter in command.params
        for short in parameter.opts
        if re.fullmatch("-[a-zA-Z]", short)
    }
    assert len(meanings) == len(dict(meanings)) > 0


def test_the_common_options_are_explained() -> None:
    assert OF_CLIENTS | {"--output", "--dry-run"} <= set(re.findall(r"(?m)^\| `(--[a-z-]+)", PAGE))


def test_every_verb_that_changes_something_has_a_dry_run() -> None:
    for path, verb in verbs().items():
        assert ("--dry-run" in options(verb)) == (path[-1] in MUTATING or path == ("tier", "verify")), path


def test_every_verb_speaks_json_and_those_of_a_cluster_take_its_address() -> None:
    for path, verb in verbs().items():
        assert "--output" in options(verb), path
        if path[0] not in WITHOUT_A_CLUSTER and path not in WITHOUT_A_BROKER:
            assert options(verb) >= OF_CLIENTS, path
            server = next(parameter for parameter in verb.params if "--server" in parameter.opts)
            assert server.envvar == "MAGNETAR_SERVER", path


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nonsense"], "no such command 'nonsense'; see magnetar --help"),
        (["topics", "creat"], "Did you mean 'create'"),
        (["topics", "create"], "see magnetar topics create --help"),
        (["topics", "split", "t", "--key", ""], "'--key': must not be empty"),
        (["topics", "create", "t", "--shards", "0"], "'--shards'"),
        (["topics", "create", "t", "--shards", "many"], "'--shards'"),
        (["topics", "list", "--frobnicate"], "--frobnicate"),
        (["topics", "list", "--output", "yaml"], "'--output'"),
        (["topics", "list", "--server", "localhost"], "--server must be host:port"),
        (["topics", "list", "--server", "localhost:0"], "--server must be host:port"),
        (["produce", "t", "--key-column", "id"], "--key-column needs --format csv or jsonl"),
        (["consume", "t", "--subscription", "s", "--from", "noon"], "'noon' is not a position"),
        (["subscriptions", "seek", "t", "s", "--to", "x"], "a message id such as 7:88123"),
        (["bench", "publish", "--local", "3"], "--local takes BOOKIES,BROKERS"),
        (["cluster", "repair", "--throttle", "0"], "'0' would never finish: use a rate above zero"),
        (["cluster", "repair", "--delay", "-1"], "'--delay'"),
        (["bookies", "drain"], "see magnetar bookies drain --help"),
        (["rebalance", "plan", "--throttle", "0"], "'0' would never finish: use a rate above zero"),
        (["rebalance", "plan", "--throttle", "fast"], "'fast' is not a rate: use one such as 50MB/s"),
        (["rebalance", "throttle", "5 bananas/s"], "'5 bananas/s' is not a rate"),
        (["rebalance", "plan", "--max-bytes", "-3"], "'-3' is not a size: use one such as 500MB"),
        (["rebalance", "plan", "--goal", "fame"], "'--goal': 'fame' is not one of"),
        (["access", "grant", "token:a", "read", "t"], "'read' is not one of produce, consume, admin, view, operate"),
        (["access", "token", "create", "a"], "see magnetar access token create --help"),
        (["topics", "list", "--context", "/no/such"], "no such file or directory (--context file=`/no/such`)"),
        (["rebalance", "rollback"], "see magnetar rebalance rollback --help"),
        (["rebalance", "apply", "/dev/null"], "/dev/null: this is not a saved plan"),
        (["rebalance", "apply", "plan.json", "--topic", "t"], "a saved plan has its own goal"),
        (["rebalance", "status", "--all", "--watch"], "--all lists every operation"),
        (["standalone", "--bookies", "10"], "'--bookies'"),
        (["standalone", "--data-dir", ""], "'--data-dir': must not be empty"),
        (["standalone", "--host", "localhost:7650"], "'localhost:7650' is not a host name or IP address"),
        (["standalone", "--advertise", "host7"], "'--advertise': must be host:port, such as host7:7650"),
        (["produce", "t", "--key"], "see magnetar produce --help"),
        (
            ["--server", "a:1", "topics", "list"],
            "no such option before the subcommand: --server; see",
        ),
        (["topics", "-s", "a:1", "list"], "before the subcommand: -s; see magnetar topics --help"),
        (["topics", "list", "--server", "::1:7650"], "such as [::1]:7650"),
        (["bench", "publish", "--data-dir", ""], "'--data-dir': must not be empty"),
        (["bench", "publish", "--local", "3,10"], "1 to 9 brokers"),
        (["topics", "create", "t", "--shards", "65"], "'--shards': must be at most 64"),
        (["topics", "create", "t", "--shards", "many"], "'--shards': must be a whole number"),
        (["topics", "list", "--timeout", "soon"], "'--timeout': must be a number"),
        (["consume", "t", "--subscription", "s", "--type", "x"], "'--type': 'x' is not one of"),
        (["broker"], "id is required: set it with --set id="),
        (["broker", "--workers", "0"], "'--workers': must be at least 1"),
        (["broker", "--set", "id"], "--set needs key=value"),
        (["bookie", "--set", "id=b", "--set", "data_dri=/x"], "did you mean data_dir?"),
        (["metadata", "--config", "/no/such/file"], "no such file or directory (file=`/no/such/file`)"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_a_usage_error_is_one_line_and_exit_code_2(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command_line(arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert words in err
    assert err.startswith("magnetar: ")
    assert err.count("\n") == 1


def test_the_help_groups_every_command_and_begins_with_the_first_steps(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["--help"]) == 0
    panels = re.split(r"^╭─ (.*?) ─", capfd.readouterr().out, flags=re.MULTILINE)[3:]
    listed = [re.findall(r"^│ (\w+)", panel, re.MULTILINE) for panel in panels[1::2]]
    assert (panels[0], listed[0][:3]) == ("First steps", ["standalone", "produce", "consume"])
    assert all(title.startswith("For ") for title in panels[2::2]), "add the new command to _PANELS"
    assert sorted(name for names in listed for name in names) == sorted(command_tree().commands)


def test_a_group_without_a_verb_shows_its_help(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["topics"]) == 2
    out, err = capfd.readouterr()
    assert "describe" in out
    assert err == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "variables"),
    [
        ("bash", {"COMP_WORDS": "magnetar topics cr", "COMP_CWORD": "2"}),
        ("zsh", {"_TYPER_COMPLETE_ARGS": "magnetar topics cr"}),
        ("fish", {"_TYPER_COMPLETE_ARGS": "magnetar topics cr", "_TYPER_COMPLETE_FISH_ACTION": "get-args"}),
    ],
)
def test_a_shell_is_told_which_words_may_come_next(
    shell: str, variables: dict[str, str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in {"_MAGNETAR_COMPLETE": f"complete_{shell}", **variables}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit) as end:
        run_command_line([])
    assert end.value.code == 0
    out = capsys.readouterr().out
    assert "create" in out
    assert "delete" not in out


@pytest.mark.process
def test_help_needs_neither_grpc_nor_a_table() -> None:
    program = (
        "import sys; from magnetar.cli import verbs; code = verbs.run_command_line(['--version']); "
        "heavy = {'grpc', 'google.protobuf', 'rich', 'magnetar.client'} & set(sys.modules); "
        "sys.exit(code or len(heavy))"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.process
def test_help_takes_little_more_than_the_library_that_prints_it() -> None:
    """Processor time of both in turns, the least of three runs: other programs on the machine change both."""

    def cpu_s(*arguments: str) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime
        subprocess.run([sys.executable, *arguments], capture_output=True, check=True)
        return resource.getrusage(resource.RUSAGE_CHILDREN).ru_utime - before

    runs = [(cpu_s("-m", "magnetar.cli.main", "--help"), cpu_s("-c", "import typer.rich_utils")) for _ in range(3)]
    assert min(of_help for of_help, _ in runs) < 3 * min(of_library for _, of_library in runs)


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_shells_complete_the_command(
    shell: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shellingham.detect_shell", lambda: (shell, shell))
    with pytest.raises(SystemExit):
        run_command_line(["--show-completion"])
    assert "magnetar" in capsys.readouterr().out


@pytest.mark.process
def test_a_new_shell_completes_the_command_once_that_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shellingham.detect_shell", lambda: ("bash", "bash"))
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(SystemExit):
        run_command_line(["--install-completion"])
    shown = subprocess.run(["bash", "-c", ". ~/.bashrc; complete -p magnetar"], capture_output=True, text=True)
    assert "_magnetar_completion" in shown.stdout
