"""Opens the data directories that released commits stored."""

import sys
import tarfile

from magnetar.client import LATEST
from magnetar.client.testing import StandaloneServer
from testing.archives import unpack
from testing.ports import free_ports
from testing.released_version import COMPAT_DATA

WITH_CLOCK = """
import sys, time
real_ns, shift_ns = time.time_ns, int(float(sys.argv.pop(1)) * 1e9) - time.time_ns()
time.time_ns = lambda: real_ns() + shift_ns
from magnetar.cli.main import main
main()
"""


class ServerAt(StandaloneServer):
    """A server with a Kafka port whose clock starts at the given time."""

    program = WITH_CLOCK

    def __init__(self, now, data_dir, **options):
        super().__init__(data_dir=data_dir, **options)
        self.now, (self.kafka_port,) = now, free_ports(1)

    def _command(self):
        arguments = super()._command()
        options = [*arguments[arguments.index("standalone") :], f"--kafka-port={self.kafka_port}"]
        return [sys.executable, "-c", self.program, str(self.now.timestamp()), *options]


class ClusterDataAt(ServerAt):
    """Serves the records of a cluster with the default name, which `standalone` does not use."""

    program = f"import magnetar.roles.standalone as role\nrole.CLUSTER = 'magnetar'\n{WITH_CLOCK}"


def unpacked(folder, release):
    with tarfile.open(COMPAT_DATA / f"standalone-{release}.tar.gz") as archive:
        unpack(archive, folder)
    return folder


def stored(client, topic):
    with client.reader(topic, stop=LATEST) as reader:
        return list(reader)
