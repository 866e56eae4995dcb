"""A user name and a password for a real etcd, with both kinds of token that it issues."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from metadata.conftest import Etcd

from magnetar.metadata.backends import etcd_lease
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import Times
from magnetar.metadata.backends.etcd_login import HEADERS, EtcdUser, Login, LoginRejected
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Put, absent
from testing.etcd_programs import etcd_program
from testing.ports import free_ports

KEY = "/magnetar/test/a"


class Secured(Etcd):
    def control(self, *words):
        command = [etcd_program("etcdctl"), f"--endpoints={self.address}", "--user=root:top", *words]
        subprocess.run(command, check=True, capture_output=True)

    def start_with_users(self, *options):
        self.start("--bcrypt-cost=4", *options)
        assert self.wait_listening()
        for name, password in (("root", "top"), ("magnetar", "pä ss")):
            self.control("user", "add", f"{name}:{password}")
            self.control("role", "add", name)
            self.control("user", "grant-role", name, name)
        self.control("role", "grant-permission", "magnetar", "--prefix=true", "readwrite", "/magnetar/")


@pytest.fixture
def secured(tmp_path):
    client, peer = free_ports(2)
    member = Secured("m0", tmp_path, f"m0=http://127.0.0.1:{peer}", client, peer)
    yield member
    member.kill()


@pytest.fixture
def user(tmp_path):
    (tmp_path / "password").write_bytes("\ufeffpä ss\r\n".encode())
    return EtcdUser("magnetar", tmp_path / "password")


async def next_value(watch):
    async with asyncio.timeout(30):
        return (await anext(watch)).changes[0].current.value


@pytest.mark.process
async def test_calls_watches_and_leases_outlive_expired_tokens_on_one_connection(secured, user, tmp_path, monkeypatch):
    # A slow response must end neither the connection nor the lease.
    monkeypatch.setattr(etcd_lease.LeaseTerm, "response_s", 30.0)
    monkeypatch.setattr(etcd_lease, "RENEWALS", 10)
    (tmp_path / "key").write_text("secret")
    secured.start_with_users(f"--auth-token=jwt,priv-key={tmp_path / 'key'},sign-method=HS256,ttl=2s")
    async with await EtcdMetadata.open(secured.url, times=Times(attempt_s=30.0, call_s=30.0), user=user) as store:
        connection = await store._channel.connected(None)
        lease = await store.grant_lease(4)
        secured.control("auth", "enable")
        written = await store.txn([absent(KEY)], [Put(KEY, b"1", lease.lease_id)])
        assert written.succeeded
        first = store._channel._login.headers
        await asyncio.sleep(5)  # Longer than the lease, and than two tokens.
        assert store._channel._login.headers != first
        assert not lease.lost
        assert (await store.get(KEY)).value == b"1"
        secured.control("role", "add", "another")  # Any change of users or roles invalidates the tokens.
        assert await next_value(store.watch(KEY, from_revision=written.revision)) == b"1"
        secured.control("role", "add", "a third")
        assert (await store.txn([absent(KEY + "2")], [Put(KEY + "2", b"")])).succeeded
        assert await store._channel.connected(None) is connection


@pytest.mark.process
async def test_a_changed_password_is_read_without_a_restart(secured, user):
    secured.start_with_users()
    secured.control("auth", "enable")
    async with await EtcdMetadata.open(secured.url, user=user) as store:
        watch = store.watch(KEY, from_revision=1)
        secured.control("user", "delete", "magnetar")
        secured.control("user", "add", "magnetar:new")
        secured.control("user", "grant-role", "magnetar", "magnetar")
        with pytest.raises(MetadataUnavailable, match="check metadata_user and the password") as raised:
            await store.get(KEY)
        assert "pä ss" not in str(raised.value)
        with pytest.raises(MetadataError, match="check metadata_user and the password"):
            await EtcdMetadata.open(secured.url, user=user)
        user.password_file.write_text("new\n")
        secured.kill()
        secured.start()
        assert secured.wait_listening()
        secured.control("put", KEY, "2")
        assert await next_value(watch) == b"2"


@pytest.mark.process
def test_a_server_and_a_backup_log_in(secured, user, tmp_path):
    secured.start_with_users()
    secured.control("auth", "enable")
    magnetar = Path(sys.executable).with_name("magnetar")
    settings = {"metadata": secured.url, "metadata_user": user.name, "metadata_password_file": user.password_file}
    assignments = [f"--set={key}={value}" for key, value in {**settings, "id": "b", "listen": "127.0.0.1:0"}.items()]
    options = [f"--{key.replace('_', '-')}={value}" for key, value in settings.items()]
    with subprocess.Popen([magnetar, "broker", *assignments], stdout=subprocess.PIPE, text=True) as broker:
        try:
            assert "serves at" in broker.stdout.readline()
            subprocess.run([magnetar, "cluster", "backup", tmp_path / "backup", *options], check=True)
        finally:
            broker.kill()


@pytest.mark.parametrize("content", [b"", b"\n", b"a\nb", b"\xff", b"x" * 5000, None])
def test_an_unusable_password_file_is_refused(tmp_path, content):
    if content is not None:
        (tmp_path / "password").write_bytes(content)
    with pytest.raises(MetadataError, match="cannot read the password for etcd"):
        EtcdUser("a", tmp_path / "password").password()


@pytest.mark.parametrize("is_accepted", [True, False])
async def test_requests_that_are_rejected_together_share_one_login(user, is_accepted):
    login, passwords = Login(user, lambda: 0.0), []

    async def authenticate(request):
        passwords.append(request.password)
        await asyncio.sleep(0)
        if not is_accepted:
            raise LoginRejected("no")
        return "token"

    ends = await asyncio.gather(*(login.renew(HEADERS, authenticate) for _ in range(50)), return_exceptions=True)
    assert passwords == ["pä ss"]
    assert {type(end) for end in ends} == {type(None) if is_accepted else LoginRejected}
