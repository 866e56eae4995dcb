"""The service of the guide for many tenants is fair, keeps tenants apart, cancels jobs and shows progress."""

import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack

import httpx
import pytest
from docs.manual import ROOT, blocks_of

from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone

pytestmark = pytest.mark.long

BLOCKS = blocks_of(ROOT / "docs/clients/tenants.md")
ACME, GLOBEX = {"cookie": "session=secret-1"}, {"cookie": "session=secret-2"}


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        for command in BLOCKS[0].text.splitlines():
            assert ForkedServer([*shlex.split(command)[1:], "--server", address]).wait() == 0
        yield address


@pytest.fixture(scope="module")
def web(server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("service")
    (folder / "documents.py").write_text(next(block.text for block in BLOCKS if block.saved_as))
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        port, number = listener.getsockname()[1], listener.fileno()
        for arguments in (["documents.py"], ["-m", "uvicorn", "documents:app", "--fd", str(number)]):
            process = subprocess.Popen(
                [sys.executable, *arguments], cwd=folder, env={"MAGNETAR_SERVER": server}, pass_fds=[number]
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60))


@pytest.fixture
def chromium():
    """A browser for one test. Playwright's event loop would break the asyncio tests that follow."""
    if not (program := shutil.which("chromium")):
        pytest.skip("Debian's chromium is not installed")
    with pytest.importorskip("playwright.sync_api").sync_playwright() as started:
        arguments = ["--no-sandbox", "--disable-background-networking"]
        with started.chromium.launch(executable_path=program, args=arguments) as browser:
            yield browser


def submit(web, tenant, pages):
    return web.post(f"/jobs?pages={pages}", headers=tenant).raise_for_status().json()


def field(web, id, headers, name="data"):
    lines = web.get(f"/jobs/{id}/events", headers=headers).raise_for_status().text.splitlines()
    return [line.removeprefix(f"{name}: ") for line in lines if line.startswith(name)]


def test_a_browser_shows_the_progress(web, chromium):
    with chromium.new_context(base_url=str(web.base_url)) as context:
        context.add_cookies([{"name": "session", "value": "secret-1", "url": str(web.base_url)}])
        page = context.new_page()
        page.goto("/openapi.json")
        script = next(block.text for block in BLOCKS if block.language == "js")
        page.evaluate(f"id => {{ {script}; window.events = events; }}", submit(web, ACME, 3))
        page.wait_for_function("document.body.textContent === 'done' && events.readyState === EventSource.CLOSED")


def test_events_resume_after_the_last_one(web):
    id = submit(web, ACME, 3)
    first = field(web, id, ACME, "id")[0]
    assert field(web, id, ACME | {"last-event-id": first}) == ["page 2", "page 3", "done"]


def test_a_tenant_neither_sees_nor_cancels_the_job_of_another(web):
    id = submit(web, ACME, 1)
    assert field(web, id, ACME) == ["page 1", "done"]
    submit(web, GLOBEX, 0)
    assert web.get(f"/jobs/{id}/events").status_code == 401
    for wrong in (id, "nonsense", "999999:0"):
        assert web.delete(f"/jobs/{wrong}", headers=GLOBEX).status_code == 404
    with pytest.raises(httpx.ReadTimeout):
        web.get(f"/jobs/{id}/events", headers=GLOBEX, timeout=1)


def test_a_small_tenant_passes_a_large_one_whose_jobs_can_be_cancelled(web):
    ids = [submit(web, ACME, 10_000) for _ in range(12)]
    assert web.post("/convert?pages=1", headers=GLOBEX).json() == {"converted": 1}
    states = [web.delete(f"/jobs/{id}", headers=ACME).json() for id in reversed(ids)]
    assert states == ["waiting"] * 8 + ["running"] * 4
    assert field(web, ids[-1], ACME) == ["cancelled"]
    assert field(web, ids[0], ACME)[-1] == "cancelled"
    assert web.post("/convert?pages=1", headers=ACME).json() == {"converted": 1}, "the handlers did not stop"
