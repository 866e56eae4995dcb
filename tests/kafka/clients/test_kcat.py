"""kcat, with librdkafka as Debian has it."""

import pytest

from testing.programs import run


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
async def test_writes_and_reads_each_codec(bootstrap, topic, codec):
    lines = [f"k{number}:value {number}" for number in range(100)]
    await run("kcat", "-b", bootstrap, "-t", topic, "-P", "-K:", "-z", codec, stdin="\n".join(lines))
    output = await run("kcat", "-b", bootstrap, "-t", topic, "-C", "-e", "-q", "-f", "%o %k:%s\n")
    assert output.splitlines() == [f"{offset} {line}" for offset, line in enumerate(lines)]


async def test_reads_the_last_ones_and_finds_offsets(bootstrap, topic):
    await run("kcat", "-b", bootstrap, "-t", topic, "-P", stdin="\n".join(map(str, range(50))))
    output = await run("kcat", "-b", bootstrap, "-t", topic, "-C", "-e", "-q", "-o", "-10")
    assert output.split() == [str(number) for number in range(40, 50)]
    listed = await run("kcat", "-b", bootstrap, "-L", "-t", topic)
    assert f'topic "{topic}" with 1 partitions' in listed
    assert "offset 50" in await run("kcat", "-b", bootstrap, "-Q", "-t", f"{topic}:0:-1")


async def test_reads_as_a_group(bootstrap, topic):
    await run("kcat", "-b", bootstrap, "-t", topic, "-P", stdin="\n".join(map(str, range(50))))
    group = ("kcat", "-b", bootstrap, "-q", "-e", "-X", "auto.offset.reset=earliest", "-G", f"{topic}-group", topic)
    assert (await run(*group)).split() == [str(number) for number in range(50)]
    assert (await run(*group)).split() == []
