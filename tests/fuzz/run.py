"""Fuzzes one decoder with atheris: `python tests/fuzz/run.py TARGET SECONDS`. `make fuzz` runs all targets.

The run fails if the decoder raises an undocumented error, takes too long for one input or uses too much memory. The
input is then saved in `tests/fuzz/inputs/`, where `test_targets.py` replays it.
"""

import sys
import tempfile
from pathlib import Path

import atheris

INPUT_BYTES_MAX = 4_096
INPUT_S = 5
MEMORY_MIB_MAX = 512


def main(name: str, seconds: str) -> None:
    sys.path.append(str(Path(__file__).parents[1]))  # The seeds use the package `testing`.
    with atheris.instrument_imports(include=["magnetar"]):
        from targets import TARGETS

        from magnetar.wire.kafka import codec
        from magnetar.wire.kafka.tables import MESSAGES

    if name == "requests":  # The decoders are generated at run time, so the import hook does not see them.
        for key, messages in MESSAGES.items():
            for version in range(messages.lowest, messages.highest + 1):
                atheris.instrument_func(codec.request_decoder(key, version))
    inputs = Path(__file__).parent / "inputs"
    inputs.mkdir(exist_ok=True)
    corpus = Path(tempfile.mkdtemp(prefix=f"fuzz-{name}-"))  # libFuzzer exits without running any cleanup.
    for number, seed in enumerate(TARGETS[name].seeds()):
        (corpus / str(number)).write_bytes(seed)
    options = {
        "max_total_time": seconds,
        "max_len": INPUT_BYTES_MAX,
        "timeout": INPUT_S,
        "rss_limit_mb": MEMORY_MIB_MAX,
        "artifact_prefix": f"{inputs}/{name}-",
        "print_final_stats": 1,
    }
    arguments = [sys.argv[0], str(corpus), *(f"-{option}={value}" for option, value in options.items())]
    atheris.Setup(arguments, TARGETS[name].run)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
