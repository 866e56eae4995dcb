"""What stands in for cert-manager, and for the DNS of a cluster."""

from base64 import b64decode, b64encode
from collections import defaultdict

from cluster.kubernetes.control_plane import NAMESPACE, ControlPlane, Resource
from cluster.kubernetes.dns import DOMAIN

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


def dns_records(plane: ControlPlane) -> dict[str, list[str]]:
    """Returns the addresses by DNS name. A Service and its load balancer resolve directly to their ready pods."""
    services = by_name(plane.all("v1", "services"))
    records = defaultdict(list)
    for endpoints in plane.all("discovery.k8s.io/v1", "endpointslices"):
        service = endpoints["metadata"]["labels"]["kubernetes.io/service-name"]
        outside = services.get(service, {}).get("metadata", {}).get("annotations", {}).get(EXTERNAL_NAME)
        name = outside or f"{service}.{NAMESPACE}.svc.{DOMAIN}"
        for endpoint in endpoints["endpoints"] or ():
            if endpoint["conditions"]["ready"]:
                records[name].append(endpoint["addresses"][0])
                if endpoint.get("hostname") and not outside:
                    records[f"{endpoint['hostname']}.{name}"].append(endpoint["addresses"][0])
    return dict(records)
