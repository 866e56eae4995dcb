"""The Helm chart, rendered without a cluster: ports, paths, settings and times as the product has them.

`make deploy-check` lints the chart and validates all of its manifests.
"""

import json
import re
import shlex
import shutil
import subprocess
import threading
from contextlib import contextmanager
from functools import reduce
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from operator import getitem
from pathlib import Path
from typing import Any

import pytest
import yaml
from docs.manual import ROOT, blocks_of

from magnetar.gateway.settings import HTTP_PORT
from magnetar.node.lifecycle import STOP_S
from magnetar.node.open_ports import open_ports
from magnetar.node.settings_loading import load_settings
from magnetar.roles.process import SETTINGS
from magnetar.rpc.address import split_address
from magnetar.rpc.version import VERSION
from testing.command_tree import command_tree
from testing.helm import CHART, HELM, VARIANTS, environment, rendered, run, workloads
from testing.released_version import unpack_released

pytestmark = pytest.mark.skipif(not HELM.exists(), reason="Helm is missing: run `make helm`")
every_variant = pytest.mark.parametrize("variant", VARIANTS)


def of_kind(variant: str, kind: str) -> dict[str, dict[str, Any]]:
    return {one["metadata"]["name"]: one for one in rendered(variant) if one["kind"] == kind}


def settings_of(variant: str, role: str) -> Any:
    container = next(container for component, _, container in workloads(variant) if component == role)
    variables = {
        key: value for key, value in environment(container, f"magnetar-{role}-0").items() if key.startswith("MAG")
    }
    return load_settings(SETTINGS[role], role, environment=variables).settings


def test_the_write_ahead_log_can_have_a_volume_of_its_own() -> None:
    def claims(variant: str) -> dict[str, Any]:
        found = of_kind(variant, "StatefulSet")["magnetar-bookie"]["spec"]["volumeClaimTemplates"]
        return {one["metadata"]["name"]: one["spec"] for one in found}

    assert (list(claims("default")), settings_of("default", "bookie").wal_dir) == (["data"], "")
    assert list(claims("log volume")) == ["data", "wal"]
    assert claims("log volume")["wal"]["storageClassName"] == "fast"
    _, _, container = next(one for one in workloads("log volume") if one[0] == "bookie")
    # The root of a volume is not empty, because it has lost+found.
    mounted_at = Path(settings_of("log volume", "bookie").wal_dir).parent
    assert {"name": "wal", "mountPath": str(mounted_at)} in container["volumeMounts"]


@every_variant
@pytest.mark.parametrize("role", ["bookie", "broker"])
def test_servers_have_settings_that_they_take_and_ports_that_they_open(variant: str, role: str) -> None:
    settings = settings_of(variant, role)
    assert settings.id == f"magnetar-{role}-0"
    _, pod, container = next(one for one in workloads(variant) if one[0] == role)
    opened = {
        split_address(address)[1]
        for address in (
            settings.listen,
            settings.internal_listen,
            settings.http_address,
            getattr(settings, "tls_listen", ""),
            getattr(settings, "certificate_listen", ""),
            getattr(settings, "kafka_listen", ""),
            getattr(settings, "pulsar_listen", ""),
            getattr(settings, "pulsar_relay_listen", ""),
            getattr(settings, "kafka_listeners", "").partition("://")[2],
        )
        if address
    }
    assert {port["containerPort"] for port in container["ports"]} == opened
    host = split_address(settings.advertised_address)[0]
    name, service, namespace, _ = host.split(".")
    assert (name, namespace) == (settings.id, "n")
    assert service in of_kind(variant, "Service")
    mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
    if role == "bookie":
        assert str(settings.data_dir.parent) in mounts
        assert str(Path(settings.failure_file).parent) in mounts
        failure = next(one for one in container["volumeMounts"] if one["mountPath"] == "/run/magnetar")["name"]
        assert {"name": failure, "emptyDir": {}} in pod["volumes"], "deleting the pod permits the start"
    else:
        assert settings.stop_s + STOP_S <= pod["terminationGracePeriodSeconds"]


@every_variant
def test_servers_find_the_metadata_store_of_the_release(variant: str) -> None:
    scheme, _, hosts = settings_of(variant, "bookie").metadata.partition("://")
    secure = bool(of_kind(variant, "Certificate"))
    assert scheme == ("etcds" if secure else "etcd")
    sets = of_kind(variant, "StatefulSet")
    if "magnetar-metadata" not in sets:
        assert hosts == "a:2379,b:2379"
        return
    replicas = sets["magnetar-metadata"]["spec"]["replicas"]
    (container,) = sets["magnetar-metadata"]["spec"]["template"]["spec"]["containers"]
    port = next(port["containerPort"] for port in container["ports"] if port["name"] == "client")
    assert hosts.split(",") == [f"magnetar-metadata-{n}.magnetar-metadata.n.svc:{port}" for n in range(replicas)]
    if container["name"] == "metadata" and "args" in container:
        assert settings_of(variant, "metadata").data_dir.parent == Path("/var/lib/magnetar")
    else:
        members = environment(container, "magnetar-metadata-1")
        assert f"magnetar-metadata-1={members['ETCD_INITIAL_ADVERTISE_PEER_URLS']}" in members["ETCD_INITIAL_CLUSTER"]


@every_variant
def test_every_pod_is_confined(variant: str) -> None:
    for component, pod, container in workloads(variant):
        assert pod["enableServiceLinks"] is False, "a Service would set variables that look like settings"
        assert pod["automountServiceAccountToken"] is False
        assert pod["securityContext"]["runAsUser"] == 65530, component
        assert container["securityContext"]["readOnlyRootFilesystem"] is True
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        assert container["resources"]["requests"]["memory"] == container["resources"]["limits"]["memory"]
        mounted = {mount["name"] for mount in container["volumeMounts"]}
        claims = {"data"} if component in ("metadata", "bookie") else set()
        claims |= {"wal"} if (variant, component) == ("log volume", "bookie") else set()
        assert mounted == {volume["name"] for volume in pod["volumes"]} | claims


@every_variant
def test_commands_have_options_that_exist(variant: str) -> None:
    for component, _, container in workloads(variant):
        words = [*container.get("args", [])]
        if container.get("command", [""])[0] == "sh":
            # Its arguments go to every command of the script.
            lines = [line for line in container["command"][2].splitlines() if "magnetar " in line]
            calls = [[*shlex.split(line.partition("magnetar ")[2].partition("|")[0]), *words] for line in lines]
        else:
            calls = [words] if container["image"].startswith("r/m:") else []
        for call in calls:
            assert unknown_options(call) == set(), component


def unknown_options(call: list[str]) -> set[str]:
    """Among the arguments of `magnetar`. Raises KeyError for an unknown verb."""
    verb = command_tree()
    for word in call:
        if not hasattr(verb, "commands"):
            break
        verb = verb.commands[word]
    known = {name for parameter in verb.params for name in parameter.opts}
    return {word for word in call if word.startswith("--")} - known


def commands_of_the_manual() -> str:
    """`make kubernetes` runs them. Here Helm renders the chart, and the other commands are compared with that."""
    pages = (ROOT / "docs/operations/kubernetes.md", ROOT / "docs/operations/kubernetes-recovery.md")
    return "".join(block.text for page in pages for block in blocks_of(page)).replace("\\\n", " ")


def test_helm_accepts_the_commands_of_the_manual() -> None:
    calls = re.findall(r"^helm (install|upgrade) (.*)$", commands_of_the_manual(), re.MULTILINE)
    assert len(calls) == 6
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    for verb, arguments in calls:
        for name in re.findall(r"--set ([\w.]+)=", arguments):
            reduce(getitem, name.split("."), values)
        if verb == "install":
            installed = shlex.split(arguments)
            words = installed
        else:
            words = [*installed, *shlex.split(arguments.partition("--reuse-values")[2])]
        assert subprocess.run([HELM, "template", *words], cwd=ROOT, capture_output=True, check=True).stdout


def test_the_commands_of_the_manual_name_what_the_chart_and_the_command_have() -> None:
    commands = commands_of_the_manual()
    made = {(one["kind"].lower(), one["metadata"]["name"]): one for one in rendered("default")}
    named = {*re.findall(r"\b(cronjob|statefulset)/(\S+)", commands)}
    named |= {("deployment", name) for name in re.findall(r"\bdeploy/(magnetar\S+)", commands)}
    for names in re.findall(r"statefulset ((?:magnetar\S+ ?)+)", commands):
        named |= {("statefulset", name) for name in names.split()}
    assert len(named) == 5
    assert named <= set(made)
    metadata = made["statefulset", "magnetar-metadata"]["spec"]
    [volume] = [claim["metadata"]["name"] for claim in metadata["volumeClaimTemplates"]]
    claims = " ".join(f"{volume}-magnetar-metadata-{number}" for number in range(metadata["replicas"]))
    assert f"kubectl delete pvc {claims}\n" in commands
    assert "RESTORE" in yaml.safe_dump(made["cronjob", "magnetar-backup"])
    calls = re.findall(r"(?:^|^until |-- )magnetar (.*?)(?:; do)?$", commands, re.MULTILINE)
    assert len(calls) == 6
    assert [unknown_options(shlex.split(call)) for call in calls] == [set()] * len(calls)
    assert f"magnetar:{VERSION.removesuffix('.dev0')} " in commands


@every_variant
def test_policies_and_probes_name_ports_that_pods_have(variant: str) -> None:
    ports = {
        component: {port["name"] for port in container.get("ports", [])}
        for component, _, container in workloads(variant)
    }
    for component, _, container in workloads(variant):
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            asked = container.get(probe, {}).get("httpGet")
            assert not asked or asked["port"] in ports[component]
    for policy in of_kind(variant, "NetworkPolicy").values():
        selected = policy["spec"]["podSelector"]["matchLabels"]["app.kubernetes.io/component"]
        named = {port["port"] for rule in policy["spec"]["ingress"] for port in rule.get("ports", [])}
        assert named <= ports[selected]


def test_certificates_name_the_hosts_and_roles_of_servers() -> None:
    certificates = of_kind("production", "Certificate")
    for role in ("bookie", "broker"):
        spec = certificates[f"magnetar-{role}"]["spec"]
        assert spec["uris"] == [f"spiffe://magnetar/{role}"]
        assert (
            f"*.{split_address(settings_of('production', role).advertised_address)[0].partition('.')[2]}"
            in spec["dnsNames"]
        )


def test_clients_outside_reach_each_broker_by_the_name_that_it_announces() -> None:
    services = [one for one in of_kind("outside", "Service").values() if one["spec"].get("type") == "LoadBalancer"]
    names = [one["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"] for one in services]
    assert names == [f"magnetar-broker-{n}.mq.example.com" for n in range(3)], "as many as the autoscaler may start"
    settings = settings_of("outside", "broker")
    ports = {port["port"] for port in services[0]["spec"]["ports"]}
    announced = [
        split_address(address) for address in (settings.tls_advertised_address, settings.kafka_advertised_address)
    ]
    assert announced == [(names[0], 7750), (names[0], 9092)]
    assert split_address(settings.pulsar_advertised_address) == (names[0], 6650)
    assert ports == {7750, 9092, 6650}
    assert services[0]["spec"]["selector"]["statefulset.kubernetes.io/pod-name"] == "magnetar-broker-0"
    assert "*.mq.example.com" in of_kind("outside", "Certificate")["magnetar-broker"]["spec"]["dnsNames"]
    assert split_address(settings.advertised_address)[0].endswith(".svc"), "servers stay within"


def test_only_the_namespaces_of_clients_reach_pulsars_admin_routes() -> None:
    clients, *_, http = of_kind("outside", "NetworkPolicy")["magnetar-broker"]["spec"]["ingress"]
    assert {"port": "pulsar"} in clients["ports"]
    assert http == {"ports": [{"port": "http"}], "from": clients["from"]}


def test_a_team_reaches_the_console_with_tokens_alone() -> None:
    container = next(one for component, _, one in workloads("outside") if component == "console")
    assert container["command"] == ["env", "--unset=MAGNETAR_CERTIFICATE", "magnetar"], "it has all rights"
    [ingress] = of_kind("outside", "Ingress").values()
    [rule] = ingress["spec"]["rules"]
    assert f"https://{rule['host']}" in container["args"]
    backend = rule["http"]["paths"][0]["backend"]["service"]
    [port] = of_kind("outside", "Service")[backend["name"]]["spec"]["ports"]
    assert port["name"] == backend["port"]["name"]
    assert port["port"] == container["ports"][0]["containerPort"] == 7640
    [alone] = [one for component, _, one in workloads("production") if component == "console"]
    assert "--host" not in alone["args"], "without a login it stays on 127.0.0.1"


@pytest.mark.parametrize("variant", ["gateways", "secured gateways"])
def test_gateways_reach_the_client_port_and_have_no_identity_of_their_own(variant: str) -> None:
    container = next(one for component, _, one in workloads(variant) if component == "gateway")
    arguments, services = container["args"], of_kind(variant, "Service")
    host, port = split_address(arguments[arguments.index("--server") + 1])
    assert host == "magnetar.n.svc"
    assert port == next(one["port"] for one in services["magnetar"]["spec"]["ports"] if one["name"] == "clients")
    assert [one["port"] for one in services["magnetar-gateway"]["spec"]["ports"]] == [HTTP_PORT, HTTP_PORT + 1]
    assert "magnetar-gateway.n.svc" in arguments
    assert "magnetar-gateway" in of_kind(variant, "NetworkPolicy")
    assert ("--ca" in arguments) == ("--tls" in arguments) == (variant == "secured gateways")
    if "--tls" in arguments:
        certificate = of_kind(variant, "Certificate")["magnetar-gateway"]["spec"]
        assert {"magnetar-gateway.n.svc", "events.example.com"} <= set(certificate["dnsNames"])
        assert "uris" not in certificate
        assert "client auth" not in certificate["usages"]


def test_the_rules_and_the_dashboard_are_those_of_the_repository() -> None:
    (rules,) = of_kind("production", "PrometheusRule").values()
    assert rules["spec"] == yaml.safe_load((ROOT / "deploy/prometheus/alerts.yaml").read_text())
    endpoints = [one["spec"]["endpoints"][0] for one in of_kind("production", "ServiceMonitor").values()]
    endpoints += [one["spec"]["podMetricsEndpoints"][0] for one in of_kind("secured pipelines", "PodMonitor").values()]
    relabelings = [one for endpoint in endpoints for one in endpoint["relabelings"]]
    jobs = {one["replacement"] for one in relabelings if one["targetLabel"] == "job"}
    scraped = yaml.safe_load((ROOT / "deploy/prometheus/prometheus.yaml").read_text())["scrape_configs"]
    assert jobs == {one["job_name"] for one in scraped}
    assert yaml.safe_load(next(iter(of_kind("production", "ConfigMap").values()))["data"]["magnetar.json"])["title"]


def refusal(*values: str, options: tuple[str, ...] = ("--set", "security.insecure=true")) -> str:
    command = [str(HELM), "template", "magnetar", str(CHART), *options, *(f"--set={value}" for value in values)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode
    return result.stderr


def test_values_that_cannot_work_are_refused() -> None:
    assert "build the image with `docker build" in refusal()
    assert "bookies.replicas" in refusal("image.repository=r/m", "bookies.replicas=2").replace("/", ".")
    assert "endpoints" in refusal("image.repository=r/m", "metadata.kind=external")
    assert "replica" in refusal("image.repository=r/m", "bookies.replica=4")
    assert "needs security.issuer" in refusal("image.repository=r/m", "outside.domain=mq.example.com")
    assert "needs security.issuer" in refusal("image.repository=r/m", "outside.host=mq.example.com")
    assert "outside/host" in refusal("image.repository=r/m", "security.issuer=ca,outside.host=203.0.113.5")
    assert "needs security.issuer" in refusal("image.repository=r/m", "console.url=https://console.example.com")


def test_the_chart_needs_an_issuer_or_the_opt_out_and_proposes_no_switch_of_an_existing_release() -> None:
    new, existing = (refusal("image.repository=r/m", options=options) for options in ((), ("--is-upgrade",)))
    assert ("security.issuer=" in new, "security.insecure=true" in new) == (True, True)
    assert ("security.issuer=" in existing, "security.insecure=true" in existing) == (False, True)
    assert "--reuse-values" in existing
    shared = "image.repository=r/m", "security.issuer=ca", "console.url=https://console.example.com"
    assert "console.insecure=true" in refusal(*shared, options=())


@contextmanager
def installed(variant: str, folder: Path):
    """Serves the part of Kubernetes's API in which Helm looks up a release's Service. Yields Helm's options."""
    kinds = {"v1": ("services", "Service"), "networking.k8s.io/v1": ("networkpolicies", "NetworkPolicy")}
    documents = {
        "/version": {"major": "1", "minor": "36", "gitVersion": "v1.36.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": []},
        "/api/v1/namespaces/n/services/magnetar": of_kind(variant, "Service")["magnetar"],
    }
    for version, (name, kind) in kinds.items():
        resources = [{"name": name, "kind": kind, "namespaced": True, "verbs": ["get", "list"]}]
        path = f"/apis/{version}" if "/" in version else f"/api/{version}"
        documents[path] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}

    class Api(BaseHTTPRequestHandler):
        def do_GET(self):
            found = documents.get(self.path.partition("?")[0])
            self.send_response(200 if found else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found).encode() if found else b"")

    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        threading.Thread(target=server.serve_forever).start()
        config = {
            "clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c"}}],
            "current-context": "c",
        }
        (folder / "config").touch(0o600)
        (folder / "config").write_text(json.dumps(config))
        try:
            yield f"--kubeconfig={folder / 'config'}", "--namespace=n", "--is-upgrade", "--dry-run=server"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("variant", "kept", "switched", "reason"),
    [
        ("secured", "security.issuer=ca", "security.insecure=true", "cannot turn off"),
        ("default", "security.insecure=true", "security.issuer=ca", "cannot turn on"),
    ],
)
def test_an_upgrade_turns_tls_neither_off_nor_on(variant, kept, switched, reason, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))
    with installed(variant, tmp_path) as options:
        assert reason in refusal("image.repository=r/m", switched, options=options)
        # The chart renders, and only then does Helm miss the kinds that this API lacks.
        assert "unable to build kubernetes objects" in refusal("image.repository=r/m", kept, options=options)


@every_variant
def test_exactly_the_servers_with_open_ports_opt_out(variant: str) -> None:
    for role, _, container in workloads(variant):
        if (arguments := container.get("args", [""]))[0] != role:
            continue
        if role in SETTINGS:
            is_open = bool(open_ports(settings_of(variant, role), is_enforced=True))
        else:
            is_open = "--host" in arguments and "--tls" not in arguments
        assert ("MAGNETAR_INSECURE" in environment(container, "pod")) == is_open, role


def test_only_the_namespaces_of_the_monitoring_read_the_metrics_of_pipelines() -> None:
    (rule,) = of_kind("one balancer", "NetworkPolicy")["magnetar-pipelines"]["spec"]["ingress"]
    monitoring = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "metrics"}}}
    assert rule["from"] == [{"podSelector": {}}, monitoring]


def test_pods_trust_only_the_ca_of_their_release_and_cannot_read_its_key():
    for role, pod, _ in workloads("production"):
        if role == "backup-volume":
            continue
        (volume,) = (one for one in pod["volumes"] if one["name"] == "tls")
        files = {
            item["path"]: (source["secret"]["name"], item["key"])
            for source in volume["projected"]["sources"]
            for item in source["secret"]["items"]
        }
        assert files["ca.crt"] == ("magnetar-ca", "tls.crt"), role
        assert ("magnetar-ca", "tls.key") not in files.values()


def test_the_certificate_of_etcd_has_a_name_that_resolves_to_every_member():
    assert "magnetar-metadata.n.svc" in of_kind("production", "Certificate")["magnetar-metadata"]["spec"]["dnsNames"]
    service = of_kind("production", "Service")["magnetar-metadata"]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)


def test_prometheus_scrapes_a_secure_cluster_over_https_with_the_token_of_the_brokers():
    monitors, certificates = of_kind("production", "ServiceMonitor"), of_kind("production", "Certificate")
    for name in ("magnetar-bookie", "magnetar-broker"):
        (endpoint,) = monitors[name]["spec"]["endpoints"]
        assert endpoint["scheme"] == "https"
        assert endpoint["tlsConfig"]["serverName"] in certificates[name]["spec"]["dnsNames"]
    assert endpoint["authorization"]["credentials"]["name"] in of_kind("production", "Secret")
    assert settings_of("production", "broker").metrics_token_file == "/etc/magnetar/tls/metrics.token"
    assert "scheme" not in monitors["magnetar-metadata"]["spec"]["endpoints"][0]


def test_numbers_in_a_values_file_reach_the_server_unchanged(tmp_path):
    values = tmp_path / "values.yaml"
    values.write_text("brokers: {settings: {max_message_bytes: 1048576, lease_s: 2.5, balance: false, segment_s: 1e7}}")
    text = run("template", "magnetar", str(CHART), "--values", str(values))
    for key, value in (("MAX_MESSAGE_BYTES", 1048576), ("LEASE_S", 2.5), ("BALANCE", "false"), ("SEGMENT_S", 10**7)):
        assert re.search(rf'MAGNETAR_BROKER__{key}\s+value: "{value}"', text)


@pytest.mark.parametrize("role", ["bookie", "broker"])
def test_the_rack_of_a_server_is_the_zone_of_its_pod(role: str) -> None:
    container = next(container for component, _, container in workloads(next(iter(VARIANTS))) if component == role)
    [rack] = [one for one in container["env"] if one["name"] == f"MAGNETAR_{role.upper()}__RACK"]
    assert "topology.kubernetes.io/zone" in rack["valueFrom"]["fieldRef"]["fieldPath"]


def test_clients_with_certificates_reach_brokers_that_have_their_ca_without_its_key() -> None:
    variant = "client certificates"
    [(role, pod, container)] = [one for one in workloads(variant) if "company-ca" in str(one[1])]
    settings = settings_of(variant, role)
    file = Path(settings.client_ca_file)
    [mount] = [one for one in container["volumeMounts"] if one["mountPath"] == str(file.parent)]
    secret = {"secretName": "company-ca", "items": [{"key": "ca.crt", "path": file.name}]}
    assert {"name": mount["name"], "secret": secret} in pod["volumes"]
    assert {"name": "certificates", "port": 7770} in of_kind(variant, "Service")["magnetar"]["spec"]["ports"]
    assert balancers(rendered(variant))[settings.certificate_host] == {7750, 7770}
    inside, outside, *_ = of_kind(variant, "NetworkPolicy")["magnetar-broker"]["spec"]["ingress"]
    assert inside["ports"] == outside["ports"] == [{"port": "clients"}, {"port": "certificates"}]


def test_only_brokers_get_the_files_for_single_sign_on() -> None:
    [(role, pod, container)] = [one for one in workloads("single sign-on") if "provider-keys" in str(one[1])]
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounted = {Path(mount["mountPath"]): volumes[mount["name"]] for mount in container["volumeMounts"]}
    assert mounted[Path("/etc/magnetar/jwt")]["secret"] == {"secretName": "provider-keys"}
    settings = settings_of("single sign-on", role)
    token, ca = Path(settings.jwt_keys_token_file), Path(settings.jwt_keys_ca_file)
    assert mounted[token.parent]["projected"]["sources"][0]["serviceAccountToken"]["path"] == token.name
    assert mounted[ca.parent]["projected"]["sources"][1]["configMap"]["items"] == [{"key": "ca.crt", "path": ca.name}]


@pytest.mark.parametrize("variant", ["default", "production"])
def test_the_backup_job_can_rebuild_from_the_bookies(variant: str) -> None:
    container = next(container for role, _, container in workloads(variant) if role == "backup")
    shell, flags, script, name = container["command"]
    command = [shell, flags, script.replace("cd /backup", "").replace("exec ", "echo "), name, *container["args"]]
    words = subprocess.run(command, env={"RESTORE": "bookies"}, capture_output=True, text=True).stdout.split()
    assert words[:3] == ["magnetar", "cluster", "restore"]
    addresses = words[3].removeprefix("--from-bookies=").split(",")
    assert addresses[0] == settings_of(variant, "bookie").advertised_address
    assert len(set(addresses)) == of_kind(variant, "StatefulSet")["magnetar-bookie"]["spec"]["replicas"]
    assert ("--tls-dir" in words) == bool(settings_of(variant, "bookie").internal_listen)


@pytest.mark.parametrize("answer", ["yes", "no", "false", ""])
def test_the_restore_job_accepts_a_loss_only_if_the_answer_is_yes(answer: str) -> None:
    container = next(container for role, _, container in workloads("default") if role == "backup")
    shell, flags, script, name = container["command"]
    command = [shell, flags, script.replace("cd /backup", "").replace("exec ", "echo "), name]
    environment = {"RESTORE": "1230.backup", "ACCEPT_LOSS": answer}
    words = subprocess.run(command, env=environment, capture_output=True, text=True).stdout.split()
    assert words == ["magnetar", "cluster", "restore", "1230.backup", *["--accept-loss"] * (answer == "yes")]


def test_only_brokers_and_the_backup_job_get_the_credentials_of_the_bucket() -> None:
    given = {
        role: (pod.get("serviceAccountName"), container.get("envFrom"))
        for role, pod, container in workloads("tiered")
        if "bucket-" in str(pod)
    }
    assert given == dict.fromkeys(("broker", "backup"), ("bucket-user", [{"secretRef": {"name": "bucket-keys"}}]))


def manifests(*arguments, chart=CHART):
    opts_out = "insecure" in (chart / "values.schema.json").read_text()  # The last release does not know these values.
    found = yaml.safe_load_all(
        run("template", "magnetar", str(chart), "--namespace", "n", *arguments, opts_out=opts_out)
    )
    return {(one["kind"], one["metadata"]["name"]): one for one in found if one}


def balancers(resources):
    return {
        one["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"]: {
            port["port"] for port in one["spec"]["ports"]
        }
        for one in resources
        if one.get("spec", {}).get("type") == "LoadBalancer"
    }


def test_only_kafkas_clients_need_a_balancer_for_each_broker_and_clients_inside_use_none():
    values = "security.issuer=ca,outside.host=mq.example.com,brokers.pulsar=true"
    assert balancers(manifests("--set", values).values()) == {"mq.example.com": {7750, 6651}}
    assert balancers(rendered("one balancer")) == {
        "mq.example.com": {7750, 6651, 9094},
        "magnetar-broker-0.mq.example.com": {9094},
        "magnetar-broker-1.mq.example.com": {9094},
    }
    settings = settings_of("one balancer", "broker")
    inside, outside = settings.all_kafka_listeners
    assert (outside.host, outside.port, outside.plaintext.name) == ("magnetar-broker-0.mq.example.com", 9094, "NO_ONE")
    assert {settings.tls_host, settings.pulsar_host, inside.host} == {"magnetar-broker-0.magnetar-broker.n.svc"}
    names = of_kind("one balancer", "Certificate")["magnetar-broker"]["spec"]["dnsNames"]
    assert {"mq.example.com", "*.mq.example.com", "magnetar", "magnetar.n.svc.cluster.local"} <= set(names)


def test_every_pod_gets_the_platforms_values_unless_its_role_has_others():
    for role, pod, _ in workloads("one balancer"):
        assert (pod["priorityClassName"], pod["tolerations"]) == ("high", [{"operator": "Exists"}])
        assert pod["nodeSelector"] == ({"disk": "fast"} if role in ("bookie", "pipeline") else {"pool": "shared"})
    for addition in "'note': 'a: #b'", "'team': 'data'":
        assert str(rendered("one balancer")).count(addition) == len(list(workloads("one balancer")))


def test_the_user_id_is_chosen_or_left_to_the_platform(tmp_path):
    for user, expected in (1000680000, {"1000680000"}), ("platform", set()):
        (tmp_path / "values.yaml").write_text(f"security: {{userId: {user}}}")
        text = run("template", "magnetar", str(CHART), "--values", str(tmp_path / "values.yaml"))
        assert set(re.findall(r"(?:runAsUser|runAsGroup|fsGroup): (.*)", text)) == expected


def test_scaling_restarts_no_server():
    scaled = manifests("--set", "brokers.replicas=1,bookies.replicas=4")
    for name, before in of_kind("default", "StatefulSet").items():
        assert scaled["StatefulSet", name]["spec"]["template"] == before["spec"]["template"]
    assert scaled["Service", "magnetar"]["spec"]["publishNotReadyAddresses"]
    assert "publishNotReadyAddresses" not in of_kind("default", "Service")["magnetar"]["spec"]


def test_the_schema_registry_is_open_only_to_clients_and_the_named_namespaces():
    policy = manifests("--set", "monitoringNamespaces={metrics}")["NetworkPolicy", "magnetar-broker"]
    clients, http = policy["spec"]["ingress"]
    named = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "metrics"}}}
    assert http == {"ports": [{"port": "http"}], "from": [*clients["from"], named]}
    assert {"name": "schemas", "port": 7651} in of_kind("default", "Service")["magnetar"]["spec"]["ports"]


def test_a_bookie_knows_its_node():
    container = next(container for role, _, container in workloads("default") if role == "bookie")
    assert environment(container, "pod", "node-1")["MAGNETAR_BOOKIE__NODE"] == "node-1"


@pytest.mark.parametrize("variant", ["production", "outside", "secured gateways", "pipelines"])
def test_the_last_release_upgrades_with_its_values_and_keeps_every_immutable_field(variant, tmp_path):
    unpack_released(tmp_path, "deploy")
    old, new = tmp_path / "deploy/helm/magnetar", shutil.copytree(CHART, tmp_path / "new")
    shutil.copy(old / "values.yaml", new)  # With --reuse-values, the new defaults do not apply.
    before, after = (manifests(*VARIANTS[variant], chart=chart) for chart in (old, new))
    for name, resource in before.items():
        if resource["kind"] == "Job" and name not in after:  # Its name changes with its pod, which is immutable.
            continue
        for field in "selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "clusterIP", "type":
            assert after[name].get("spec", {}).get(field) == resource.get("spec", {}).get(field), name
        if resource["kind"] == "NetworkPolicy":
            assert after[name]["spec"] == resource["spec"]
    assert balancers(after.values()) == balancers(before.values())
    assert [one for one in after.values() if one["kind"] != "Secret" and one not in rendered(variant)] == []


@pytest.mark.parametrize("variant", ["production", "outside", "secured gateways", "pipelines"])
def test_a_pinned_image_of_the_last_release_is_started_as_its_own_chart_starts_it(variant, tmp_path):
    def starts(chart):
        return {
            name: [
                *map(container.get, ("image", "command", "args", "ports")),
                [one for one in container.get("env", ()) if one["name"] != "MAGNETAR_INSECURE"],  # It ignores this one.
                container.get("readinessProbe", {}).get("httpGet"),
            ]
            for name, one in manifests(*VARIANTS[variant], "--set", "image.tag=0.6.0", chart=chart).items()
            if one["kind"] in ("StatefulSet", "Deployment")
            for container in one["spec"]["template"]["spec"]["containers"]
        }

    unpack_released(tmp_path, "deploy")
    assert starts(CHART) == starts(tmp_path / "deploy/helm/magnetar") != {}
