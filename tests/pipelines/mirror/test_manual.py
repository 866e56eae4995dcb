"""The commands of the manual's page about mirrors run as they are written."""

import os
import subprocess
import sys
from pathlib import Path

import duckdb
import pytest
from deltalake import DeltaTable
from docs.manual import ROOT, blocks_of

from testing.forked_server import commands_for_shells
from testing.forked_standalone import standalone
from testing.postgres_server import PROGRAMS, postgres_server

RUN_S = 240


@pytest.mark.timeout(RUN_S + 60)
@pytest.mark.skipif(PROGRAMS is None, reason="needs Debian's `postgresql`")
def test_the_page_runs_and_prints_what_it_shows(tmp_path, tmp_path_factory):
    *blocks, stop = blocks_of(ROOT / "docs/pipelines/postgres.md")
    blocks += [*blocks_of(ROOT / "docs/pipelines/postgres-copy.md"), stop]
    commands = tmp_path_factory.mktemp("bin")
    for block in (one for one in blocks if one.language == "python"):
        (tmp_path / "copy_items.py").write_text(block.text)
    with postgres_server(options="-c wal_level=logical") as postgres, standalone() as server:
        postgres.execute("CREATE DATABASE shop")
        path = f"{commands}:{Path(sys.executable).parent}:{PROGRAMS}:{os.environ['PATH']}"
        ran = subprocess.run(
            ["bash", "-ec", "".join(one.text for one in blocks if one.language == "sh")],
            env={"PATH": path, "MAGNETAR_SERVER": server, "PGHOST": postgres.host, "PGUSER": "postgres"},
            cwd=tmp_path, capture_output=True, text=True, timeout=RUN_S, pass_fds=(commands_for_shells(commands),),
        )  # fmt: skip
        assert ran.returncode == 0, ran.stderr
        assert postgres.execute("SELECT count(*) FROM pg_replication_slots") == "0\n"
    assert ran.stdout.startswith("".join(one.text for one in blocks if one.language == "text"))
    with duckdb.connect(tmp_path / "shop.duckdb") as copy:
        [row] = copy.sql("FROM items").to_arrow_table().to_pylist()
    assert DeltaTable(tmp_path / "lake/items").to_pyarrow_table().to_pylist() == [row]
    assert str(row["price"]) == "2.75"
