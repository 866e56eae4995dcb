"""Workers in Node.js use two gateways behind HAProxy, while each server is stopped and killed in turn."""

import asyncio
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from gateway.clients.test_examples import prepare

from magnetar.client import EARLIEST, LATEST, connect
from testing.ports import free_ports
from testing.role_processes import Cluster, Role

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

JOBS_PER_RESTART = 40
PROXY = """
defaults
  balance roundrobin
  retries 3
  option redispatch 1
  timeout connect 1s
  timeout client 120s
  timeout server 120s
listen http
  mode http
  bind 127.0.0.1:{0}
  server first 127.0.0.1:{2}
  server second 127.0.0.1:{4}
listen grpc
  mode tcp
  bind 127.0.0.1:{1}
  server first 127.0.0.1:{3}
  server second 127.0.0.1:{5}
"""


class GatewayRole(Role):
    def start(self) -> None:
        self.line = {}  # The arguments already name the ports.
        super().start()


class Deployment:
    def __init__(self, stack: ExitStack, cluster: Cluster, folder: Path) -> None:
        self._stack, self._folder = stack, folder
        self._programs: list[subprocess.Popen[bytes]] = []
        ports = list(map(str, free_ports(6)))
        for name, http, grpc in (("gateway0", *ports[2:4]), ("gateway1", *ports[4:])):
            arguments = [
                "gateway",
                "--server",
                cluster.servers,
                "--port",
                http,
                "--grpc-port",
                grpc,
                "--output",
                "json",
            ]
            cluster.roles[name] = GatewayRole(name, arguments, folder / f"{name}.errors")
            cluster.roles[name].start()
            cluster.roles[name].wait_served()
        (folder / "proxy.cfg").write_text(PROXY.format(*ports))
        shutil.copy(Path(__file__).with_name("worker.mjs"), folder)
        self._start("proxy", "haproxy", "-f", "proxy.cfg")
        self._start("http", "node", "worker.mjs", "http", ports[0])
        self._start("grpc", "node", "worker.mjs", "grpc", ports[1])

    def _start(self, name: str, *command: str) -> None:
        with (self._folder / f"{name}.out").open("w") as out:
            self._programs.append(self._stack.enter_context(subprocess.Popen(command, cwd=self._folder, stdout=out)))
        self._stack.callback(self._programs[-1].kill)

    def started(self, apis: tuple[str, ...] = ("http", "grpc")) -> list[int]:
        assert all(program.poll() is None for program in self._programs)
        return sorted(int(job) for api in apis for job in (self._folder / f"{api}.out").read_text().split())


def restart(role: Role, *, kill: bool) -> None:
    (role.kill if kill else role.stop)()
    role.start()
    role.wait_served()


async def test_each_job_runs_once_and_none_becomes_a_dead_letter(server, tmp_path):
    await prepare(server, tmp_path, "orders.mjs", "npm")
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        async with connect(cluster.servers, timeout=100) as client, client.producer("jobs") as producer:
            await client.admin.subscriptions.create("jobs", "work", start=EARLIEST)
            deployment, jobs = Deployment(stack, cluster, tmp_path), 0
            for kill in (False, True):
                for role in cluster.roles.values():
                    new = [b"%d" % job for job in range(jobs, jobs + JOBS_PER_RESTART)]
                    await producer.send_many(new, keys=new)
                    while not any(job >= jobs for job in deployment.started()):  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
                    jobs += JOBS_PER_RESTART
                    await asyncio.to_thread(restart, role, kill=kill)
                if not kill:
                    await client.admin.topics.split("jobs")
            while deployment.started() and await client.admin.subscriptions.peek("jobs", "work"):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            assert deployment.started() == list(range(jobs))
            assert min(len(deployment.started((api,))) for api in ("http", "grpc")) > jobs / 10
            async with client.reader("jobs.work.dead", start=EARLIEST, stop=LATEST) as reader:
                assert [letter async for letter in reader] == []
