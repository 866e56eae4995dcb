"""One Chromium, and one `magnetar standalone` with its built-in console. Each test uses topics of its own."""

import shutil

import pytest

from magnetar.client.sync import connect
from testing.console_browser import PATIENCE_MS
from testing.forked_standalone import standalone_addresses
from testing.ports import free_port


@pytest.fixture(scope="package")
def addresses():
    port = free_port()
    with standalone_addresses("--kafka-port", 0, "--console-port", port) as found:
        yield {**found, "console": f"http://127.0.0.1:{port}"}


@pytest.fixture(scope="package")
def server(addresses):
    return addresses["server"]


@pytest.fixture(scope="package")
def console(addresses):
    return addresses["console"]


@pytest.fixture(scope="package")
def client(server):
    with connect(server) as connected:
        yield connected


@pytest.fixture(scope="package")
def chromium():
    if not (program := shutil.which("chromium")):
        pytest.skip("Debian's chromium is not installed")
    with pytest.importorskip("playwright.sync_api").sync_playwright() as started:
        # Without a sandbox, which root cannot have: it opens only the pages of the console.
        browser = started.chromium.launch(
            executable_path=program, args=["--no-sandbox", "--disable-background-networking"]
        )
        yield browser
        browser.close()


@pytest.fixture
def page(chromium, console):
    """A page in a desktop's window. The test fails if a script fails or the content security policy blocks anything."""
    context, complaints = chromium.new_context(base_url=console), []
    context.set_default_timeout(PATIENCE_MS)
    context.on("console", lambda message: complaints.append(message.text))
    context.on("weberror", lambda error: complaints.append(str(error.error)))
    page = context.new_page()
    page.expected_complaints = []
    yield page
    context.close()
    assert [one for one in complaints if not any(text in one for text in page.expected_complaints)] == []
