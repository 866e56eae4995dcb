"""`magnetar schemas import` keeps the ids of another registry."""

import json

import httpx

PART = {"subject": "z-part", "version": 2, "id": 700, "schemaType": "JSON", "schema": "{}", "deleted": True}
WHOLE = {
    "subject": "a-whole",
    "version": 4,
    "id": 30,
    "schemaType": "JSON",
    "schema": '{"$ref":"part"}',
    "references": [{"name": "part", "subject": "z-part", "version": 2}],
    "metadata": {"properties": {"owner": "shop"}},
}
GUIDS = ["12345678-1234-1234-1234-123456789abc", "22345678-1234-1234-1234-123456789abc"]


def test_an_export_is_imported_unchanged_or_not_at_all(magnetar, tmp_path):
    server = magnetar.start(
        "standalone", "--port", 0, "--http-port", 0, "--output", "json", "--data-dir", tmp_path / "data"
    )
    try:
        where, file = json.loads(server.process.stdout.readline()), tmp_path / "schemas.json"

        def run(exported, *options):
            file.write_text(json.dumps(exported))
            return magnetar.call("schemas", "import", file, "--server", where["server"], "--output", "json", *options)

        def stored():
            return httpx.get(f"{where['http']}/schemas?deleted=true", trust_env=False, timeout=30).json()

        exported = [WHOLE | {"guid": GUIDS[0]}, PART | {"guid": GUIDS[1]}]
        assert json.loads(run(exported, "--dry-run").out) == {"imported": 2, "already_present": 0, "dry_run": True}
        assert stored() == []
        assert json.loads(run(exported).out)["imported"] == 2
        assert json.loads(run(exported).out)["already_present"] == 2
        new = {"subject": "b", "version": 1, "id": 31, "schema": '"int"'}
        assert run([new, new | {"subject": "c", "id": 700}]).is_refused(1, "already belongs to another schema")
        assert stored() == exported
    finally:
        server.end()
