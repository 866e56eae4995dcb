"""What stands in for cert-manager, and for the DNS of a cluster."""

from __future__ import annotations

from base64 import b64decode, b64encode
from pathlib import Path

from cluster.kubernetes.control_plane import NAMESPACE, ControlPlane, Resource

from magnetar.node.certificates import KeyPair, issue, new_authority

CERTIFICATES = "cert-manager.io/v1"
ISSUED_FOR = "generation"
EXTERNAL_NAME = "external-dns.alpha.kubernetes.io/hostname"


def by_name(resources: list[Resource]) -> dict[str, Resource]:
    return {one["metadata"]["name"]: one for one in resources}


def files_of(secret: Resource) -> dict[str, bytes]:
    return {name: b64decode(text) for name, text in secret["data"].items()}


def issue_certificates(plane: ControlPlane) -> None:
    """Each Certificate that is new or changed gets its Secret, as soon as its Issuer can sign."""
    secrets, issuers = by_name(plane.all("v1", "secrets")), by_name(plane.all(CERTIFICATES, "issuers"))
    for certificate in plane.all(CERTIFICATES, "certificates"):
        spec, labels = certificate["spec"], {ISSUED_FOR: str(certificate["metadata"]["generation"])}
        issuer = issuers.get(spec["issuerRef"]["name"], {}).get("spec", {})
        if secrets.get(spec["secretName"], {}).get("metadata", {}).get("labels") == labels:
            continue
        if "selfSigned" in issuer and spec.get("isCA"):
            made = authority = new_authority(spec["commonName"], 365)
        elif secret := secrets.get(issuer.get("ca", {}).get("secretName")):
            authority = KeyPair(files_of(secret)["tls.crt"], files_of(secret)["tls.key"])
            made = issue(authority, *spec["uris"], spec.get("dnsNames", []), 90)
        else:
            continue
        files = {"ca.crt": authority.certificate, "tls.crt": made.certificate, "tls.key": made.key}
        data = {name: b64encode(content).decode() for name, content in files.items()}
        plane.apply(
            f"namespaces/{NAMESPACE}/secrets/{spec['secretName']}",
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"labels": labels}, "data": data},
        )


def write_hosts(plane: ControlPlane, hosts: Path) -> None:
    """The name of a Service, and that of its load balancer, lead straight to its ready pods."""
    services = by_name(plane.all("v1", "services"))
    lines = []
    for endpoints in plane.all("discovery.k8s.io/v1", "endpointslices"):
        service = endpoints["metadata"]["labels"]["kubernetes.io/service-name"]
        outside = services.get(service, {}).get("metadata", {}).get("annotations", {}).get(EXTERNAL_NAME)
        for endpoint in endpoints["endpoints"] or ():
            name = ".".join(filter(None, (endpoint.get("hostname"), service, NAMESPACE, "svc")))
            if endpoint["conditions"]["ready"]:
                lines.append(f"{endpoint['addresses'][0]} {outside or name}\n")
    text = "127.0.0.1 localhost\n" + "".join(sorted(lines))
    if text != hosts.read_text():
        with hosts.open("r+") as file:  # In place, because it is mounted.
            file.write(text)
            file.truncate()
