"""Renders the Helm chart with the values that people use.

`python -m testing.helm` lints the chart, and validates every manifest against the schemas of Kubernetes.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import yaml

HELM = Path(shutil.which("helm") or Path(sys.prefix, "helm/bin/helm"))
"""From the PATH, or where `make helm` installs it."""
CHART = Path(__file__).resolve().parents[2] / "deploy/helm/magnetar"
KUBERNETES = ("1.33.0", "1.37.0")
"""The oldest version that the chart allows, and the newest whose schemas there are."""
OF_OTHERS = {"cert-manager.io/v1", "monitoring.coreos.com/v1"}
"""Kinds without a schema."""
VARIANTS: dict[str, list[str]] = {
    "default": [],
    "trial": ["--values", str(CHART / "values-trial.yaml")],
    "production": ["--values", str(CHART / "values-production.yaml")],
    "external": ["--set", "metadata.kind=external", "--set", "metadata.endpoints={a:2379,b:2379}"],
    "tiered": ["--set", "tier.credentialsSecret=bucket-keys,tier.serviceAccount=bucket-user"],
    "single sign-on": [
        "--set",
        "security.issuer=ca,metadata.kind=single,jwt.secret=provider-keys,jwt.kubernetes=true,"
        "brokers.settings.jwt_issuer=https://kubernetes.default.svc.cluster.local,brokers.settings.jwt_audience=mq",
    ],
    "client certificates": [
        "--set",
        "security.issuer=ca,metadata.kind=single,security.clientCaSecret=company-ca,outside.domain=mq.example.com",
    ],
    "four bookies": ["--values", str(CHART / "values-trial.yaml"), "--set", "bookies.replicas=4"],
    "outside": [
        "--set",
        "security.issuer=ca,metadata.kind=single,brokers.autoscale.replicas=3,brokers.kafka=true,"
        "brokers.pulsar=true,"
        "outside.domain=mq.example.com,outside.networks={203.0.113.0/24},outside.annotations.kind=internal,"
        "console.url=https://console.example.com,console.ingress.tlsSecret=console",
    ],
    "one balancer": [
        "--set",
        "security.issuer=ca,outside.host=mq.example.com,brokers.kafka=true,brokers.pulsar=true,gateway.replicas=1,"
        "ipFamilyPolicy=PreferDualStack,monitoringNamespaces={metrics},pods.priorityClassName=high,"
        "pods.tolerations[0].operator=Exists,pods.nodeSelector.pool=shared,bookies.pods.nodeSelector.disk=fast,"
        "pods.annotations.note=a: #b,pods.labels.team=data,pipelines.counts.code=pass,pipelines.counts.tokenSecret=t,"
        "pipelines.counts.pods.nodeSelector.disk=fast",
    ],
    "log volume": ["--set", "bookies.walVolume.size=10Gi,bookies.walVolume.storageClass=fast"],
    "gateways": ["--set", "gateway.replicas=2"],
    "secured gateways": [
        "--set",
        "security.issuer=ca,monitoring=true,gateway.replicas=2,gateway.hosts={events.example.com},"
        "gateway.origins={https://shop.example.com}",
    ],
    "pipelines": ["--set", "pipelines.counts.code=pass,pipelines.paused.code=pass,pipelines.paused.replicas=0"],
    "secured pipelines": [
        "--set",
        "security.issuer=ca,monitoring=true,pipelines.counts.code=pass,pipelines.counts.tokenSecret=counts-token,"
        "pipelines.counts.envSecret=database,pipelines.counts.serviceAccount=lake,pipelines.counts.args={--from,latest}",
    ],
    "secured": ["--set", "security.issuer=ca,metadata.kind=single,brokers.autoscale.replicas=5"],
}


@cache
def rendered(variant: str) -> tuple[dict[str, Any], ...]:
    """The manifests of a release named magnetar in the namespace n."""
    result = run("template", "magnetar", str(CHART), "--namespace", "n", *VARIANTS[variant])
    return tuple(one for one in yaml.safe_load_all(result) if one)


def workloads(variant: str) -> Iterator[tuple[str, dict[str, Any], dict[str, Any]]]:
    """Component, pod and container of everything that runs."""
    for one in rendered(variant):
        spec = one.get("spec", {})
        template = spec.get("jobTemplate", {}).get("spec", spec).get("template")
        pod = spec if one["kind"] == "Pod" else template and template["spec"]
        if pod:
            (container,) = pod["containers"]
            labels = one["metadata"] if one["kind"] == "Pod" else template["metadata"]
            yield labels["labels"]["app.kubernetes.io/component"], pod, container


def environment(container: dict[str, Any], pod: str, node: str = "") -> dict[str, str]:
    """As the kubelet sets it. A label that the pod does not have is empty."""
    found: dict[str, str] = {}
    for one in container.get("env", []):
        field = one.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = one.get("value", {"metadata.name": pod, "spec.nodeName": node}.get(field, ""))
        found[one["name"]] = value.replace("$(POD_NAME)", found.get("POD_NAME", ""))
    return found


def run(*arguments: str, opts_out: bool = True) -> str:
    """Runs Helm. With `opts_out`, values that lack TLS get the confirmation that the chart demands."""
    command, text = [str(HELM), *arguments, "--set", "image.repository=r/m"], " ".join(arguments)
    if opts_out and "security.issuer=" not in text and "values-production" not in text:
        command += ["--set", "security.insecure=true"]
    if opts_out and "console.url=" in text:
        command += ["--set", "console.insecure=true"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def check() -> None:
    import kubernetes_validate

    for variant, values in VARIANTS.items():
        print(run("lint", str(CHART), "--strict", *values).strip())
        manifests = [one for one in rendered(variant) if one["apiVersion"] not in OF_OTHERS]
        for version in KUBERNETES:
            for manifest in manifests:
                try:
                    kubernetes_validate.validate(manifest, version, strict=True)
                except kubernetes_validate.ValidationError as error:
                    name = f"{manifest['kind']} {manifest['metadata']['name']}"
                    sys.exit(f"{variant}, Kubernetes {version}: {name}: {error.message}")
        print(f"{variant}: {len(manifests)} manifests are valid")


if __name__ == "__main__":
    check()
