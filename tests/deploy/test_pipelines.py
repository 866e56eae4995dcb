"""The unit, the Compose service, the chart and the alerts of pipelines, as their page in the manual uses them.

The commands of the three supervisors run as ordinary processes, with the paths and ports of the test.
"""

import base64
import configparser
import json
import re
import shlex
import shutil
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
import yaml
from docs.manual import ROOT, blocks_of

from magnetar.client.sync import connect
from magnetar.pipelines._runtime.metrics import RunCollector
from magnetar.pipelines._runtime.run_state import RunStatistics
from testing.forked_server import ForkedServer
from testing.forked_standalone import standalone
from testing.helm import CHART, HELM, environment, rendered, run, workloads
from testing.ports import free_ports

PAGE = ROOT / "docs/pipelines/deploy.md"
BLOCKS = blocks_of(PAGE)
[CODE] = [block.text for block in BLOCKS if block.saved_as == "counts.py"]
RULES = ROOT / "deploy/prometheus/pipeline-alerts.yaml"
ALERTS = {rule["alert"]: rule for rule in yaml.safe_load(RULES.read_text())["groups"][0]["rules"]}
PATIENCE_S = 90.0

needs_helm = pytest.mark.skipif(not HELM.exists(), reason="Helm is missing: run `make helm`")


def commands_with(word: str) -> str:
    [text] = [block.text for block in BLOCKS if block.tested_in and word in block.text]
    return text


def manifests(*values: str) -> dict[tuple[str, str], Any]:
    text = run("template", "magnetar", str(CHART), "--show-only", "templates/pipelines.yaml", *values)
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


# --- the commands of the supervisors ---


class Service(NamedTuple):
    """What a supervisor starts and probes. Its files are below the folder of the test."""

    arguments: list[str]
    variables: dict[str, str]
    ready: str


def put(root: Path, path: str, content: bytes) -> None:
    file = root / path.lstrip("/")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def of_systemd(root: Path) -> Service:
    script = 'systemctl() { echo "$3"; }\n' + commands_with("systemctl").replace("/etc/", f"{root}/etc/")
    name = subprocess.run(["sh", "-ec", script], cwd=root, capture_output=True, text=True, check=True).stdout.strip()
    template, _, instance = name.partition("@")
    unit = configparser.RawConfigParser(strict=False)
    unit.read_string((ROOT / f"deploy/systemd/{template}@.service").read_text().replace("%i", instance))
    assert f"\nu {unit['Service']['User']} " in (ROOT / "deploy/systemd/sysusers.conf").read_text()
    assert unit["Service"]["WorkingDirectory"] == f"%S/{unit['Service']['StateDirectory']}"
    lines = (root / unit["Service"]["EnvironmentFile"].removeprefix("-/")).read_text().splitlines()
    variables = dict(line.split("=", 1) for line in lines)
    _, *arguments = unit["Service"]["ExecStart"].replace("$OPTIONS", variables["OPTIONS"]).split()
    return Service(arguments, variables, "http://127.0.0.1:7620/readyz")


def of_compose(root: Path) -> Service:
    commands = commands_with("docker compose")
    cluster, added = (yaml.safe_load((ROOT / file).read_text()) for file in re.findall(r"--file (\S+)", commands))
    service, client = added["services"]["pipeline"], cluster["services"]["client"]
    for key in ("image", "depends_on", "security_opt", "cap_drop", "read_only"):
        assert service[key] == client[key]
    assert service["environment"]["MAGNETAR_SERVER"] == client["environment"]["MAGNETAR_SERVER"]
    [(variable, file)] = re.findall(r"^export (\w+)=\$PWD/(\S+)", commands)
    [mount] = [one for one in service["volumes"] if one.get("source", "").startswith(f"${{{variable}:")]
    put(root, mount["target"], (root / file).read_bytes())
    return Service(service["command"], service["environment"], service["environment"]["READYZ"])


def of_kubernetes(root: Path) -> Service:
    upgrade, rollout = commands_with("helm upgrade").splitlines()
    made = manifests(*shlex.split(upgrade.partition("--reuse-values")[2].replace("=", f"={root}/")))
    pod = made["Deployment", rollout.rpartition("deploy/")[2]]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    [volume] = [one for one in pod["volumes"] if "configMap" in one]
    [folder] = [one["mountPath"] for one in container["volumeMounts"] if one["name"] == volume["name"]]
    for name, content in made["ConfigMap", volume["configMap"]["name"]]["binaryData"].items():
        put(root, f"{folder}/{name}", base64.b64decode(content))
    probe = container["readinessProbe"]["httpGet"]
    [port] = [one["containerPort"] for one in container["ports"] if one["name"] == probe["port"]]
    return Service(container["args"], environment(container, ""), f"http://127.0.0.1:{port}{probe['path']}")


@pytest.fixture
def server() -> Iterator[str]:
    with standalone() as address:
        yield address


@pytest.mark.timeout(300)
@pytest.mark.parametrize("supervisor", [of_systemd, of_compose, pytest.param(of_kubernetes, marks=needs_helm)])
def test_the_command_of_a_supervisor_runs_the_file_and_becomes_ready(
    supervisor: Callable[[Path], Service], server: str, tmp_path: Path
) -> None:
    (tmp_path / "counts.py").write_text(CODE)
    service, port = supervisor(tmp_path), str(free_ports(1)[0])
    here = {"7620": port, "0.0.0.0": "127.0.0.1"}
    arguments = [here.get(one, one.replace("/etc/", f"{tmp_path}/etc/")) for one in service.arguments]
    assert "MAGNETAR_SERVER" in service.variables
    variables = {**service.variables, "MAGNETAR_SERVER": server}
    with ForkedServer(arguments, env=variables, cwd=tmp_path) as process, connect(server) as client:
        try:
            # The pipeline is ready before its input exists, so that an installation does not wait for the first row.
            assert response_when_ready(service.ready.replace(":7620/", f":{port}/"), process) == "active\n"
            with client.producer("clicks") as producer:
                producer.send(b'{"user_id": 7}')
            with client.reader("clicks-by-user", start="earliest", create=False) as reader:
                assert json.loads(reader.receive(timeout=PATIENCE_S).payload) == {"user_id": 7, "clicks": 1}
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
        finally:
            process.kill()


def response_when_ready(url: str, process: ForkedServer) -> str:
    deadline = time.monotonic() + PATIENCE_S
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(httpx.TransportError):
            if (response := httpx.get(url, trust_env=False, verify=False)).is_success:
                return response.text
        time.sleep(0.2)
    raise AssertionError(f"{url} did not become ready")


def test_the_image_installs_extras_that_exist() -> None:
    [default] = re.findall(r"^ARG EXTRAS=(\S+)$", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE)
    [example] = re.findall(r"`(server,[\w,]+)`", PAGE.read_text())
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for chosen in (default, example):
        assert {"server", "pipelines"} <= set(chosen.split(",")) <= extras.keys()


# --- the chart ---


@needs_helm
def test_the_code_and_the_arguments_reach_the_pod_unchanged(tmp_path: Path) -> None:
    code = '  {{ fail "evaluated" }}\r\n---\nkind: Secret\n\t$(HOME) \x7f \x85 \u2028 \U0001f600 \\n "\n\n'.encode()
    (tmp_path / "file.py").write_bytes(code)
    arguments = ["--drop", "a: {{ b }}\n- c", "--drop", "$(MAGNETAR_SERVER)"]
    values = ("--set-file", f"pipelines.123.code={tmp_path}/file.py")
    made = manifests(*values, "--set-json", f"pipelines.123.args={json.dumps(arguments)}")
    assert base64.b64decode(made["ConfigMap", "magnetar-pipeline-123"]["binaryData"]["pipeline.py"]) == code
    pod = made["Deployment", "magnetar-pipeline-123"]["spec"]["template"]
    assert pod["metadata"]["labels"]["magnetar/pipeline"] == "123"
    assert pod["spec"]["containers"][0]["args"][-4:] == [*arguments[:3], "$$(MAGNETAR_SERVER)"]
    other = manifests("--set", "pipelines.123.code=other")["Deployment", "magnetar-pipeline-123"]["spec"]["template"]
    assert other["metadata"]["annotations"] != pod["metadata"]["annotations"], "new code must replace the pods"


@needs_helm
def test_each_deployment_selects_only_the_pods_of_its_own_pipeline() -> None:
    specs = {one["metadata"]["name"]: one["spec"] for one in rendered("pipelines") if one["kind"] == "Deployment"}
    assert [specs[f"magnetar-pipeline-{name}"]["replicas"] for name in ("counts", "paused")] == [2, 0]
    for name, spec in specs.items():
        wanted = spec["selector"]["matchLabels"].items()
        assert [key for key, one in specs.items() if wanted <= one["template"]["metadata"]["labels"].items()] == [name]


@needs_helm
def test_a_pipeline_of_a_secure_cluster_gets_only_the_ca_and_its_token() -> None:
    [(pod, container)] = [one[1:] for one in workloads("secured pipelines") if one[0] == "pipeline"]
    [volume] = [one for one in pod["volumes"] if "projected" in one]
    [folder] = [one["mountPath"] for one in container["volumeMounts"] if one["name"] == volume["name"]]
    secrets = [source["secret"] for source in volume["projected"]["sources"]]
    files = {f"{folder}/{item['path']}": (one["name"], item["key"]) for one in secrets for item in one["items"]}
    variables = environment(container, "")
    assert files == {
        variables["MAGNETAR_CA"]: ("magnetar-ca", "tls.crt"),
        variables["MAGNETAR_TOKEN_FILE"]: ("counts-token", "token"),
    }
    made = {(one["kind"], one["metadata"]["name"]): one for one in rendered("secured pipelines")}
    [port] = [one["port"] for one in made["Service", "magnetar"]["spec"]["ports"] if one["name"] == "clients"]
    assert variables["MAGNETAR_SERVER"] == f"magnetar.n.svc:{port}"
    assert made["PrometheusRule", "magnetar-pipelines"]["spec"] == yaml.safe_load(RULES.read_text())


@needs_helm
@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("pipelines.a.replicas=1", "code"),
        ("pipelines.Not_A_Label.code=x", "Not_A_Label"),
        ("pipelines.a.code=x,pipelines.a.replica=1", "replica"),
        ("pipelines.a.code=x,security.issuer=ca", "pipelines.a.tokenSecret is empty"),
        ("pipelines.a.code=x,pipelines.a.tokenSecret=t", "needs security.issuer"),
    ],
)
def test_values_that_cannot_work_are_refused(values: str, words: str) -> None:
    command = [HELM, "template", "magnetar", CHART, "--set", f"image.repository=r/m,security.insecure=true,{values}"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode
    assert words in result.stderr


def test_the_manual_describes_each_value_and_alert() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]["pipelines"]
    sections = (ROOT / "docs/reference/pipelines.md").read_text().split("\n## ")
    tables = "".join(one for one in sections if one.startswith(("Helm values\n", "Alerts\n")))
    first_cells = re.findall(r"^\| (`[^|]*`) \|", tables, re.MULTILINE)
    assert {*re.findall(r"`(\w+)`", " ".join(first_cells))} == {*schema["additionalProperties"]["properties"], *ALERTS}


# --- alerts ---

IS_0, IS_1, RISES, ENDS = "0x120", "1x120", "0+60x120", "1x30 stale"
WELL = {
    "up": IS_1,
    "process_start_time_seconds": IS_0,
    "active": IS_1,
    "busy_seconds": IS_1,
    "lag_messages": "50x120",
    "unavailable_targets": IS_0,
    "dead_letters_total": "0x5 3x115",
    "missing_rows_total": IS_0,
}
"""The series of the active instance for two hours. It rejected some rows long ago."""
GONE = dict.fromkeys(WELL, ENDS)
NEW = {"process_start_time_seconds": "_x110 6600x10", "dead_letters_total": "_x110 0x10"}
CASES: list[tuple[dict[str, str], dict[str, str], list[str]]] = [
    ({}, {}, []),
    ({"lag_messages": "900000-1000x120"}, {}, []),  # It is catching up.
    (GONE, {"up": ENDS, "active": "0x30 stale"}, []),  # It was removed.
    (GONE | {"up": "1x30 0x90"}, {"active": "0x30 1x90"}, ["InstanceDown"]),  # The standby has taken over.
    (GONE | {"up": "1x30 0x90"}, {"up": "1x30 0x90", "active": "0x30 stale"}, ["InstanceDown", "Stopped"]),
    ({"active": IS_0}, {}, ["Stopped"]),
    ({"busy_seconds": RISES}, {}, ["Stalled"]),
    ({"lag_messages": "0+1000x120"}, {}, ["Lag"]),
    ({"lag_messages": "50000x120"}, {}, ["Lag"]),
    ({"unavailable_targets": IS_1}, {}, ["TableUnavailable"]),
    ({"dead_letters_total": "0x100 1x20"}, {}, ["DeadLetters"]),
    ({"missing_rows_total": "0x100 1x20"}, {}, ["MissingRows"]),
    ({"mirror_ended": "0x100 1x20"}, {}, ["MirrorEnded"]),
    ({"heartbeat_age_seconds": "10x120", "mirror_ended": IS_0}, {}, []),
    ({"heartbeat_age_seconds": RISES}, {}, ["HeartbeatMissing"]),
    (NEW, {}, []),
    (NEW | {"dead_letters_total": "_x110 4x10"}, {}, ["DeadLetters"]),  # Before the first scrape.
    (NEW | {"missing_rows_total": "_x110 4x10"}, {}, ["MissingRows"]),
]
"""How the series of the active instance and of the standby differ from the usual ones, and the alerts that fire."""


def series_of(instance: str, values: dict[str, str]) -> Iterator[dict[str, str]]:
    labels = f'job="magnetar-pipelines",instance="{instance}"'
    for name, one in values.items():
        is_own = name not in ("up", "process_start_time_seconds")
        series = f'magnetar_pipeline_{name}{{{labels},pipeline="p"}}' if is_own else f"{name}{{{labels}}}"
        yield {"series": series, "values": one}


def test_each_alert_fires_for_its_reason(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is needed: apt-get install prometheus")
    assert {f"MagnetarPipeline{name}" for *_, names in CASES for name in names} == ALERTS.keys()
    tests = [
        {
            "name": f"case {number}",
            "input_series": [*series_of("a", WELL | active), *series_of("b", {"up": IS_1, "active": IS_0} | standby)],
            "promql_expr_test": [
                {
                    "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "2h",
                    "exp_samples": [{"labels": f'{{alertname="MagnetarPipeline{one}"}}', "value": 1} for one in names],
                }
            ],
            "interval": "1m",
        }
        for number, (active, standby, names) in enumerate(CASES)
    ]
    file = tmp_path / "tests.yaml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    result = subprocess.run([promtool, "test", "rules", str(file)], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_the_alerts_use_metrics_that_a_pipeline_exports() -> None:
    statistics = RunStatistics(behind=0, ended_mirrors={"t": False}, heartbeats_at={"t": 0.0})
    families = RunCollector("p", lambda: statistics).collect()
    exported = {sample.name for family in families for sample in family.samples}
    assert set(re.findall(r"\bmagnetar_[a-z_]+", RULES.read_text())) <= exported
