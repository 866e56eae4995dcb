"""How facts are laid out on a terminal."""

import sys

from magnetar.cli.framework.output import emit_facts

NOTICE = "broker b has been down for some time now: start it again, or run `magnetar brokers forget b` (cause=`a b`)"


def test_a_long_fact_is_wrapped_between_words_and_outside_commands_only_on_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "48")
    emit_facts([("notice", NOTICE)])
    assert capsys.readouterr().out == f"notice  {NOTICE}\n"
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    emit_facts([("notice", NOTICE)])
    assert capsys.readouterr().out.splitlines() == [
        "notice  broker b has been down for some time",
        "        now: start it again, or run",
        "        `magnetar brokers forget b` (cause=`a",
        "        b`)",
    ]
