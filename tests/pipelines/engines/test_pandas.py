"""A pandas frame is read back equal. With pandas installed, pyarrow imports it everywhere, so it is fetched apart."""

import os
import subprocess
import sys
from pathlib import Path

from testing.forked_standalone import standalone

PROGRAM = """
import os
import warnings
import pandas as pd
from magnetar.client.sync import connect
from magnetar.pipelines import read_table, write_table
from testing.generated_frames import check_round_trips

frame = pd.DataFrame({
    "id": [1, 2, 3],
    "delay": [1.5, float("nan"), 3.0],
    "seats": pd.array([2**60 + 1, None, 3], "Int64"),
    "carrier": pd.Categorical(["UA", None, "AA"]),
    "size": pd.Categorical(["large", "small", None], ["small", "medium", "large"], ordered=True),
    "name": ["a", None, ""],
    "left": pd.to_datetime(["2025-05-01 12:00:00.000001", None, "1970-01-01 00:00:00.0"]).as_unit("ns"),
    "landed": pd.to_datetime(["2025-05-01 12:00", "2025-12-01 12:00", None]).tz_localize("America/New_York"),
    "took": pd.to_timedelta(["1h", None, "2s"]),
})
for topic, one in {"plain": frame, "indexed": frame.set_index("id")}.items():
    write_table(topic, one, key="id")
    pd.testing.assert_frame_equal(read_table(topic).to_pandas(), one)
write_table("plain", frame.assign(delay=pd.array([1, 2, None], "Int64"), name=float("nan")))
found = read_table("plain").to_pandas()
assert (list(found["delay"].dropna()), list(found["name"].dropna())) == ([1.5, 3, 1, 2], ["a", ""]), found
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", UserWarning)
    write_table("filtered", frame.iloc[[2, 0]])
    write_table("summary", frame[["delay"]].describe())
assert [one.filename for one in caught if "index" in str(one.message)] == ["<string>"], caught

def lists(frame):
    return {name: [None if pd.isna(one) is True else one for one in column.tolist()] for name, column in frame.items()}

with connect(os.environ["MAGNETAR_SERVER"]) as client:
    for seed in range(int(os.environ.get("EXAMPLES_FACTOR", "1"))):
        check_round_trips(client, pd.DataFrame, lists, seed)
        check_round_trips(client, lambda columns: pd.DataFrame(columns, dtype=object), lists, seed + 1000)
"""


def test_a_frame_is_read_back_with_its_nulls_times_and_index(tmp_path):
    packages = ["pandas", "python-dateutil", "six", "tzdata"]
    subprocess.run(
        [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", tmp_path, *packages], check=True
    )
    with standalone() as address:
        environment = {
            **os.environ,
            "MAGNETAR_SERVER": address,
            "PYTHONPATH": f"{tmp_path}:{Path(__file__).parents[2]}",
        }
        subprocess.run([sys.executable, "-c", PROGRAM], env=environment, check=True)
